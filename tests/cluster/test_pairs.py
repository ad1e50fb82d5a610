"""Pairwise feature tests, which run the same checks on each deployment in `TABLE`.

The checks of one table row share a deployment. Each check uses its own prompt and cleans up, so it
can run alone: `pytest tests/cluster/test_pairs.py -k "tenant and writing"`.
"""

import itertools
import shutil
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import NamedTuple

import pytest
from deployment import DRAM_MIB, Deployment, Row
from features import EVERY, EXCLUDED, FEATURES
from nodes import assert_node_idle, until
from ways import missing_ucx

import kvstore

# The rows with two replicas cover all feature pairs on their own, as most faults need replicas.
TABLE = """
    store     transport  paths       token    replicas  ssd     policy    fill   way
    embedded  -          -           -        -         ssd     lru       empty  put
    embedded  -          -           -        -         no_ssd  lru       full   put
    embedded  -          -           -        -         no_ssd  adaptive  full   put
    embedded  -          -           -        -         ssd     lru       full   async
    embedded  -          -           -        -         no_ssd  2q        empty  async
    embedded  -          -           -        -         ssd     2q        empty  writing
    embedded  -          -           -        -         ssd     lfu       full   writing
    embedded  -          -           -        -         no_ssd  adaptive  empty  writing
    embedded  -          -           -        -         ssd     2q        full   paged
    embedded  -          -           -        -         ssd     adaptive  empty  paged
    embedded  -          -           -        -         no_ssd  2q        full   layers
    embedded  -          -           -        -         ssd     lfu       empty  layers
    embedded  -          -           -        -         no_ssd  lru       empty  groups
    embedded  -          -           -        -         no_ssd  lfu       empty  groups
    embedded  -          -           -        -         no_ssd  lfu       full   groups
    embedded  -          -           -        -         ssd     adaptive  full   groups
    node      tcp        one         tenant   1         ssd     lfu       empty  put
    node      tcp        first_dead  none     1         no_ssd  lfu       full   async
    node      tcp        first_dead  cluster  1         ssd     adaptive  empty  async
    node      shm        first_dead  none     1         no_ssd  adaptive  full   paged
    node      ucx        one         none     1         no_ssd  2q        full   layers
    node      shm        two         cluster  1         ssd     2q        empty  groups
    node      ucx        two         cluster  1         no_ssd  lru       empty  mooncake
    node      tcp        one         none     2         ssd     adaptive  full   put
    node      shm        first_dead  cluster  2         ssd     lfu       full   async
    node      tcp        two         none     2         ssd     lru       full   writing
    node      ucx        first_dead  cluster  2         no_ssd  2q        empty  writing
    node      shm        first_dead  none     2         no_ssd  adaptive  empty  paged
    node      shm        two         cluster  2         no_ssd  lfu       empty  layers
    node      tcp        one         cluster  2         ssd     2q        full   groups
    node      shm        first_dead  none     2         ssd     lru       empty  mooncake
    node      shm        one         none     2         no_ssd  lru       full   mooncake
    cluster   shm        one         none     1         ssd     2q        full   put
    cluster   tcp        one         cluster  1         no_ssd  lfu       empty  async
    cluster   shm        first_dead  none     1         no_ssd  adaptive  empty  writing
    cluster   tcp        two         cluster  1         no_ssd  lru       full   paged
    cluster   shm        first_dead  none     1         no_ssd  lfu       empty  layers
    cluster   tcp        two         cluster  1         no_ssd  2q        full   groups
    cluster   tcp        one         none     1         no_ssd  lru       empty  mooncake
    cluster   tcp        two         tenant   2         no_ssd  lru       empty  put
    cluster   shm        one         cluster  2         no_ssd  2q        full   put
    cluster   shm        two         cluster  2         ssd     lfu       empty  put
    cluster   ucx        first_dead  none     2         ssd     adaptive  empty  put
    cluster   tcp        one         cluster  2         no_ssd  adaptive  full   put
    cluster   shm        two         cluster  2         ssd     lru       empty  async
    cluster   tcp        one         tenant   2         ssd     2q        full   async
    cluster   ucx        two         none     2         no_ssd  lfu       full   async
    cluster   tcp        first_dead  none     2         no_ssd  adaptive  empty  async
    cluster   shm        first_dead  cluster  2         ssd     lru       empty  writing
    cluster   shm        two         none     2         ssd     2q        full   writing
    cluster   ucx        first_dead  cluster  2         ssd     lfu       empty  writing
    cluster   tcp        one         tenant   2         no_ssd  adaptive  full   writing
    cluster   ucx        first_dead  none     2         ssd     lru       full   paged
    cluster   tcp        two         tenant   2         ssd     2q        empty  paged
    cluster   shm        one         cluster  2         no_ssd  lfu       full   paged
    cluster   shm        two         none     2         ssd     adaptive  full   paged
    cluster   shm        one         none     2         ssd     lru       empty  layers
    cluster   ucx        two         none     2         no_ssd  2q        full   layers
    cluster   tcp        two         tenant   2         no_ssd  lfu       empty  layers
    cluster   tcp        first_dead  cluster  2         ssd     adaptive  full   layers
    cluster   tcp        first_dead  tenant   2         no_ssd  lru       full   groups
    cluster   ucx        one         none     2         no_ssd  2q        empty  groups
    cluster   shm        first_dead  cluster  2         ssd     lfu       full   groups
    cluster   shm        two         cluster  2         ssd     adaptive  empty  groups
    cluster   ucx        two         cluster  2         no_ssd  lru       full   mooncake
    cluster   shm        first_dead  cluster  2         no_ssd  2q        full   mooncake
    cluster   tcp        one         tenant   2         ssd     lfu       full   mooncake
    cluster   tcp        two         none     2         ssd     adaptive  empty  mooncake
"""
BLOCKS = 8
# These blocks total 1 MiB, the smallest transfer that is spread over paths and nodes.
LONG_BLOCKS = 32
WAIT_S = 30.0
WAIT_FOR_FAULT_S = 0.5  # Checks that are expected to fail use this shorter timeout.


