"""Serves each daemon's Prometheus metrics at /metrics (docs/operations.md), the probes /healthz and
/readyz, and a master's status page.

The `*_figures` functions turn plain values into metric families. They run in the HTTP server's
threads on every scrape.
"""

from __future__ import annotations

from base64 import b64decode
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Final

from prometheus_client import make_wsgi_app, start_http_server
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector, CollectorRegistry

from kvstore.config import is_loopback, split_address
from kvstore.daemon.health import Problem
from kvstore.daemon.log import Log
from kvstore.demand import TIERS, Demand
from kvstore.errors import CannotListen

# Most of these gauges export the field of the same name from `Usage` or `Server.counts()`.
NODE_GAUGES: Final = {
    "pool_bytes": "Size of the DRAM pool",
    "capacity_bytes": "Bytes of the pool that are populated so far",
    "taken_bytes": "Bytes of the pool that blocks take",
    "slots": "Blocks held, and being put",
    "granted_blocks": "Blocks being put",
    "leased_blocks": "Blocks under lease",
    "pinned_blocks": "Blocks protected from eviction",
    "view_bytes": "Bytes that zero-copy views hold",
    "stuck_bytes": "Bytes of overdue puts, whose client is stopped",
    "ssd_capacity_bytes": "Size of the SSD tier",
    "ssd_bytes": "Payload in the SSD tier",
    "ssd_blocks": "Blocks in the SSD tier",
    "ssd_on": "1: a disk of the SSD tier works; 0: none does, or the tier waits for the master",
    "ssd_disks": "Folders of the SSD tier",
    "ssd_disks_off": "Disks that have failed, or were missing at the start",
    "ssd_drive_writes_per_day": "Writes a day over the tier's size, on average since the start",
    "kept_blocks": "Blocks that the node has taken over in DRAM from the process before it",
    "held_bytes": "Bytes out of use, since clients of an earlier process may still touch them",
    "connections": "Open connections",
    "sessions": "Connected clients",
}
NODE_COUNTERS: Final = {
    "requested": "Blocks asked for by matches and gets",
    "hits": "Blocks that matches and gets have found",
    "commits": "Blocks stored",
    "evictions": "Blocks evicted",
    "removals": "Blocks removed",
    "compacted_bytes": "Payload moved within DRAM, so that other sizes find room under quotas",
    "corrupt": "Blocks dropped since their bytes had changed",
    "pins_refused": "Pins refused, since their tenant had reached --pin-fraction or its quota",
    "ssd_admitted_bytes": "Payload that the SSD tier has admitted",
    "ssd_written_bytes": "Bytes written to the disks, rounded to 4 KiB a block",
    "ssd_read_bytes": "Bytes read from the disks",
    "ssd_passed_over": "Blocks evicted without demotion, since the disk was behind",
    "ssd_refused": "Blocks not admitted: by --ssd-admission, --ssd-write-budget, or their size",
    "ssd_errors": "Reads and writes of the disks that failed or hung",
    "requests": "Requests served",
    "bytes_in": "Bytes received",
    "bytes_out": "Bytes sent; copies over shared memory are not counted",
    "refused": "Connections refused",
    "stalled": "Connections closed since they made no progress",
}
MEMBER_GAUGES: Final = {
    "capacity_bytes": "Size of a node's DRAM pool",
    "used_bytes": "Bytes of a node's pool that blocks take",
    "blocks": "Blocks a node holds",
    "suspect": "1: the node has been silent for --suspect-s",
}
# These gauges come from `Server.pool_state()`; a master exports them for each of its nodes.
POOL_GAUGES: Final = {
    "eviction_age_s": "Seconds since the next block that a node loses was used",
    "free_bytes": "Bytes that a node can take before it evicts; placement fills these first",
    "draining": "1: the node moves its blocks to others, and gets no puts",
    "short_blocks": "Under-replicated blocks that a node is responsible for",
}
POOL_NAMES: Final = {"eviction_age_s": "eviction_age_seconds"}
COPIED: Final = "Payload copied to a node from others: for repair, drain, hot blocks, or a request"
TENANT_GAUGES: Final = {
    "dram_bytes": "Payload in DRAM, of every replica",
    "ssd_bytes": "Payload on SSDs, of every replica",
    "pinned_bytes": "Payload that is pinned",
}
TENANT_COUNTERS: Final = {
    "requested": "Blocks that matches through this master have asked for",
    "hits": "Blocks that these matches have found",
    "read_bytes": "Payload that clients have read",
    "put_bytes": "Payload that clients have stored",
}
HIT_TOKENS: Final = "Tokens that prefix matches have found"
MISSED_TOKENS: Final = "Tokens that prefix matches have missed, by the first missing block's cause"
UNREAD_TOKENS: Final = "Found tokens that clients could not read"
PROMPT_TOKENS: Final = "Prompt tokens that an engine had, loaded from the store, or computed"
PAGE_HEADERS: Final = [
    ("Content-Type", "text/html; charset=utf-8"),
    ("Content-Security-Policy", "default-src 'none'; style-src 'unsafe-inline'"),
    ("Cache-Control", "no-store"),
]
WARNED_PEERS_MAX: Final = 64
CONDUCTOR_COUNTERS: Final = {
    "requests": "Requests that have arrived",
    "refused": "Requests that early rejection has refused",
    "retried": "Failovers of a request to another engine",
    "failed": "Requests that no engine has answered to the end",
    "abandoned": "Requests whose client left before the first token",
}
CONDUCTOR_TOKENS: Final = {
    "prompt": "Tokens of all prompts",
    "cached": "Prompt tokens that the chosen engine was expected to have cached",
}
ENGINE_GAUGES: Final = {
    "up": "1: the engine gets requests; 0: it is down, asleep, or gives no first tokens",
    "running": "Requests that run on the engine",
}
ENGINE_COUNTERS: Final = {
    "done": "Requests whose answer came whole from the engine",
    "failed": "Requests that the engine did not answer, or not to the end",
}


