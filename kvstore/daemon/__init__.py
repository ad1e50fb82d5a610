"""What the programs share to tell their operators: the log, metrics, charts and systemd."""
