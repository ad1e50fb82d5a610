"""Starts, runs and stops the node process.

    options ──> Node, Server ──> listening ──> signal or end of stdin ──> stopping ──> stopped

The C++ core's threads serve all requests. The main thread only polls for events to log, for
signals, and optionally for the end of stdin. The caller supplies the environment and the output
streams.
"""

from __future__ import annotations

import errno
import fcntl
import os
import select
import signal
import socket
import stat
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, TextIO

from kvstore import __version__, _core
from kvstore.config import StoreOptions, check_reach, connections_within_limit, split_address
from kvstore.daemon.log import Log
from kvstore.daemon.metrics import (
    daemon_figures,
    demand_figures,
    master_link_figures,
    node_figures,
    path_figures,
    serving,
)
from kvstore.daemon.systemd import notify_ready
from kvstore.demand import demand_of
from kvstore.errors import CannotListen, DiskUnavailable, NotEnoughMemory
from kvstore.local import look_for_ucx, make_node
from kvstore.node.disk_space import watching_space
from kvstore.node.holders import Holder, close_all, holder_at, is_host_short_of_memory
from kvstore.node.options import CONNECTIONS_DEFAULT, NodeOptions, numa_cpus
from kvstore.spec import OWN_NAMESPACE
from kvstore.tokens import Token

if TYPE_CHECKING:
    from kvstore.journal import Journal

SOCKET_PATH_MAX: Final = 107  # Linux allows at most 107 bytes in a unix socket's path.
LOCK_TIMEOUT_S: Final = 5.0
SOCKET_TIMEOUT_S: Final = 1.0
# A stopping node moves its blocks to other nodes. This may take up to 90% of the shutdown timeout.
DRAIN_SHARE: Final = 0.9
EXIT_STOPPED: Final = 0
# timeout(1) sends its signal twice, so two signals within this many seconds count as one.
ECHO_S = 0.5
EXIT_CUT_SHORT: Final = 1
STDIN: Final = 0
NOTICES_POLL_MS: Final = 500
_CONNECTIONS_FEW: Final = 1024
_SSD_IS_OFF: Final = "the SSD tier cannot save memory while it has failed or waits for a master"
_Drain = Literal["final", "restart"]


def run_node(
    options: NodeOptions,
    *,
    environment: Mapping[str, str],
    out: TextIO,
    err: TextIO,
    until_eof: bool = False,
) -> int:
    """Runs a node until it receives SIGTERM or SIGINT, and returns the exit code. A second signal
    ends the process immediately. If `until_eof` is set, the node also stops when stdin closes.

    Once the node is listening, its addresses are printed to `out`, one per line.

    Startup may raise InvalidArgument, CannotListen or NotEnoughMemory. A running node stops and
    raises NotEnoughMemory if its pool cannot be populated, or DiskUnavailable if a master finds
    that an SSD folder is an outdated copy.
    """
    log = Log(err, options.log_format)
    check_reach(options.listen, options.token_file)
    file = None if options.token_file is None else Path(options.token_file)
    token = Token(
        file, lambda level, words: log.write(level, "token", {"says": words}), server=True
    )
    if options.numa_node is not None:
        # The CPU affinity is set early, because only threads started afterwards inherit it.
        os.sched_setaffinity(0, numa_cpus(options.numa_node))
    _set_oom_score(options.oom_score_adj, log)
    holder = holder_at(options.keep_pool, environment) if options.keep_pool else None
    claimed: list[int] = []

    def claim() -> list[int]:
        claimed.extend(_claim(holder, options, log))
        return claimed

    with stop_signals() as signals, ExitStack() as if_start_fails:
        node, journal = make_node(
            options.pool,
            lambda words: log.write("warning", "ssd", {"says": words}),
            options,
            claim,
        )
        node.inherit()
        if holder and claimed:
            if_start_fails.callback(_hand_over, node, holder, options, log)
        server, path = _listen(node, options, token.native, environment, log)
        if_start_fails.callback(server.stop, 0)
        if holder and claimed:
            if_start_fails.callback(node.begin_keeping_pool)
        # Keep only the TCP addresses. The server lists them first, before its unix socket.
        addresses = server.addresses()[: len(options.listen)]
        _log_listening(node, server, options, addresses, path, log)
        with _monitoring(node, server, options, log):
            print(*(addresses or [path]), sep="\n", file=out, flush=True)
            _join_masters(server, token, options)
            if_start_fails.pop_all()
            # With --stop-on-eof, the node runs as a child process. Its parent notifies systemd.
            if not until_eof:
                notify_ready(environment, log)
            reason = _serve(node, server, log, signals, until_eof)
        # If a disk is outdated, a drain or a warm restart could bring deleted blocks back.
        outdated = [node.ssd_folders()[disk] for disk in server.outdated_disks()]
        stays = reason == "SIGTERM" and not outdated and not server.pool_state()["draining"]
        holder = holder if holder and stays and _holder_responds(holder, options, log) else None
        if holder:
            node.begin_keeping_pool()
        _log_stopping(reason, node, options, log, keeps_pool=bool(holder))
        drain: _Drain = "final" if reason == "SIGINT" else "restart"
        drains = holder is None and not outdated
        in_time = _stop(server, journal, log, signals, options, path, drain if drains else None)
        if holder:
            _hand_over(node, holder, options, log)
        _log_stopped(server, log, in_time=in_time)
    _raise_if_failed(node, outdated)
    return EXIT_STOPPED