def node_figures(
    values: Mapping[str, int], state: Mapping[str, Any] | None = None
) -> Iterator[Metric]:
    """Yields a node's metrics. In a cluster, pass `Server.pool_state()` as `state`."""
    wear = values["ssd_daily_bytes"] / max(1, values["ssd_capacity_bytes"])
    for name, words in NODE_GAUGES.items():
        value = wear if name == "ssd_drive_writes_per_day" else values[name]
        yield GaugeMetricFamily(f"kvstore_node_{name}", words, value=value)
    for name, words in NODE_COUNTERS.items():
        yield CounterMetricFamily(f"kvstore_node_{name}", words, value=values[name])
    if state is not None and state["eviction_age_s"] is not None:
        yield from _pool_figures("node", [], {(): state}, without="short_blocks")


def path_figures(paths: Mapping[str, Mapping[str, int]]) -> Iterator[Metric]:
    """Yields a node's traffic and failover metrics per network path. A path is an RDMA NIC, or one
    of several advertised addresses.
    """
    for name, kind, words in (
        ("bytes_in", CounterMetricFamily, "Bytes received over a path"),
        ("bytes_out", CounterMetricFamily, "Bytes sent over a path"),
        ("failures", CounterMetricFamily, "Clients that have failed over from a path"),
        ("down", GaugeMetricFamily, "1: a client has failed over, and nothing has come since"),
    ):
        family = kind(f"kvstore_node_path_{name}", words, labels=["path"])
        for address, counts in paths.items():
            family.add_metric([address], counts[name])
        yield family


def _pool_figures(
    prefix: str,
    labels: list[str],
    states: Mapping[tuple[str, ...], Mapping[str, Any]],
    without: str = "",
) -> Iterator[Metric]:
    for name, words in POOL_GAUGES.items():
        if name == without:
            continue
        gauge = GaugeMetricFamily(
            f"kvstore_{prefix}_{POOL_NAMES.get(name, name)}", words, labels=labels
        )
        for values, state in states.items():
            gauge.add_metric(values, float(state[name]))
        yield gauge
    copied = CounterMetricFamily(
        f"kvstore_{prefix}_copied_bytes", COPIED, labels=[*labels, "reason"]
    )
    for values, state in states.items():
        for reason, num_bytes in state["copied_bytes"].items():
            copied.add_metric([*values, reason], num_bytes)
    yield copied


def master_figures(
    nodes: Iterable[Any],
    sums: Mapping[str, int],
    states: Mapping[str, Mapping[str, Any]] | None = None,
) -> Iterator[Metric]:
    """Yields a master's metrics about its nodes, its index and prefix lookups.

    nodes: objects with an `address` and the attributes listed in MEMBER_GAUGES.
    states: the values of POOL_GAUGES, keyed by node address.
    """
    members = list(nodes)
    for name, words in MEMBER_GAUGES.items():
        family = GaugeMetricFamily(f"kvstore_member_{name}", words, labels=["node"])
        for node in members:
            family.add_metric([node.address], float(getattr(node, name)))
        yield family
    yield from _pool_figures("member", ["node"], {(at,): of for at, of in (states or {}).items()})
    yield GaugeMetricFamily("kvstore_index_keys", "Blocks known to the master", sums["keys"])
    yield GaugeMetricFamily(
        "kvstore_index_bytes", "Memory of the master's index", sums["index_bytes"]
    )
    words = "Blocks asked for by matches of the cluster's clients"
    yield CounterMetricFamily("kvstore_match_requested", words, sums["requested"])
    yield CounterMetricFamily("kvstore_match_hits", "Blocks that matches have found", sums["hits"])


