"""The measurements of `kvstore doctor --gpu`, which cli/doctor_gpu.py runs and evaluates."""
