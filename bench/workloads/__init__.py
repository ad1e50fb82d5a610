"""The workloads of bench/run.py: each is a function whose first parameter is the `Run`."""