def conductor_figures(
    counts: Mapping[str, int], tokens: Mapping[str, int], engines: Mapping[str, Mapping[str, int]]
) -> Iterator[Metric]:
    """Yields the conductor's metrics.

    `counts` has the number of requests per outcome. `tokens` has the numbers of total and cached
    prompt tokens. `engines` maps each engine's URL to that engine's metric values.
    """
    for name, value in counts.items():
        words = CONDUCTOR_COUNTERS[name]
        yield CounterMetricFamily(f"kvstore_conductor_{name}", words, value=value)
    for name, value in tokens.items():
        words = CONDUCTOR_TOKENS[name]
        yield CounterMetricFamily(f"kvstore_conductor_{name}_tokens", words, value=value)
    for names, kind in (
        (ENGINE_GAUGES, GaugeMetricFamily),
        (ENGINE_COUNTERS, CounterMetricFamily),
    ):
        for name, words in names.items():
            family = kind(f"kvstore_conductor_engine_{name}", words, labels=["engine"])
            for url, values in engines.items():
                family.add_metric([url], values[name])
            yield family


def daemon_figures(
    daemon: str,
    version: str,
    bounds_ns: Sequence[int],
    latencies: Mapping[str, tuple[Sequence[int], float]],
) -> Iterator[Metric]:
    """Yields a daemon's version metric and its histograms of request latency.

    bounds_ns: the upper bounds of the buckets, without the final +Inf.
    latencies: (bucket counts, total seconds) for each kind of request.
    """
    build = GaugeMetricFamily(f"kvstore_{daemon}_build_info", "Always 1", labels=["version"])
    build.add_metric([version], 1)
    yield build
    words = "Time from a request's arrival to its reply's last byte; a put or get may be several"
    seconds = HistogramMetricFamily(f"kvstore_{daemon}_request_seconds", words, labels=["kind"])
    bounds = [*(str(bound / 1e9) for bound in bounds_ns), "+Inf"]
    for kind, (counts, sum_s) in latencies.items():
        seconds.add_metric([kind], list(zip(bounds, accumulate(counts), strict=True)), sum_s)
    yield seconds


def master_link_figures(masters_up: int) -> Iterator[Metric]:
    """Yields the metrics that show how many masters are answering this node."""
    yield GaugeMetricFamily(
        "kvstore_node_master_up", "1: a master answers its reports", min(masters_up, 1)
    )
    yield GaugeMetricFamily(
        "kvstore_node_masters_up", "Masters that answer its reports", masters_up
    )


def standing_figures(term: int, leads: bool, state_up: bool) -> Iterator[Metric]:
    """Yields a master's metrics on leader election and on access to etcd or its state file."""
    yield GaugeMetricFamily("kvstore_master_term", "The leader's term; 0 without etcd", term)
    yield GaugeMetricFamily("kvstore_master_leads", "1: this master orders the copies", leads)
    yield GaugeMetricFamily(
        "kvstore_master_state_up", "0: etcd or the --state file fails", state_up
    )


def health_figures(
    problems: Sequence[Problem], nodes: Iterable[Mapping[str, Any]], failed_removals: int
) -> Iterator[Metric]:
    """Yields a master's metrics on cluster health and on failures that clients have reported."""
    yield GaugeMetricFamily("kvstore_healthy", "1: the cluster has no health problem", not problems)
    words = "1 for each health problem, with the daemon that has it"
    family = GaugeMetricFamily("kvstore_health_problem", words, labels=["cause", "subject"])
    for each in problems:
        family.add_metric([each.cause, each.subject], 1)
    yield family
    words = "1: clients cannot reach the node, although it reports"
    family = GaugeMetricFamily("kvstore_member_unreachable", words, labels=["node"])
    for address, unreachable in {node["address"]: node["unreachable"] for node in nodes}.items():
        family.add_metric([address], unreachable)
    yield family
    words = "Removals, clears, unpins and upserts that have failed at this master's clients"
    yield CounterMetricFamily("kvstore_failed_removals", words, failed_removals)


