"""Packages under other projects' names. They are found only where this folder is in PYTHONPATH."""
