"""Runs a benchmark: `python bench/run.py WORKLOAD [--against COMMIT] [--json] [--write]`.

A workload is a function in `workloads/`, whose parameters become command-line arguments. It runs in
a separate process. With --against, one process per commit is started, and they take turns round by
round. A symlink to this file runs the workload that has the symlink's name.
"""

from __future__ import annotations

import argparse
import fcntl
import importlib
import inspect
import json
import multiprocessing
import os
import platform
import shlex
import subprocess
import sys
import tempfile
import typing
from collections.abc import Callable
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
# bench/ goes last on the path, so that symlinks such as vllm.py do not shadow real modules.
sys.path.remove(str(ROOT / "bench"))
sys.path += [str(ROOT / folder) for folder in ("tests/support", "tests/engines", "bench")]

import tables  # noqa: E402 - after the path
from harness import Run  # noqa: E402 - after the path

MODULES = {
    "compare": "compare",
    "streams": "streams",
    "stores": "mooncake_api mooncake_upserts",
    "embedded": "limits loads",
    "wire": "wire release restart",
    "paged": "paged layers",
    "cluster": "cluster index kept_pool scale",
    "pooling": "pooling_trace pooling_restarts pooling_hot pooling_repair pooling_million",
    "sizes": "turn fleet pauses",
    "hosts": "ssd_restart ssd_reads",
    "network": "paths slow_node",
    "eviction": "eviction_hits eviction_speed eviction_cluster",
    **{name: name for name in ("ssd", "ucx", "gpu_host", "sglang_backend", "disaggregated")},
    "plan_logs": "plan_logs",
    "engines": "vllm vllm_misses vllm_opaque vllm_events vllm_tier",
}
WORKLOADS = {name: module for module, names in MODULES.items() for name in names.split()}
NAMESPACES = {
    "compare": "unshare -rn",
    "streams": "unshare -rn",
    "pooling": "unshare -rm",
    "sizes": "unshare -rn",
    "network": "unshare -rnmpf --mount-proc --kill-child",
}


def function_of(name: str) -> Callable[..., None]:
    return getattr(importlib.import_module(f"workloads.{WORKLOADS[name]}"), name)


def positive(kind: type) -> Callable[[str], Any]:
    def number(text: str) -> Any:
        if not 0 < kind(text) < float("inf"):
            raise argparse.ArgumentTypeError("must be above 0")
        return kind(text)

    return number