def tenant_figures(summary: Mapping[str, Any]) -> Iterator[Metric]:
    """Converts `Tenants.summary()` to metrics on each tenant's usage and quotas."""
    for names, kind in ((TENANT_GAUGES, GaugeMetricFamily), (TENANT_COUNTERS, CounterMetricFamily)):
        for name, words in names.items():
            sums: Counter[tuple[str, str]] = Counter()
            for space in summary["namespaces"]:
                sums[space["tenant"], space["model"]] += space[name]
            family = kind(f"kvstore_tenant_{name}", words, labels=["tenant", "model"])
            for labels, value in sums.items():
                family.add_metric(labels, value)
            yield family
    quotas = GaugeMetricFamily(
        "kvstore_tenant_quota_bytes", "A tenant's quota", labels=["tenant", "kind"]
    )
    for tenant in summary["tenants"]:
        for name, most in tenant["quota"].items():
            if most is not None:
                quotas.add_metric([tenant["tenant"], name], most)
    yield quotas


def demand_figures(demand: Demand) -> Iterator[Metric]:
    """Yields a server's metrics on cache hits, cache misses and the eviction policy."""
    yield _sums("kvstore_prompt_tokens", PROMPT_TOKENS, ["source"], demand.prompt_tokens.items())
    yield _sums("kvstore_hit_tokens", HIT_TOKENS, ["tier"], demand.hit_tokens.items())
    yield _sums("kvstore_missed_tokens", MISSED_TOKENS, ["cause"], demand.missed_tokens.items())
    yield _sums("kvstore_unread_tokens", UNREAD_TOKENS, ["cause"], demand.unread_tokens.items())
    words = "The hit ratio that the store would have at this multiple of its size"
    curve = GaugeMetricFamily("kvstore_curve_hit_ratio", words, labels=["size"])
    for point in demand.curve.points:
        curve.add_metric([f"{point.factor:g}"], point.hit_ratio)
    yield curve
    words = "1 for the active eviction policy; it is lru while adaptive measures no gain"
    policy = GaugeMetricFamily("kvstore_policy_in_force", words, labels=["policy"])
    for name in sorted({demand.curve.policy, demand.policy_in_force, "lru"} - {""}):
        policy.add_metric([name], name == demand.policy_in_force)
    yield policy
    words = "The adaptive policy's recent hit ratio less that of LRU; 0 under another policy"
    yield GaugeMetricFamily("kvstore_policy_gain_ratio", words, demand.gain_over_lru or 0)


def tenant_demand_figures(demand: Demand, spaces: Sequence[Mapping[str, Any]]) -> Iterator[Metric]:
    """Yields the numbers of hits, misses and evictions for each tenant and model. `spaces` comes
    from `Tenants.namespaces()`.
    """
    for name, words, label in (
        ("hit_tokens", HIT_TOKENS, "tier"),
        ("missed_tokens", MISSED_TOKENS, "cause"),
        ("unread_tokens", UNREAD_TOKENS, "cause"),
    ):
        rows = (
            (space.tenant, space.model, *each)
            for space in demand.namespaces
            for each in getattr(space, name).items()
        )
        yield _sums(f"kvstore_tenant_{name}", words, ["tenant", "model", label], rows)
    yield _sums(
        "kvstore_tenant_evictions",
        "Blocks evicted from a tier, of every replica; from DRAM they may go to an SSD",
        ["tenant", "model", "tier"],
        (
            (of["tenant"], of["model"], tier, of[f"{tier}_evictions"])
            for of in spaces
            for tier in TIERS
        ),
    )


def _sums(name: str, words: str, labels: list[str], rows: Iterable[Sequence[Any]]) -> Metric:
    """Builds a counter from rows of (*label values, count), summing rows with equal labels."""
    sums: Counter[tuple[str, ...]] = Counter()
    for *values, count in rows:
        sums[tuple(values)] += count
    family = CounterMetricFamily(name, words, labels=labels)
    for named, count in sums.items():
        family.add_metric(named, count)
    return family


def slow_figure(slow: Mapping[str, bool]) -> Metric:
    """Returns a per-node gauge that is 1 if clients have reported the node as slow."""
    words = "1: clients have found the node slow in the last 30 s, and avoid it"
    family = GaugeMetricFamily("kvstore_member_slow", words, labels=["node"])
    for address, is_slow in slow.items():
        family.add_metric([address], is_slow)
    return family


def refusal_figure(wire: int, grpc: int) -> Metric:
    """Returns a master's counter of refused connections and refused gRPC calls."""
    words = "Connections and gRPC calls refused"
    refused = CounterMetricFamily("kvstore_master_refused", words, labels=["port"])
    refused.add_metric(["wire"], wire)
    refused.add_metric(["grpc"], grpc)
    return refused