def _log_listening(
    node: _core.Node,
    server: _core.Server,
    options: NodeOptions,
    addresses: list[str],
    path: str,
    log: Log,
) -> None:
    fields = {
        "address": ",".join(addresses) or "none",
        "socket": path or "none",
        "dram": options.memory.dram,
        "pages": node.pages(),
        "numa": node.numa(),
        "policy": options.memory.policy,
        **_about_ssd(node, options.memory),
        "token": "no" if options.token_file is None else "yes",
        "epoch": f"{server.epoch():016x}",
        "pid": os.getpid(),
    }
    log.write("info", "listening", fields)


@contextmanager
def _monitoring(
    node: _core.Node, server: _core.Server, options: NodeOptions, log: Log
) -> Iterator[None]:
    """Serves the metrics and the readiness probe, and watches the disks' free space."""
    # This in-process client fetches the node's statistics for /metrics.
    figures = _core.Store(node, OWN_NAMESPACE, 1)
    watched = options.memory.ssd_folders if options.in_cluster else ()
    with (
        watching_space(watched, server.set_disks_full),
        serving(
            options.metrics,
            lambda: _figures(server, figures, options.in_cluster),
            lambda: node.failure() or (server.why_unready() if options.in_cluster else ""),
            log=log,
        ) as page,
    ):
        if page is not None:
            log.write("info", "metrics", {"page": f"http://{page}/metrics"})
        yield
    figures.close()


def _join_masters(server: _core.Server, token: Token, options: NodeOptions) -> None:
    if options.master is not None:
        server.report_to(
            options.master,
            token.native,
            next(iter(options.advertised), ""),
            options.copy_rate_bytes,
            options.hot_fraction,
        )


def _log_stopping(
    reason: str, node: _core.Node, options: NodeOptions, log: Log, *, keeps_pool: bool
) -> None:
    level, fields = "info", {"reason": reason, "within_s": options.stop_s}
    if keeps_pool:
        fields["then"] = "the pool is kept for the next process"
    elif options.memory.ssd_folders:
        with closing(_core.Store(node, OWN_NAMESPACE, 1)) as store:
            is_on = store.usage()["ssd_on"]
        level = "info" if is_on else "warning"
        fields["then"] = "memory is written to the SSD" if is_on else _SSD_IS_OFF
    log.write(level, "stopping", fields)


def _log_stopped(server: _core.Server, log: Log, *, in_time: bool) -> None:
    level = "info" if in_time else "warning"
    log.write(level, "stopped", {"in_time": "yes" if in_time else "no", **server.counts()})


