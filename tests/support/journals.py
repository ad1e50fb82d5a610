"""Finds a node's journal processes, and injects faults into them."""

import os
import resource
from contextlib import suppress
from pathlib import Path

import pytest


def state_of(pid: int) -> str:
    """Returns a process's state letter, or "" if it has ended."""
    with suppress(FileNotFoundError, ProcessLookupError):
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
        return "" if state in "ZX" else state
    return ""


def journal_processes(parent: int | None = None) -> dict[Path, int]:
    """Returns the pid of each disk's journal process. The default parent is this process."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(FileNotFoundError, ProcessLookupError):
            its_parent = int((process / "stat").read_text().rpartition(")")[2].split()[1])
            if its_parent == (parent or os.getpid()):
                words = (process / "cmdline").read_text().split("\0")
                if len(words) > 3 and words[2].endswith("journal_process/start.py"):
                    found[Path(words[3])] = int(process.name)
    return found


def limit_file_size(node: int, size: int = resource.RLIM_INFINITY) -> None:
    """Fails a node's writes beyond `size`, also in its journals. The default lifts the limit."""
    resource.prlimit(node, resource.RLIMIT_FSIZE, (size, resource.RLIM_INFINITY))
    # A journal process that starts later inherits the node's limit.
    for pid in journal_processes(node).values():
        with suppress(ProcessLookupError):
            resource.prlimit(pid, resource.RLIMIT_FSIZE, (size, resource.RLIM_INFINITY))


def patch_journal_processes(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, code: str) -> None:
    """Makes the journal processes of stores that open later run `code` before they serve.

    The code sees `os`, the modules `database` and `serve`, its disk's `folder`, and `once()`, which
    is true only for the first caller among all the processes.
    """
    from kvstore.journal_process import handle

    program = tmp_path / "journal_process" / "start.py"
    program.parent.mkdir()
    program.write_text(f"""
import os, runpy, sys
runpy.run_path({handle._PROGRAM!r})["prepare_imports"]()
from kvstore.journal_process import database, serve
folder = sys.argv[1]
def once():
    try:
        os.mkdir({str(program.with_name("once"))!r})
    except FileExistsError:
        return False
    return True
{code}
serve.serve(folder)
""")
    monkeypatch.setattr(handle, "_PROGRAM", str(program))