def row_of(line):
    return Row(*({"-": None, "1": 1, "2": 2}.get(word, word) for word in line.split()))


ROWS = [row_of(line) for line in TABLE.strip().splitlines()[1:]]


def name_of(row):
    return "-".join(str(value) for value in row if value is not None)


def meets(row, condition):
    """Returns whether `row` matches `condition`, which maps features to their allowed values."""
    return all(
        getattr(row, feature) in (values if isinstance(values, tuple) else (values,))
        for feature, values in condition.items()
    )


# ---- the checks ----------------------------------------------------------------------------------

CHECKS = {}  # Maps each check to the condition that selects the table rows it applies to.
REPLICATED = {"store": "cluster", "replicas": 2}


def check(**condition):
    def add(function):
        CHECKS[function] = condition
        return function

    return add


class Trial(ExitStack):
    """The state of one check: its prompt and its clients."""

    def __init__(self, deployment, wait_s):
        super().__init__()
        self.deployment, self.row, self._wait_s = deployment, deployment.row, wait_s
        self.copies = 2 if meets(self.row, REPLICATED) else 1
        self._prompt = deployment.new_prompt()

    def client(self, blocks=BLOCKS, prompt=None, **options):
        client = self.deployment.client(prompt or self._prompt, blocks, **options)
        return self.enter_context(closing(client))

    def holder(self, choose=max):
        """Returns the node that holds most of the prompt's blocks, or fewest if `choose` is
        `min`.
        """
        return choose(self.deployment.members, key=lambda member: len(member.store.list()))

    def soon(self, look, expected):
        """Waits until `look()` returns `expected`, and fails with the last value on timeout."""
        seen = [None]

        def is_expected():
            seen[0] = look()
            return seen[0] == expected

        try:
            until(is_expected, self._wait_s)
        except AssertionError:
            assert seen[0] == expected
            raise

    def spread(self):
        """Returns a histogram of the blocks' replica counts."""
        return Counter(self.deployment.holders().values())

    def await_copies(self):
        self.soon(self.spread, {self.copies: BLOCKS})
        if self.row.store == "cluster":  # The master's index lags behind a completed copy.
            self.soon(self.deployment.indexed, self.deployment.holders())

    def short_blocks(self):
        return sum(node["short_blocks"] for node in self.deployment.ask("stat")["nodes"])

    def hit_tokens(self):
        if self.row.store == "embedded":
            return sum(self.deployment.members[0].store.demand().hit_tokens.values())
        return sum(self.deployment.ask("stat")["demand"]["hit_tokens"].values())


@check()
def another_client_reads_what_was_written_at_once(trial):
    writer, reader = trial.client(LONG_BLOCKS), trial.client(LONG_BLOCKS)
    assert (reader.match(), reader.read(), reader.get()) == (0, 0, 0)
    assert writer.write() in (LONG_BLOCKS, None)
    for client in (reader, writer):
        assert (client.match(), client.read(), client.get()) == (LONG_BLOCKS,) * 3