def _raise_if_failed(node: _core.Node, outdated: list[str]) -> None:
    if outdated:
        raise DiskUnavailable(
            f"{', '.join(outdated)}: another copy of this SSD folder has served in the cluster "
            "since this one was made, so it may hold blocks that were removed; "
            "empty the folder, and start again"
        )
    if failure := node.failure():
        raise NotEnoughMemory(f"the pool could not be populated: {failure}")


def _set_oom_score(adjustment: int, log: Log) -> None:
    """Sets oom_score_adj, so that the OOM killer picks this node before an inference engine.

    The engine maps the node's DRAM pool, so the kernel would otherwise kill the engine first.
    """
    try:
        Path("/proc/self/oom_score_adj").write_text(str(adjustment))
    except OSError as error:
        log.write("warning", "oom_score_adj not set", {"wanted": adjustment, "why": error.strerror})


def _figures(server: _core.Server, store: _core.Store, in_cluster: bool) -> Iterator[Any]:
    yield from node_figures({**server.counts(), **store.usage()}, server.pool_state())
    yield from path_figures(server.paths())
    yield from daemon_figures("node", __version__, _core.LATENCY_BOUNDS_NS, server.latencies())
    if in_cluster:
        yield from master_link_figures(server.masters_up())
    else:
        yield from demand_figures(demand_of(store.demand()))


def _about_ssd(node: _core.Node, memory: StoreOptions) -> dict[str, str]:
    if not memory.ssd_folders or node.dead_disks():
        return {}
    folders = ",".join(map(str, memory.ssd_folders))
    return {"ssd": folders, "ssd_capacity": str(memory.ssd_capacity), "ssd_way": node.ssd_way()}


def _listen(
    node: _core.Node,
    options: NodeOptions,
    token: _core.Token,
    environment: Mapping[str, str],
    log: Log,
) -> tuple[_core.Server, str]:
    if options.ucx:
        look_for_ucx()
        log.write("info", "ucx", {"does": "opens it, and registers the pool in the background"})
    connections = connections_within_limit(options.connections_max)
    # The default suits a large cluster, so a small one should not be warned that it gets less.
    is_default = options.connections_max == CONNECTIONS_DEFAULT
    if connections < (_CONNECTIONS_FEW if is_default else options.connections_max):
        fields = {"connections_max": connections, "remedy": "raise ulimit -n, or LimitNOFILE"}
        log.write("warning", "few open files", fields)
    with _socket_path(options, environment, log) as path, _open_to_group(options):
        try:
            server = _core.Server(
                node,
                listen=list(options.listen),
                socket=path,
                token=token,
                io_threads=options.io_threads,
                connections_max=connections,
                ucx=options.ucx,
                in_cluster=options.master is not None,
                advertise=options.advertise or "",
            )
        except CannotListen as error:
            raise CannotListen(
                f"{error}; stop the process that uses it, or give another by --listen or --socket"
            ) from None
    return server, path


# ---- serving and stopping ------------------------------------------------------------------------


@contextmanager
def stop_signals() -> Iterator[int]:
    """Yields the read end of a pipe. Each SIGTERM or SIGINT writes one byte to that pipe."""
    read, write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    numbers = (signal.SIGTERM, signal.SIGINT)
    before = {number: signal.signal(number, lambda *_: None) for number in numbers}
    wakeup_before = signal.set_wakeup_fd(write, warn_on_full_buffer=False)
    try:
        yield read
    finally:
        signal.set_wakeup_fd(wakeup_before)
        for number, handler in before.items():
            signal.signal(number, handler)
        os.close(read)
        os.close(write)


def _serve(node: _core.Node, server: _core.Server, log: Log, signals: int, until_eof: bool) -> str:
    """Logs the server's events until the node has to stop, and returns the reason for stopping."""
    poller = select.poll()
    for descriptor in (server.event_fd(), signals, *([STDIN] if until_eof else [])):
        poller.register(descriptor, select.POLLIN)
    while True:
        ready = {descriptor for descriptor, _ in poller.poll(NOTICES_POLL_MS)}
        _log_events(server, log)
        if node.failure():
            return "no memory for the pool"
        if server.outdated_disks():
            return "an SSD folder is an outdated copy"
        if signals in ready:
            return signal.Signals(os.read(signals, 1)[0]).name
        if STDIN in ready and not os.read(STDIN, 4096):
            return "end of stdin"


