"""Shared fixtures and hooks: the location of traces, and protection against hanging tests.

pytest-timeout fails a test that exceeds `timeout` (pyproject.toml), and the run continues. If the
interpreter itself is stuck, for example in a native call that holds the GIL, faulthandler prints
all stacks and ends the run.
"""

import faulthandler
import functools
import os
import random
import signal
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from sample import sample

WORKERS_MAX = 4  # Each pytest worker may use several GiB.
TIMEOUT_LONG_S = 3600
MATCH_TIMEOUT_S = 2
LOG_END_BYTES = 4000
# faulthandler ends the run this long after pytest-timeout should have fired.
STUCK_AFTER_TIMEOUT_S = 60

STDERR = pytest.StashKey[int]()

# `--hypothesis-profile default` draws new examples.
settings.register_profile(
    "pinned", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("pinned")


def is_plain(config: pytest.Config) -> bool:
    """Returns whether the run selects no tests by file, name or marker."""
    option = config.option
    return not (option.file_or_dir or option.keyword) and option.markexpr == "not long"


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Runs the whole suite in parallel, but selected tests and long tests serially."""
    if not is_plain(config):
        return 0
    # Use one more worker than CPUs, because at any time one is usually waiting.
    return min(len(os.sched_getaffinity(0)) + 1, WORKERS_MAX)


def pytest_addoption(parser: pytest.Parser) -> None:
    words = "run only a sample of each test's cases, drawn with this seed"
    parser.addoption("--sample", metavar="SEED", help=words)


def pytest_configure(config: pytest.Config) -> None:
    # OpenBLAS threads would otherwise spin in every new process.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    # Keep the real stderr, because pytest captures descriptor 2 during tests.
    config.stash[STDERR] = os.dup(2)


def pytest_unconfigure(config: pytest.Config) -> None:
    os.close(config.stash[STDERR])


def deselect(config: pytest.Config, items: list[pytest.Item], left: set[pytest.Item]) -> None:
    config.hook.pytest_deselected(items=list(left))
    items[:] = [item for item in items if item not in left]


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> Generator[None, None, None]:
    yield  # The sample is drawn from the cases that `-m`, `-k` and the other hooks have left.
    if is_plain(config):
        left = {item for item in items if any(map(item.get_closest_marker, ("slow", "deadline")))}
        deselect(config, items, left)
    if config.option.sample is not None:
        deselect(config, items, set(items).difference(sample(items, config.option.sample)))
    for item in items:
        if item.get_closest_marker("deadline"):
            item.add_marker(pytest.mark.flaky(reruns=1, only_rerun="TookTooLong"))
        if item.get_closest_marker("long") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(TIMEOUT_LONG_S))
        if item.get_closest_marker("trace"):
            # The property lets the test report identify skipped trace tests.
            item.user_properties.append(("marker", "trace"))
            if "KVSTORE_TRACES" not in os.environ:
                reason = "KVSTORE_TRACES does not name a folder of traces"
                item.add_marker(pytest.mark.skip(reason=reason))


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    reasons = Counter(report.longrepr[2] for report in terminalreporter.stats.get("skipped", []))
    for reason, count in reasons.most_common():
        terminalreporter.line(f"{count} skipped: {reason.removeprefix('Skipped: ')}")
    if config.option.sample is not None:
        terminalreporter.line(f"Only a sample of the cases ran: --sample={config.option.sample}")
    if is_plain(config):
        terminalreporter.line("Not run: the tests marked slow, deadline or long (CONTRIBUTING.md).")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    marker = item.get_closest_marker("timeout")
    timeout_s = marker.args[0] if marker else float(item.config.getini("timeout"))
    random.seed(item.nodeid)
    os.environ["DEADLINE_TEST"] = "yes" if item.get_closest_marker("deadline") else "no"
    stderr = item.config.stash[STDERR]
    faulthandler.dump_traceback_later(timeout_s + STUCK_AFTER_TIMEOUT_S, exit=True, file=stderr)
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, Any]:
    """Adds the end of each daemon's log to a failure, because a later run deletes the logs."""
    report = yield
    folder = (getattr(item, "funcargs", None) or {}).get("tmp_path")
    for log in sorted(folder.glob("*.log")) if report.failed and folder else ():
        if log.is_file():
            end = log.read_bytes()[-LOG_END_BYTES:].decode(errors="replace")
            report.sections.append((f"The end of {log.name}", end))
    return report


@pytest.fixture
def trace_dir() -> Path:
    """Returns the folder of recorded traces; tests that ask for it carry the marker `trace`."""
    return Path(os.environ["KVSTORE_TRACES"])


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """Yields nodes that the tests of a module share (tests/support/ways.py)."""
    from ways import Nodes

    shared = Nodes(tmp_path_factory.mktemp("nodes"))
    yield shared
    shared.stop()


@pytest.fixture
def way(
    request: pytest.FixtureRequest, nodes: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Any:
    """Provides access to stores over the transport that the test's parameter names."""
    from ways import Way, has_ipv6, missing_ucx

    if request.param == "tcp6" and not has_ipv6():
        pytest.skip("this machine has no [::1]")
    if request.param == "ucx":
        if why := missing_ucx():
            pytest.skip(why)
        monkeypatch.setenv("KVSTORE_UCX", "1")
    return Way(request.param, nodes, tmp_path)


@pytest.fixture
def interruptible() -> Iterator[None]:
    """Enables SIGINT, which shells ignore in background jobs and thus in their children."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.fixture(autouse=True, scope="session")
def _away_from_the_source_tree(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Leaves the source tree, where subprocesses would import kvstore without its C++ extension."""
    here = Path.cwd()
    os.chdir(tmp_path_factory.mktemp("cwd"))
    yield
    os.chdir(here)


@pytest.fixture(autouse=True, scope="session")
def _patient_daemons() -> Iterator[None]:
    import timing
    from warm import warm_parent

    with timing.timing(**timing.PATIENT), warm_parent(timing.changed):
        yield


@pytest.fixture(autouse=True, scope="session")
def _patient_matches() -> Iterator[None]:
    """Raises the match timeout, which a busy machine can exceed, except in `deadline` tests."""
    import kvstore

    connect = kvstore.connect

    @functools.wraps(connect)
    def patient(*given: Any, **options: Any) -> kvstore.Store:
        if os.environ["DEADLINE_TEST"] == "no":
            options.setdefault("match_timeout_s", MATCH_TIMEOUT_S)
        return connect(*given, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kvstore, "connect", patient)
        yield


@pytest.fixture
def set_timing() -> Iterator[Callable[..., None]]:
    """Overrides timings, as in `set_timing(settling=0)`, for this test and the daemons it
    starts.
    """
    from timing import timing

    with ExitStack() as stack:
        yield lambda **seconds: stack.enter_context(timing(**seconds))