@check(store=("node", "cluster"))
def the_client_has_the_rows_transport_and_paths(trial):
    """Guards against the other checks passing on the wrong transport or number of paths."""
    client, row = trial.client(), trial.row
    assert client.store.transport == (row.transport if row.store == "node" else "cluster")
    if row.transport == "tcp" and row.paths != "one":
        client.store.usage()  # This call connects to every node.
        working = len(trial.deployment.members) * (2 if row.paths == "two" else 1)
        trial.soon(lambda: sum(path.state == "active" for path in client.store.paths()), working)


@check()
def a_match_ends_where_the_prompt_does_and_grows_with_it(trial):
    writer, reader, half = trial.client(), trial.client(), BLOCKS // 2
    writer.write(0, half)
    assert (reader.match(), reader.read()) == (half, half)
    assert writer.write(half) in (half, None)
    assert (reader.match(), reader.read()) == (BLOCKS, BLOCKS)


def write_twice(trial, *, at_the_holder):
    trial.client(replicas=1).write()
    node = trial.holder(max if at_the_holder else min).name if trial.row.store == "cluster" else ""
    assert trial.client().write(generation=1, node=node) in (0, None)
    assert trial.client().read() == BLOCKS


@check()
def the_first_writer_wins_at_its_node(trial):
    write_twice(trial, at_the_holder=True)


@check(store="cluster")
def the_first_writer_wins_at_another_node(trial):
    write_twice(trial, at_the_holder=False)


@check()
def each_block_gets_its_replicas(trial):
    trial.client().write()
    trial.await_copies()


@check(way=("put", "async", "paged"))
def a_puts_result_tells_its_replicas(trial):
    client = trial.client()
    client.write()
    assert (client.result.replicas, client.result.visible) == (trial.copies, True)
    assert trial.spread() == {trial.copies: BLOCKS}


@check(**REPLICATED)
def a_write_of_held_blocks_makes_up_their_replicas(trial):
    write_twice(trial, at_the_holder=True)
    trial.await_copies()


def use_during_a_flood(trial, *, replicated=False):
    """Keeps reading a prompt while other puts flood the store.

    One replica is on the reader's host, so the reader always picks the same one.
    """
    client = trial.client(placement="local")

    def use():
        assert client.read() == BLOCKS

    client.write()
    use()
    if replicated:
        trial.await_copies()
        # Put 1 MiB first, so that the flood's marker is clearly newer than every replica.
        trial.deployment.push(1)
    trial.deployment.flood(between=use)


@check(fill="full")
def blocks_in_use_outlast_a_flood(trial):
    use_during_a_flood(trial)


@check(**REPLICATED, fill="full")
def blocks_in_use_keep_their_replicas(trial):
    use_during_a_flood(trial, replicated=True)
    trial.await_copies()


@check(ssd="ssd", fill="full")
def blocks_come_back_from_the_ssd(trial):
    trial.client().write()
    # Overfill DRAM by 5 MiB, because the SSD tier buffers up to 3 MiB in memory.
    trial.deployment.push(DRAM_MIB + 5)

    def read_bytes():
        return sum(member.store.usage().ssd_read_bytes for member in trial.deployment.members)

    before = read_bytes()
    assert trial.client().read() == BLOCKS
    assert read_bytes() > before


@check()
def pinned_blocks_stay_until_they_are_unpinned(trial):
    client, deployment = trial.client(replicas=1), trial.deployment
    client.write_for_pin()
    keys = list(deployment.holders())
    client.pin(keys)
    if trial.row.fill == "full":
        deployment.flood()
    assert deployment.pinned() == dict.fromkeys(keys, 1)
    assert trial.client().read() == BLOCKS
    assert client.store.unpin(keys) == BLOCKS
    assert not deployment.pinned()


@check(**REPLICATED)
def a_pin_holds_every_replica(trial):
    client, deployment = trial.client(), trial.deployment
    client.write_for_pin()
    trial.await_copies()
    keys = list(deployment.holders())
    client.pin(keys)
    assert deployment.pinned() == dict.fromkeys(keys, 2)
    assert client.store.unpin(keys) == BLOCKS
    assert not deployment.pinned()