def _stop(
    server: _core.Server,
    journal: Journal | None,
    log: Log,
    signals: int,
    options: NodeOptions,
    path: str,
    drain: _Drain | None,
) -> bool:
    """Shuts the node down, and returns whether its running requests finished in time.

    With a `drain`, the node first moves its blocks to other nodes, and after a final one the
    masters do not wait for its return. It then finishes its requests, and flushes DRAM to the SSD
    tier if it has one. Another stop signal during the shutdown ends the process immediately.
    """
    done = os.eventfd(0, os.EFD_CLOEXEC)
    outcome: list[bool | BaseException] = []

    def stop() -> None:
        try:
            left_s, began = options.stop_s, time.monotonic()
            if drain and options.master is not None:
                _drain(server, log, options.stop_s * DRAIN_SHARE, is_final=drain == "final")
                left_s = max(0, left_s - (time.monotonic() - began))
            in_time = server.stop(int(left_s * 1e9))
            if journal is not None:
                journal.close(options.stop_s)
            outcome.append(in_time)
        except BaseException as error:  # The main thread re-raises this error.
            outcome.append(error)
        os.eventfd_write(done, 1)

    poller = select.poll()
    for descriptor in (done, signals, server.event_fd()):
        poller.register(descriptor, select.POLLIN)
    threading.Thread(target=stop, daemon=True).start()
    echo_until = time.monotonic() + ECHO_S
    ready: set[int] = set()
    while done not in ready:
        ready = {descriptor for descriptor, _ in poller.poll()}
        _log_events(server, log)
        if signals in ready and time.monotonic() < echo_until:
            os.read(signals, 64)
        elif signals in ready:
            log.write("warning", "ended at once", {"reason": "second signal"})
            if path:
                Path(path).unlink(missing_ok=True)
            os._exit(EXIT_CUT_SHORT)
    os.close(done)
    _log_events(server, log)
    if isinstance(outcome[0], BaseException):
        raise outcome[0]
    return outcome[0]


def _drain(server: _core.Server, log: Log, within_s: float, *, is_final: bool) -> None:
    stage, moved, left, _ = server.drain(int(within_s * 1e9), is_final)
    if stage == "running":
        fields = {
            "moved": moved,
            "left": left,
            "remedy": "kvstore drain first, or a longer --stop-s",
        }
        log.write("warning", "drain cut short", fields)
    elif stage == "done":
        log.write("info", "drained", {"moved": moved, "left": left})
    else:
        log.write("warning" if stage == "failed" else "info", "not drained", {"why": stage})


def _log_events(server: _core.Server, log: Log) -> None:
    log.write_events(server.take_events())
    for level, words in _core.take_notices():
        log.write(level, "notice", {"says": words})


# ---- warm restart --------------------------------------------------------------------------------


def _holder_failed(event: str, error: Exception, options: NodeOptions, log: Log) -> None:
    why = getattr(error, "strerror", None) or error
    log.write("warning", event, {"holder": options.keep_pool, "why": why})


def _claim(holder: Holder | None, options: NodeOptions, log: Log) -> list[int]:
    try:
        return [] if holder is None else holder.claim()
    except OSError as error:
        _holder_failed("no pool claimed", error, options, log)
        return []


def _holder_responds(holder: Holder, options: NodeOptions, log: Log) -> bool:
    try:
        if is_host_short_of_memory():
            raise OSError("the host is short of memory")
        holder.reach()
    except OSError as error:
        _holder_failed("pool not kept", error, options, log)
        return False
    return True


def _hand_over(node: _core.Node, holder: Holder, options: NodeOptions, log: Log) -> None:
    pool: tuple[int, ...] = ()
    try:
        pool = node.write_manifest()
        holder.hold(pool, options.keep_pool_s)
        log.write("info", "pool kept", {"holder": options.keep_pool, "for_s": options.keep_pool_s})
    except (OSError, NotEnoughMemory) as error:
        _holder_failed("pool not kept", error, options, log)
    finally:
        close_all(pool)


