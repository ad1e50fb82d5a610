"""Starts, runs and stops the master process.

The C++ server's threads serve clients and nodes. One asyncio loop handles gRPC, admin calls and
timers. Only the data in state.py survives a restart; the nodes report everything else again.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import signal
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TextIO

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

import kvstore.master.kvstore_pb2 as pb
import kvstore.master.kvstore_pb2_grpc as pb_grpc
from kvstore import __version__, _core
from kvstore.config import (
    check_reach,
    connections_within_limit,
    is_loopback,
    is_wildcard,
    parse_seconds,
    split_address,
)
from kvstore.daemon.log import Log
from kvstore.daemon.metrics import (
    Private,
    daemon_figures,
    demand_figures,
    health_figures,
    refusal_figure,
    serving,
    standing_figures,
    tenant_demand_figures,
    tenant_figures,
)
from kvstore.daemon.systemd import notify_ready
from kvstore.demand import Demand, demand_of, saved_tokens
from kvstore.errors import CannotListen, InvalidArgument
from kvstore.master.access import Access
from kvstore.master.calls import Calls
from kvstore.master.certificates import Certificates
from kvstore.master.cluster import (
    ETCD_PREFIX,
    GRPC_PORT,
    PORT,
    REPAIR_S,
    STRIKE_OFF_S,
    SUSPECT_S,
)
from kvstore.master.etcd import EtcdState
from kvstore.master.etcd_client import EtcdClient, EtcdUser
from kvstore.master.health import HealthWatch
from kvstore.master.leadership import Leadership
from kvstore.master.rising import RisingCounters
from kvstore.master.service import Service
from kvstore.master.state import FileState, State
from kvstore.master.status import History, Sample, status_page
from kvstore.master.tenants import Tenants
from kvstore.tokens import Token

STOP_S: Final = 1.0
NEVER_S: Final = 2.0**32
STDIN: Final = 0
CONNECTIONS_MAX: Final = 65536
MESSAGE_BYTES_MAX: Final = 64 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class MasterOptions:
    """The options of `kvstore master`. Raises InvalidArgument if they are inconsistent.

    listen: the addresses for clients and nodes. Port 0 picks a free port.
    token_file: the file with the cluster's token, required for non-loopback addresses.
    grpc: the gRPC address for tools and routers. An empty string disables gRPC.
    tls_cert, tls_key: PEM files for gRPC, required for a non-loopback address. They can be renewed
        without a restart.
    tls_client_ca: the CA for client certificates, which gRPC then requires instead of a token.
    grpc_auth_loopback: whether gRPC requires the token from local callers too.
    grpc_open: whether gRPC accepts all callers without a token.
    metrics: the address of the Prometheus endpoint, or None to disable it.
    suspect_s: the seconds of silence after which a node is suspect and is read last.
    strike_off_s: the seconds of silence after which a node's membership expires.
    repair_s: the seconds of silence after which a node's replicas are rebuilt on other nodes.
    metrics_tenants: whether the metrics port shows tenant names without the token.
    state: the file in which a single master keeps its persistent state.
    etcd, etcd_prefix: the endpoints and key prefix at which several masters share that state.
    etcd_tls: the PEM files of etcd's CA, this master's certificate, and its key.
    etcd_user: the credentials for an etcd with authentication.
    """

    listen: tuple[str, ...] = (f"127.0.0.1:{PORT}",)
    token_file: Path | None = None
    grpc: str = f"127.0.0.1:{GRPC_PORT}"
    tls_cert: Path | None = None
    tls_key: Path | None = None
    suspect_s: float = SUSPECT_S
    strike_off_s: float = STRIKE_OFF_S
    metrics: str | None = None
    repair_s: float = REPAIR_S
    tls_client_ca: Path | None = None
    grpc_auth_loopback: bool = False
    grpc_open: bool = False
    metrics_tenants: bool = False
    state: Path | None = None
    etcd: tuple[str, ...] = ()
    etcd_prefix: str = ETCD_PREFIX
    etcd_tls: tuple[Path | None, ...] = (None, None, None)
    etcd_user: EtcdUser | None = None

    def __post_init__(self) -> None:
        parse_seconds(self.repair_s, "repair_s")
        if not 0 < self.suspect_s <= self.strike_off_s:
            raise InvalidArgument(
                f"suspect_s={self.suspect_s}, strike_off_s={self.strike_off_s}; the first is above "
                "0 and not above the second"
            )
        if (self.tls_cert is None) != (self.tls_key is None):
            raise InvalidArgument("tls_cert and tls_key go together; give both")
        if self.tls_client_ca is not None and self.tls_cert is None:
            raise InvalidArgument("tls_client_ca needs TLS; give --tls-cert and --tls-key too")
        if self.grpc_auth_loopback and (self.grpc_open or self.token_file is None):
            raise InvalidArgument(
                "--grpc-auth-loopback needs --token-file, and excludes --grpc-open"
            )
        if self.state is not None and self.etcd:
            raise InvalidArgument("--state is for a single master, --etcd for several; give one")
        if (self.etcd_tls[1] is None) != (self.etcd_tls[2] is None):
            raise InvalidArgument("--etcd-cert and --etcd-key go together; give both")
        if any(self.etcd_tls) and not (
            self.etcd and all(url.startswith("https://") for url in self.etcd)
        ):
            raise InvalidArgument("--etcd-ca and --etcd-cert need --etcd with https://")
        if not self.listen:
            raise InvalidArgument("no address to listen on; give one")
        check_reach(self.listen, self.token_file)
        if self.grpc and not is_loopback(self.grpc) and self.tls_cert is None:
            raise InvalidArgument(
                f"{self.grpc} is reachable from other machines; serve gRPC on 127.0.0.1, or give "
                "--tls-cert and --tls-key"
            )


def run_master(
    options: MasterOptions,
    *,
    out: TextIO,
    err: TextIO,
    until_eof: bool = False,
    environment: Mapping[str, str] | None = None,
) -> None:
    """Runs a master until SIGTERM or SIGINT, or until stdin closes if `until_eof` is set.

    Once the master is listening, its addresses are printed to `out`, one per line, with the gRPC
    address last.
    """
    asyncio.run(_run(options, environment or {}, out, Log(err, "text", "master"), until_eof))


async def _run(
    options: MasterOptions, environment: Mapping[str, str], out: TextIO, log: Log, until_eof: bool
) -> None:
    limits = (options.suspect_s, options.repair_s, options.strike_off_s)
    master = _core.Master(
        secrets.randbits(64), *(int(min(limit, NEVER_S) * 1e9) for limit in limits)
    )
    state = _state_of(options)
    leadership = Leadership(state, master, log)
    tenants, history = Tenants(master, leadership, log), History()
    service = Service(master, tenants)
    file = options.token_file
    token = Token(
        file, lambda level, words: log.write(level, "token", {"says": words}), server=True
    )
    access = Access(token, master.generation, log, loopback=options.grpc_auth_loopback)
    checks = [access] if file is not None and not options.grpc_open else []
    server = _core.Server(
        master,
        listen=list(options.listen),
        token=token.native,
        connections_max=connections_within_limit(CONNECTIONS_MAX),
    )
    loop = asyncio.get_running_loop()
    loop.add_reader(server.event_fd(), _log_events, server, log)
    addresses = server.addresses()
    name = _own_name(addresses[0])
    if isinstance(state, EtcdState):
        state.introduce(name, options.strike_off_s)
    watch = HealthWatch(master, leadership, name, options.strike_off_s, log)
    calls = Calls(master, leadership, tenants, watch, log)
    loop.add_reader(master.calls_fd(), _answer_calls, master, server, calls, set())
    syncing = asyncio.create_task(leadership.run(server.look_again))
    face = await _serve_grpc(options, service, checks, addresses, log) if options.grpc else None
    if options.grpc and not (is_loopback(options.grpc) or checks or options.tls_client_ca):
        log.write("warning", "gRPC checks no caller", {"address": options.grpc})
    log.write(
        "info", "listening", {"address": ",".join(addresses), "token": "yes" if file else "no"}
    )
    print(*addresses, sep="\n", file=out, flush=True)

    def demand(*, own: bool) -> Demand:
        return demand_of(_core.cluster_demand(master, own))

    def figures() -> Iterator[Any]:
        yield from service.figures()
        yield from daemon_figures(
            "master", __version__, _core.LATENCY_BOUNDS_NS, server.latencies()
        )
        yield from demand_figures(demand(own=True))
        yield refusal_figure(server.counts()["refused"], access.refused)
        yield from standing_figures(*master.leadership()[:2], not leadership.trouble)
        yield from health_figures(watch.problems, watch.nodes(), master.failed_removals())

    def private_figures() -> Iterator[Any]:
        summary = tenants.summary(own=True)
        yield from tenant_figures(summary)
        yield from tenant_demand_figures(demand(own=True), summary["namespaces"])

    def traffic(now: float) -> Sample:
        counts = [of for *_, of in master.uses()]
        read, put = (sum(of[name] for of in counts) for name in ("read_bytes", "put_bytes"))
        full = [node for node in master.members() if not node["free_bytes"] and not node["suspect"]]
        ages = [node["eviction_age_s"] for node in full if node["eviction_age_s"] is not None]
        matches, _ = server.latencies()["match"]
        asked = demand(own=False)
        saved = saved_tokens(asked.counted)
        age_s = min(ages, default=None)
        return Sample(now, asked.tokens, saved, asked.prompt_tokens, read, put, age_s, matches)

    def tick() -> None:
        if syncing.done():
            syncing.result()  # If the state sync task has crashed, its error stops the master.
        if options.etcd:
            master.note_awake()
        for number, address in master.tick():
            log.write("warning", "node struck off", {"node": number, "address": address})
        watch.poll()
        log.write_events(())
        # Start the charts after all nodes have reported. A late node would look like a spike.
        if options.metrics is not None and not service.unready():
            history.tick(traffic)

    rising = RisingCounters()
    private = Private(
        allows=lambda header: options.metrics_tenants or token.tenant_of(header) == "",
        read=lambda: iter(rising.adjust(private_figures())),
        page=lambda names: status_page(
            watch,
            tenants.summary(),
            demand(own=False),
            history,
            names,
        ),
    )
    with serving(
        options.metrics,
        figures,
        lambda: leadership.unready() or service.unready(),
        private,
        log=log,
    ) as page:
        if page is not None:
            log.write("info", "metrics", {"page": f"http://{page}/metrics"})
        # With --stop-on-eof the master is a child process, so only its parent may notify systemd.
        if not until_eof:
            notify_ready(environment, log)
        await _until_stopped(tick, until_eof)
    syncing.cancel()
    with suppress(asyncio.CancelledError):
        await syncing
    if face is not None:
        await face.stop(STOP_S)
    server.stop(int(STOP_S * 1e9))
    log.write("info", "stopped", {})


def _own_name(address: str) -> str:
    host, port = split_address(address, "listen")
    return f"{socket.gethostname()}:{port}" if is_wildcard(host) else address


def _state_of(options: MasterOptions) -> State | None:
    if options.etcd:
        name = f"{socket.gethostname()} {options.listen[0]}"
        client = EtcdClient(options.etcd, options.etcd_tls, options.etcd_user)
        return EtcdState(client, options.etcd_prefix, name)
    return None if options.state is None else FileState(options.state)


def _answer_calls(
    master: _core.Master,
    server: _core.Server,
    calls: Calls,
    running: set[asyncio.Task[None]],
) -> None:
    async def answer(name: int, tenant: bytes, namespace: bytes, request: bytes | int) -> None:
        if isinstance(request, int):
            master.answer_call(name, await calls.clear(namespace, least_version=request))
        else:
            master.answer_call(name, await calls.answer(request, tenant.decode(errors="replace")))
        server.look_again()

    for call in master.take_calls():
        task = asyncio.create_task(answer(*call))
        running.add(task)  # asyncio keeps only weak references to tasks.
        task.add_done_callback(running.discard)


async def _until_stopped(tick: Callable[[], None], until_eof: bool) -> None:
    loop = asyncio.get_running_loop()
    stopping = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopping.set)
    if until_eof:
        try:
            loop.add_reader(STDIN, _look_for_eof, stopping)
        except PermissionError:
            # stdin is /dev/null or a regular file, which epoll cannot watch. Treat it as closed.
            stopping.set()
    while not stopping.is_set():
        tick()
        try:
            await asyncio.wait_for(stopping.wait(), _core.timing_s("master_tick"))
        except asyncio.TimeoutError:
            continue


def _look_for_eof(stopping: asyncio.Event) -> None:
    if not os.read(STDIN, 4096):
        stopping.set()


def _log_events(server: _core.Server, log: Log) -> None:
    log.write_events(server.take_events())


async def _serve_grpc(
    options: MasterOptions, service: Service, checks: list[Access], addresses: list[str], log: Log
) -> grpc.aio.Server:
    """Starts the gRPC server, and appends its bound address to `addresses`."""
    face = grpc.aio.server(
        interceptors=checks,
        options=[
            ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
            # Disable SO_REUSEPORT, so that a second master cannot bind the same port.
            ("grpc.so_reuseport", 0),
        ],
    )
    pb_grpc.add_MasterServicer_to_server(service, face)
    alive = health.aio.HealthServicer()
    health_pb2_grpc.add_HealthServicer_to_server(alive, face)
    name = pb.DESCRIPTOR.services_by_name["Master"].full_name
    reflection.enable_server_reflection((name, health.SERVICE_NAME, reflection.SERVICE_NAME), face)
    addresses.append(f"{options.grpc.rpartition(':')[0]}:{_listen(face, options, log)}")
    await face.start()
    for served in ("", name):
        await alive.set(served, health_pb2.HealthCheckResponse.SERVING)
    return face


def _listen(server: grpc.aio.Server, options: MasterOptions, log: Log) -> int:
    try:
        if options.tls_cert is None or options.tls_key is None:
            return int(server.add_insecure_port(options.grpc))
        files = Certificates(options.tls_cert, options.tls_key, options.tls_client_ca, log)
        return int(server.add_secure_port(options.grpc, files.credentials()))
    except RuntimeError as error:  # gRPC raises RuntimeError if the port is in use.
        raise CannotListen(f"cannot listen on {options.grpc}: {error}") from None