@check()
def removed_blocks_are_gone_and_can_be_written_anew(trial):
    writer, reader = trial.client(), trial.client()
    writer.write()
    assert reader.read() == BLOCKS
    assert trial.client().remove(list(trial.deployment.holders())) == BLOCKS
    assert (reader.get(), writer.get()) == (0, 0)
    trial.soon(reader.match, 0)
    assert not trial.deployment.holders()
    assert writer.write(generation=1) in (BLOCKS, None)
    assert reader.read(generation=1) == BLOCKS


@check(way="mooncake")
def an_upsert_replaces_every_replica(trial):
    reader = trial.client()
    reader.write()
    assert trial.client().upsert(generation=1) == 0
    assert (reader.read(generation=1), reader.get(generation=1)) == (BLOCKS, BLOCKS)
    trial.await_copies()


@check()
def the_count_of_held_blocks_is_true(trial):
    deployment, members = trial.deployment, trial.deployment.members
    trial.client().write()
    if trial.row.store == "embedded":
        assert members[0].store.usage().blocks == BLOCKS
        return

    def errors():
        """Returns how far each count in `kvstore stat` is from the true count.

        A node's row counts blocks in DRAM. The master's total counts distinct keys in all tiers.
        """
        stat = deployment.ask("stat")
        in_dram = [member.store.usage().slots for member in members]
        keys = len(deployment.holders()) + sum(len(member.filler.list()) for member in members)
        shown = [node["blocks"] for node in sorted(stat["nodes"], key=lambda node: node["blocks"])]
        true = [*sorted(in_dram), keys if trial.row.store == "cluster" else in_dram[0]]
        return [a - b for a, b in zip([*shown, stat["keys"]], true, strict=True)]

    trial.soon(errors, [0] * (len(members) + 1))


@check(store="cluster")
def the_count_of_short_blocks_is_true(trial):
    trial.client().write()
    trial.soon(lambda: trial.short_blocks() - trial.spread()[trial.copies - 1], 0)


@check(**REPLICATED, fill="full")
def a_used_block_whose_replica_was_evicted_is_repaired_or_counted(trial):
    trial.client().write()
    trial.await_copies()
    holder = trial.holder()
    trial.deployment.flood([holder], done=lambda: not holder.store.list())
    reader = trial.client()

    def uncounted():
        """Reads the prompt, and returns how many under-replicated blocks the master has not
        counted.

        Only a use after the eviction triggers counting and repair. One read may not suffice: a node
        reports a block's use once per period, possibly before the other node reports the eviction.
        """
        assert reader.read() == BLOCKS
        return trial.spread()[1] - trial.short_blocks()

    trial.soon(uncounted, 0)


@check(store=("node", "cluster"))
def the_list_of_sessions_covers_every_node(trial):
    listed = trial.deployment.ask("sessions")
    assert not listed["missing"]
    assert len({each["server"] for each in listed["sessions"]}) >= len(trial.deployment.members)


@check()
def a_read_counts_as_a_hit_once(trial):
    client, before = trial.client(), trial.hit_tokens()
    assert client.read() == 0
    client.write()
    assert client.read() == BLOCKS
    trial.soon(trial.hit_tokens, before + client.tokens)


@check(way="mooncake")
def a_get_into_a_buffer_counts_as_a_hit(trial):
    """docs/misses.md promises this only for gets through the Mooncake API."""
    client, before = trial.client(), trial.hit_tokens()
    client.write()
    assert client.get() == BLOCKS
    trial.soon(trial.hit_tokens, before + client.tokens)


@check(**REPLICATED)
def a_killed_node_costs_no_block_and_no_write(trial):
    """This check runs last in each row, because any check after it would need a new deployment."""
    deployment, writer = trial.deployment, trial.client()
    writer.write()
    trial.await_copies()
    victim = trial.holder()
    deployment.kill(victim)
    for client in (writer, trial.client()):
        assert (client.match(), client.get(), client.read()) == (BLOCKS,) * 3
    later = trial.client(prompt=deployment.new_prompt())
    later.write(node=victim.name)
    assert later.read() == BLOCKS
    deployment.restart(victim)
    trial.soon(lambda: sum(count >= 2 for count in deployment.holders().values()), 2 * BLOCKS)


# ---- known product bugs --------------------------------------------------------------------------


class Fault(NamedTuple):
    """A known bug: `checks` must fail in the rows that match `condition`. Delete it once fixed."""

    cause: str
    condition: dict
    checks: tuple[Callable, ...]


FAULTS: tuple[Fault, ...] = ()


def causes(row, function):
    return [f.cause for f in FAULTS if function in f.checks and meets(row, f.condition)]


