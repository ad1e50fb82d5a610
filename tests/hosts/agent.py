"""The first program of a guest. It imports once, since that is slow under emulation."""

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
