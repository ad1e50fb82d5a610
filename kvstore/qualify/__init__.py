"""The measurements of `kvstore doctor --gpu` and `--engine`, which cli/ runs and prints."""