# ---- the unix socket -----------------------------------------------------------------------------


@contextmanager
def _open_to_group(options: NodeOptions) -> Iterator[None]:
    """If the node requires a token, relaxes the umask so that users in the node's unix group can
    connect to its socket.
    """
    before = os.umask(0o077)
    os.umask(before if options.token_file is None else before & ~stat.S_IRWXG)
    try:
        yield
    finally:
        os.umask(before)


@contextmanager
def _socket_path(options: NodeOptions, environment: Mapping[str, str], log: Log) -> Iterator[str]:
    """Removes stale unix sockets, and yields the path for this node's socket. The path is "" if the
    socket is disabled.

    The default socket folder stays locked until this node is listening. Without the lock, two nodes
    that start together could race:

    1. Node A binds its socket, but has not called listen() yet.
    2. Node B probes that socket, and the connection is refused.
    3. B deletes the socket as stale, so no client can reach A through it.
    """
    if options.socket is not None:
        path = Path(options.socket).absolute()
        if options.socket and not path.parent.is_dir():
            raise CannotListen(f"cannot listen on {path}: its folder does not exist; make it first")
        if options.socket:
            make_free(path)
        yield str(path) if options.socket else ""
        return
    folder = _own_folder(environment)
    with _locked(folder):
        for path in folder.glob("*.sock"):
            if _is_stale(path):
                path.unlink(missing_ok=True)
                log.write("info", "removed a socket nobody listens on", {"socket": path})
        port = split_address(options.listen[0], "listen")[1] if options.listen else 0
        path = folder / (f"{port}.sock" if port else f"pid-{os.getpid()}.sock")
        make_free(path)
        yield str(path)


def _takes_sockets(runtime: Path) -> bool:
    """Returns whether XDG_RUNTIME_DIR can hold the node's socket. After `su`, and in some
    containers, that folder is read-only or belongs to another user.
    """
    longest = os.fsencode(runtime / "kvstore" / "pid-4194304.sock")
    return (
        runtime.is_absolute()
        and len(longest) <= SOCKET_PATH_MAX
        and os.path.isdir(runtime)
        and os.access(runtime, os.W_OK | os.X_OK)
        and runtime.stat().st_uid == os.getuid()
    )


def _own_folder(environment: Mapping[str, str]) -> Path:
    runtime = Path(environment.get("XDG_RUNTIME_DIR", ""))
    folder = runtime / "kvstore" if _takes_sockets(runtime) else Path(f"/tmp/kvstore-{os.getuid()}")
    remedy = "give --socket PATH, or --no-socket"
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
        found = folder.lstat()
    except OSError as error:
        raise CannotListen(f"no folder {folder} for sockets: {error.strerror}; {remedy}") from None
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o077:
        raise CannotListen(f"{folder} is not a folder of this user alone; remove it, or {remedy}")
    return folder


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    try:
        while True:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except OSError as error:
                if error.errno != errno.EWOULDBLOCK or time.monotonic() > deadline:
                    raise CannotListen(
                        f"{folder} is locked by another node that is starting; give --socket PATH"
                    ) from None
            time.sleep(0.01)
        yield
    finally:
        os.close(descriptor)


def make_free(
    path: Path, rival: str = "another node; stop it, or give this one another --listen or --socket"
) -> None:
    """Removes a stale socket at `path`. Raises CannotListen for a live socket or any other file."""
    try:
        mode = path.lstat().st_mode
    except OSError:  # The path probably does not exist. bind() will report any other problem.
        return
    if not stat.S_ISSOCK(mode):
        raise CannotListen(f"{path} exists and is no socket; remove it, or name another path")
    if not _is_stale(path):
        raise CannotListen(f"{path} is in use by {rival}")
    path.unlink(missing_ok=True)


def _is_stale(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(SOCKET_TIMEOUT_S)
        try:
            probe.connect(str(path))
        except ConnectionRefusedError:
            return True
        except OSError:  # A socket that is missing, inaccessible or busy does not count as stale.
            return False
    return False