def parser_of(name: str) -> argparse.ArgumentParser:
    function = function_of(name)
    parser = argparse.ArgumentParser(
        f"bench/run.py {name}",
        description=inspect.getdoc(function),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add, hints = parser.add_argument, typing.get_type_hints(function)
    for each in list(inspect.signature(function).parameters.values())[1:]:
        kind, *_ = typing.get_args(hints[each.name]) or [hints[each.name]]
        options = {"type": positive(kind) if kind in (int, float) else kind, "nargs": None}
        if isinstance(each.default, tuple):
            options["nargs"] = "*"
        if each.default is each.empty:
            add(each.name, **options)
        else:
            options = {"action": "store_true"} if kind is bool else options
            flag = f"--{each.name.replace('_', '-')}"
            add(flag, default=each.default, help="default: %(default)s", **options)
    add("--rounds", type=positive(int), default=5, help="that count; default: 5")
    add("--scale", type=positive(float), default=1.0, help="of bytes and times; 0.01 is a trial")
    add("--against", metavar="COMMIT", help="compare with it, or with the package in a folder")
    add("--json", action="store_true", help="print each round's figures as JSON")
    add("--write", action="store_true", help="update bench/results/ and docs/benchmarks.md")
    return parser


def git(*words: str) -> bytes:
    done = subprocess.run(["git", "-C", ROOT, *words], capture_output=True, check=False)
    if done.returncode:
        sys.exit(f"git {shlex.join(words)}: {done.stderr.decode().strip()}")
    return done.stdout


def package_of(against: str) -> Path:
    """Returns the folder that holds the kvstore package of `against`, a commit or a folder.

    A commit is built once, and cached next to the releases that the tests use. Those releases are
    compiled without optimisation, so benchmarks never reuse them.
    """
    if Path(against, "kvstore").is_dir():
        return Path(against).resolve()
    commit = git("rev-parse", "--verify", f"{against}^{{commit}}").decode()[:12]
    usual = Path(tempfile.gettempdir(), f"kvstore-releases-{os.getuid()}")
    cache = Path(os.environ.get("KVSTORE_RELEASES", usual)).resolve()
    cache.mkdir(exist_ok=True)
    package = cache / f"{commit}-optimised-{sys.implementation.cache_tag}"
    with (cache / f"{commit}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not package.exists():
            print(f"building {commit} into {package}, which takes minutes", file=sys.stderr)
            with tempfile.TemporaryDirectory(dir=cache) as work:
                source, target = Path(work, "source"), Path(work, "package")
                source.mkdir()
                subprocess.run(["tar", "-xC", source], input=git("archive", commit), check=True)
                install = ["-m", "pip", "install", "--no-deps", "--target", target, source]
                subprocess.run([sys.executable, *install], stdout=sys.stderr, check=True)
                target.rename(package)
    return package


def work(pipe: Connection, name: str, words: list[str]) -> None:
    """Runs a workload in the worker process. Sends None after each turn, and the results last."""
    given = vars(parser_of(name).parse_args(words))
    given |= {each: path.absolute() for each, path in given.items() if isinstance(path, Path)}

    def pass_turn() -> None:
        pipe.send(None)
        pipe.recv()

    pipe.recv()
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-") as folder:
        # In a clone, `python -m kvstore` would start the source folder, not the measured package.
        os.chdir(folder)
        run, function = (
            Run(Path(folder), given["rounds"], given["scale"], pass_turn),
            function_of(name),
        )
        function(run, *(given[each] for each in list(inspect.signature(function).parameters)[1:]))
    pipe.send(run.tables)
    if name == "ucx":
        os._exit(0)  # NIXL's libraries can crash as a process ends.


def worker_environment(package: Path | None) -> dict[str, str]:
    """Returns an environment with absolute paths, because a worker changes its directory."""
    folders = [package, *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
    path = os.pathsep.join(str(Path(each).absolute()) for each in folders if each)
    environment = os.environ | {"PYTHONPATH": path}
    for name in ("KVSTORE_ENGINES", "KVSTORE_VLLM_PYTHON"):
        if (value := environment.get(name)) and Path(value).exists():
            environment[name] = str(Path(value).absolute())
    return environment


def measure(name: str, words: list[str], packages: list[Path | None]) -> list[tables.Tables]:
    """Runs the workload on each package, and returns the results. None means the installed one."""
    with ExitStack() as stack:
        pipes, found = [], {}
        for package in packages:
            ours, theirs = multiprocessing.Pipe()
            command = NAMESPACES.get(WORKLOADS[name], "").split()
            command += [sys.executable, str(ROOT / "bench/run.py"), f"--work={theirs.fileno()}"]
            worker = subprocess.Popen(
                [*command, name, *words],
                env=worker_environment(package),
                pass_fds=[theirs.fileno()],
                stdout=sys.stderr,
            )
            theirs.close()
            stack.enter_context(worker)
            # A worker cleans up and exits when its pipe closes.
            pipes.append(stack.enter_context(ours))
        turns = list(pipes)
        while turns := [pipe for pipe in reversed(turns) if pipe not in found]:
            for pipe in turns:
                try:
                    pipe.send(None)
                    if (figures := pipe.recv()) is not None:
                        found[pipe] = figures
                except (EOFError, ConnectionError):  # noqa: PERF203 - each is a whole round
                    sys.exit(f"{name} failed with {packages[pipes.index(pipe)] or 'this tree'}")
        return [found[pipe] for pipe in pipes]


def main(words: list[str]) -> None:
    # `pooling repair` is accepted as another spelling of `pooling_repair`.
    if words[1:] and f"{words[0]}_{words[1]}" in WORKLOADS:
        words = [f"{words[0]}_{words[1]}", *words[2:]]
    name, *words = words or [""]
    if name not in WORKLOADS:
        print(f"{__doc__}\n`WORKLOAD --help` describes each of these:", *WORKLOADS, sep="\n  ")
        sys.exit(0 if name in ("-h", "--help") else 2)
    if name == "release" and words and not words[0].startswith("-"):
        words.insert(0, "--against")
    parser = parser_of(name)
    given = parser.parse_args(words)
    if given.write and (given.scale != 1 or given.rounds < 5):
        parser.error("--write needs the full scale, and at least 5 rounds")
    load = os.getloadavg()[0]
    packages = [None, package_of(given.against)] if given.against else [None]
    figures, *other = measure(name, words, packages)
    if other:
        figures |= tables.compared(figures, other[0])
    # The results are committed, so they name no folder of the machine that measured them.
    shown = [Path(word).name if word.startswith("/") else word for word in words]
    results = {
        "command": shlex.join(["python", "bench/run.py", name, *shown]),
        "machine": f"{os.cpu_count()} cores, {platform.platform()}, load average {load:.1f}",
        "tables": figures,
    }
    if given.json:
        print(json.dumps(results))
    else:
        print(results["machine"], *(tables.markdown(*each) for each in figures.items()), sep="\n\n")
    if given.write:
        tables.write(ROOT, name, results)


if __name__ == "__main__":
    if sys.argv[1:] and sys.argv[1].startswith("--work="):
        work(Connection(int(sys.argv[1].removeprefix("--work="))), sys.argv[2], sys.argv[3:])
    else:
        link = Path(sys.argv[0]).stem
        main(sys.argv[1:] if link == "run" else [link, *sys.argv[1:]])
