"""Monitoring code that the daemons share: logging, metrics, health, charts and systemd."""
