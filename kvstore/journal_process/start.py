"""Starts a journal process: `python -S start.py FOLDER MODULE_PATH...`."""

import os
import sys


def prepare_imports() -> None:
    """Lets this process import the serving process's packages, without running kvstore's
    `__init__.py`, which would load NumPy and the C++ core.
    """
    package = type(sys)("kvstore")
    package.__path__ = [os.path.dirname(os.path.dirname(__file__))]
    sys.modules["kvstore"] = package
    # The first entry is this file's folder, whose modules must not hide others.
    sys.path[:] = [*sys.path[1:], *sys.argv[2:]]


if __name__ == "__main__":
    prepare_imports()
    from kvstore.journal_process.serve import serve

    serve(sys.argv[1])
