"""The init process of a QEMU guest. It imports modules once, since emulation makes that slow."""

import importlib
import multiprocessing
import sys

if __name__ == "__main__":
    checks = importlib.import_module(sys.argv[1])
    print("\nagent: 0", flush=True)
    for line in sys.stdin:
        checks.reset_host()
        process = multiprocessing.get_context("fork").Process(target=getattr(checks, line.strip()))
        process.start()
        process.join()
        print(f"\nagent: {process.exitcode}", flush=True)