class _Figures(Collector):
    def __init__(self, read: Callable[[], Iterable[Metric]]) -> None:
        self._read = read

    def collect(self) -> Iterable[Metric]:
        return self._read()


@dataclass(frozen=True, slots=True)
class Private:
    """Holds the callbacks for HTTP pages that show tenant names. These pages need authorization."""

    allows: Callable[[str], bool]  # This callback checks a request's Authorization header.
    read: Callable[[], Iterable[Metric]]  # `read` returns the per-tenant metrics.
    page: Callable[[bool], str]  # This renders the status page. Pass True to show tenant names.


def _as_bearer(header: str) -> str:
    """Converts a browser's Basic authorization to a Bearer header. The password is the token, and
    the user name is ignored.
    """
    if not header.startswith("Basic "):
        return header
    try:
        return "Bearer " + b64decode(header[6:]).decode().partition(":")[2]
    except ValueError:
        return ""


def _with_private(
    public: Callable[..., Any], registry: CollectorRegistry, private: Private
) -> Callable[..., Any]:
    everything = CollectorRegistry()
    everything.register(_Figures(lambda: [*registry.collect(), *private.read()]))
    metrics = make_wsgi_app(everything)

    def app(request: dict[str, Any], respond: Callable[..., Any]) -> Any:
        allowed = private.allows(_as_bearer(request.get("HTTP_AUTHORIZATION", "")))
        path, accepts = request["PATH_INFO"], request.get("HTTP_ACCEPT", "")
        if path != "/status" and not (path == "/" and "text/html" in accepts):
            return (metrics if allowed else public)(request, respond)
        if request.get("QUERY_STRING") == "names" and not allowed:
            respond(
                "401 Unauthorized", [("WWW-Authenticate", 'Basic realm="kvstore"'), *PAGE_HEADERS]
            )
            return [b"Give the cluster's token as the password, or the master --metrics-tenants."]
        respond("200 OK", list(PAGE_HEADERS))
        return [private.page(allowed).encode(errors="replace")]

    return app


def _with_probes(metrics: Callable[..., Any], unready: Callable[[], str]) -> Callable[..., Any]:
    def app(request: dict[str, Any], respond: Callable[..., Any]) -> Any:
        if request["PATH_INFO"] not in ("/healthz", "/readyz"):
            return metrics(request, respond)
        why = unready() if request["PATH_INFO"] == "/readyz" else ""
        respond("503 Service Unavailable" if why else "200 OK", [("Content-Type", "text/plain")])
        return [f"{why or 'ok'}\n".encode()]

    return app


def _with_token_warning(inner: Callable[..., Any], log: Log) -> Callable[..., Any]:
    """Adds middleware that warns about unencrypted access tokens, once per remote host. The metrics
    port has no TLS.
    """
    warned: set[str] = set()

    def app(request: dict[str, Any], respond: Callable[..., Any]) -> Any:
        peer = request["REMOTE_ADDR"].removeprefix("::ffff:")
        is_new = peer not in warned and len(warned) < WARNED_PEERS_MAX
        if is_new and request.get("HTTP_AUTHORIZATION") and not is_loopback(f"[{peer}]:0"):
            warned.add(peer)
            remedy = "send none and give the master --metrics-tenants, or encrypt the network"
            log.write("warning", "token sent in clear", {"peer": peer, "remedy": remedy})
        return inner(request, respond)

    return app


@contextmanager
def serving(
    address: str | None,
    read: Callable[[], Iterable[Metric]],
    unready: Callable[[], str] = str,
    private: Private | None = None,
    *,
    log: Log,
) -> Iterator[str | None]:
    """Serves the metrics from `read` in a background thread, and yields the bound HOST:PORT. If
    `address` is None, serves nothing and yields None.

    `unready` returns the reason for /readyz to fail, or an empty string if the daemon is ready.
    """
    if address is None:
        yield None
        return
    registry = CollectorRegistry()
    host, port = split_address(address, "metrics")
    try:
        server, thread = start_http_server(port, host, registry)
    except OSError as error:
        raise CannotListen(f"cannot serve metrics on {address}: {error.strerror}") from None
    registry.register(_Figures(read))
    app = make_wsgi_app(registry)
    if private is not None:
        app = _with_private(app, registry, private)
    server.set_app(_with_token_warning(_with_probes(app, unready), log))
    try:
        yield f"{address.rpartition(':')[0]}:{server.server_port}"
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
