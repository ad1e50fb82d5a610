"""What `kvstore doctor --gpu` measures. cli/doctor_gpu.py orders the steps and judges them."""