# ---- running the checks --------------------------------------------------------------------------


def cases():
    for row, (function, condition) in itertools.product(ROWS, CHECKS.items()):
        if meets(row, condition):
            reason = "; ".join(causes(row, function))
            xfail = pytest.mark.xfail(reason=reason, raises=AssertionError, strict=True)
            name = f"{name_of(row)}-{function.__name__}"
            yield pytest.param(row, function, id=name, marks=[xfail] if reason else [])


def skip_without_ucx(row):
    if row.transport == "ucx" and (why := missing_ucx()):
        pytest.skip(why)


class Shared:
    """Caches the current row's deployment, so that the row's checks share its processes."""

    def __init__(self, folders):
        self._folders, self._deployment = folders, None

    def take(self, row):
        if self._deployment is None or self._deployment.row != row:
            self.close()
            self._deployment = Deployment(row, self._folders.mktemp("row"))
            try:
                self._deployment.start()
            except BaseException:
                self.close()
                raise
        return self._deployment

    def close(self):
        deployment, self._deployment = self._deployment, None
        if deployment is not None:
            deployment.close()
            shutil.rmtree(deployment.folder)  # The folder holds the large SSD tier files.


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with closing(Shared(tmp_path_factory)) as rows:
        yield rows


@pytest.fixture
def deployment(shared, row):
    """Yields the row's deployment, then checks for leaked leases and grants and for
    accounting errors.
    """
    skip_without_ucx(row)
    running = shared.take(row)
    if row.fill == "full":
        running.push(1)  # Refill the space that the previous check freed.
    yield running
    print(running.logs())
    # Discard the deployment, because its master counts lost blocks for a few more seconds.
    if running.has_lost_a_node:
        shared.close()
        return
    try:
        until(lambda: is_emptied(running))
        for member in running.members:
            assert_node_idle(member.store)
    except BaseException:
        shared.close()
        raise


def is_emptied(deployment):
    keys = list(deployment.holders())
    for member in deployment.members:
        member.store.remove(keys)
    deployment.settle()
    return not keys


@pytest.mark.slow
@pytest.mark.sample(one_in=8, by="row")
@pytest.mark.parametrize(("row", "function"), list(cases()))
def test_contract(deployment, row, function):
    with Trial(deployment, WAIT_FOR_FAULT_S if causes(row, function) else WAIT_S) as trial:
        function(trial)


@pytest.mark.parametrize(
    "pair",
    [pair for pair in EXCLUDED if pair.error],
    ids=lambda pair: f"{pair.one[1]}-{pair.other[1]}",
)
def test_a_refused_pair_raises_its_error(tmp_path, pair):
    row = row_of("node tcp one none 1 no_ssd lru empty put")._replace(**dict(pair[:2]))
    skip_without_ucx(row)
    with Deployment(row, tmp_path) as running:
        running.start()
        with pytest.raises(getattr(kvstore, pair.error), match="tenant"):
            running.client(1, BLOCKS)


# ---- coverage of the table -----------------------------------------------------------------------


def pairs_in(rows):
    settings = ([each for each in row._asdict().items() if each[1] is not None] for row in rows)
    return {frozenset(pair) for each in settings for pair in itertools.combinations(each, 2)}


def allowed_pairs():
    def settings(feature, value=EVERY):
        assert value in (*FEATURES[feature], EVERY)
        return [(feature, each) for each in FEATURES[feature] if value in (each, EVERY)]

    def pairs(one, other):
        return set(map(frozenset, itertools.product(settings(*one), settings(*other))))

    every = [pairs([one], [other]) for one, other in itertools.combinations(FEATURES, 2)]
    return set().union(*every).difference(*(pairs(each.one, each.other) for each in EXCLUDED))


def test_the_table_has_every_pair_but_the_excluded():
    assert TABLE.split()[: len(FEATURES)] == list(FEATURES)
    assert pairs_in(ROWS) == allowed_pairs()


def test_the_clusters_with_two_replicas_have_every_pair_of_the_other_features():
    others = {pair for pair in allowed_pairs() if not dict(pair).keys() & REPLICATED.keys()}
    assert others - pairs_in(row for row in ROWS if meets(row, REPLICATED)) == set()


def test_every_check_and_every_fault_has_a_row():
    wanted = [(function, {}) for function in CHECKS]
    wanted += [(function, fault.condition) for fault in FAULTS for function in fault.checks]
    for function, condition in wanted:
        assert any(meets(row, condition) and meets(row, CHECKS[function]) for row in ROWS), function
