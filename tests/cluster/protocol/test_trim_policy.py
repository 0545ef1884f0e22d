"""Tests the trim floor of each durability mode, and rules that hold for any input."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from perdure.cluster.protocol.failure_detector import ReplicaReport, Role
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import (
    ClusterMeta,
    NodeMeta,
    WorkerState,
    ZoneQuorum,
    mark_lost,
)
from perdure.cluster.protocol.segment_chain import Replicas
from perdure.cluster.protocol.trim_policy import (
    DEAD_REPLICA_LAG_MS_MAX,
    Durability,
    DurabilityMode,
    ReplicaDurability,
    TrimCore,
    TrimFacts,
    TrimPolicy,
    adapt_policy,
    failure_domains,
    gather_durability,
    required_domains,
    trim_floor,
)
from perdure.core.invariant import InvariantViolation
from perdure.core.limits import DEAD_REPLICA_LAG_BYTES_MAX, TRIM_DELAY_MS, TRIM_NEW_REPLICA_MS

NONE, REPLICAS, SNAPSHOT = DurabilityMode.NONE, DurabilityMode.REPLICAS, DurabilityMode.SNAPSHOT
BALANCED, BOTH = DurabilityMode.BALANCED, DurabilityMode.BOTH

ALIVE = (ReplicaDurability(node=1, durable_lsn=90), ReplicaDurability(node=2, durable_lsn=70))
DEAD = ReplicaDurability(node=3, durable_lsn=20, dead_ms=1_000, lag_bytes=1_000)
LONG_DEAD = replace(DEAD, dead_ms=DEAD_REPLICA_LAG_MS_MAX + 1)
FAR_BEHIND = replace(DEAD, lag_bytes=DEAD_REPLICA_LAG_BYTES_MAX + 1)


@pytest.mark.parametrize(
    ("mode", "archived", "replicas", "floor"),
    [
        (NONE, 80, ALIVE, 0),
        (REPLICAS, None, ALIVE, 70),
        (REPLICAS, 10, ALIVE, 70),
        (REPLICAS, 80, (*ALIVE, LONG_DEAD), 20),
        (REPLICAS, 80, (), 0),
        (SNAPSHOT, 80, ALIVE, 80),
        (SNAPSHOT, 80, (*ALIVE, DEAD), 80),
        (SNAPSHOT, None, ALIVE, 0),
        (BOTH, 80, ALIVE, 70),
        (BOTH, 60, ALIVE, 60),
        (BOTH, None, ALIVE, 0),
        (BOTH, 80, (*ALIVE, LONG_DEAD), 20),
        (BOTH, 80, (), 0),
        (BALANCED, 80, ALIVE, 70),
        (BALANCED, 60, ALIVE, 60),
        (BALANCED, None, ALIVE, 0),
        (BALANCED, 80, (*ALIVE, DEAD), 20),
        (BALANCED, 80, (*ALIVE, LONG_DEAD), 70),
        (BALANCED, 80, (*ALIVE, FAR_BEHIND), 70),
        (BALANCED, 80, (LONG_DEAD,), 80),
        (BALANCED, None, (LONG_DEAD,), 0),
        (SNAPSHOT, 200, ALIVE, 100),
    ],
)
def test_trim_floor_for_each_mode(
    mode: DurabilityMode,
    archived: int | None,
    replicas: tuple[ReplicaDurability, ...],
    floor: int,
) -> None:
    known = Durability(committed_lsn=100, archived_lsn=archived, replicas=replicas)
    assert trim_floor(TrimPolicy(mode=mode), known) == floor


@pytest.mark.parametrize(
    ("replicas", "floor"),
    [
        (ALIVE, 70),
        ((*ALIVE, DEAD), 20),
        ((*ALIVE, LONG_DEAD), 70),
        ((*ALIVE, FAR_BEHIND), 70),
        ((ALIVE[0], LONG_DEAD), 20),  # two replicas must have it, dead or alive
        ((ALIVE[0],), 0),
        ((), 0),
    ],
)
def test_replicas_mode_ignores_long_dead_replicas_with_enough_copies(
    replicas: tuple[ReplicaDurability, ...], floor: int
) -> None:
    known = Durability(committed_lsn=100, archived_lsn=None, replicas=replicas)
    assert trim_floor(TrimPolicy(mode=REPLICAS, copies_min=2), known) == floor


LONG = tuple(replace(item, lag_bytes=DEAD_REPLICA_LAG_BYTES_MAX + 1) for item in ALIVE)


@pytest.mark.parametrize(
    ("archived", "replicas", "floor"),
    [
        (None, ALIVE, 0),
        (None, [replace(each, lag_bytes=DEAD_REPLICA_LAG_BYTES_MAX) for each in ALIVE], 0),
        (None, LONG, 70),
        (10, LONG, 70),
        (80, LONG, 70),
        (10, (*LONG, FAR_BEHIND), 70),
        (10, (LONG[0], FAR_BEHIND), 20),  # two replicas must have it
        (10, (LONG[0],), 10),
    ],
)
def test_balanced_mode_trims_long_log_without_snapshots(
    archived: int | None, replicas: tuple[ReplicaDurability, ...], floor: int
) -> None:
    """As if the object store failed for weeks, and then the disk had no room for new snapshots."""
    known = Durability(committed_lsn=100, archived_lsn=archived, replicas=replicas)
    assert trim_floor(TrimPolicy(mode=BALANCED, copies_min=2), known) == floor


def _at(floor: int) -> Durability:
    return Durability(committed_lsn=1_000, archived_lsn=floor, replicas=())


def test_floor_must_stand_for_trim_delay() -> None:
    core = TrimCore(TrimPolicy(mode=SNAPSHOT), trimmed_lsn=0)
    assert core.step(0, _at(10)) is None
    assert core.step(TRIM_DELAY_MS // 2, _at(20)) is None
    assert core.step(TRIM_DELAY_MS - 1, _at(20)) is None
    assert core.step(TRIM_DELAY_MS, _at(30)) == 10
    assert core.step(TRIM_DELAY_MS, _at(30)) is None
    assert core.step(TRIM_DELAY_MS * 3 // 2, _at(30)) == 20
    assert core.step(TRIM_DELAY_MS * 9, _at(30)) == 30
    assert core.step(TRIM_DELAY_MS * 20, _at(30)) is None
    assert core.floor_age_ms == TRIM_DELAY_MS * 19


def test_falling_floor_cancels_pending_trim() -> None:
    core = TrimCore(TrimPolicy(mode=SNAPSHOT), trimmed_lsn=5)
    core.step(0, _at(30))
    assert core.step(TRIM_DELAY_MS - 1, _at(20)) is None
    assert core.step(TRIM_DELAY_MS, _at(30)) == 20
    assert core.step(2 * TRIM_DELAY_MS, _at(10)) is None
    assert core.step(3 * TRIM_DELAY_MS, _at(0)) is None
    assert core.trimmed_lsn == 20


def test_unsound_object_store_stops_trimming() -> None:
    core = TrimCore(TrimPolicy(mode=BALANCED), trimmed_lsn=0)
    good = Durability(committed_lsn=100, archived_lsn=50, replicas=ALIVE)
    bad = replace(good, archived_lsn=None)
    core.step(0, good)
    assert core.step(TRIM_DELAY_MS, bad) is None
    assert core.step(9 * TRIM_DELAY_MS, bad) is None
    assert core.step(9 * TRIM_DELAY_MS + 1, good) is None
    assert core.step(10 * TRIM_DELAY_MS + 1, good) == 50


@pytest.mark.parametrize(("replicas", "trimmed"), [(ALIVE, None), (LONG, 50)])
def test_new_leader_trims_an_oversized_log_after_the_minimum_delay(replicas, trimmed) -> None:
    core = TrimCore(TrimPolicy(mode=BALANCED), trimmed_lsn=0)
    known = Durability(committed_lsn=100, archived_lsn=50, replicas=replicas)
    assert core.step(0, known) is None
    assert core.step(TRIM_NEW_REPLICA_MS - 1, known) is None
    assert core.step(TRIM_NEW_REPLICA_MS, known) == trimmed


def test_zero_delay_trims_at_once() -> None:
    core = TrimCore(TrimPolicy(mode=REPLICAS, delay_ms=0), trimmed_lsn=0)
    known = Durability(committed_lsn=100, archived_lsn=None, replicas=ALIVE)
    assert core.step(0, known) == 70


def test_trim_clock_must_not_go_back() -> None:
    core = TrimCore(TrimPolicy(mode=NONE), trimmed_lsn=0)
    core.step(5, _at(1))
    with pytest.raises(InvariantViolation):
        core.step(4, _at(1))


def test_floor_beyond_the_committed_records_is_never_trimmed(monkeypatch) -> None:
    monkeypatch.setattr("perdure.cluster.protocol.trim_policy.trim_floor", lambda *_: 1_001)
    with pytest.raises(InvariantViolation, match="I-24"):
        TrimCore(TrimPolicy(mode=SNAPSHOT, delay_ms=0), trimmed_lsn=0).step(0, _at(1_001))


REPLICA = st.builds(
    ReplicaDurability,
    node=st.integers(1, 5),
    durable_lsn=st.integers(0, 120),
    dead_ms=st.none() | st.sampled_from([0, 1_000, DEAD_REPLICA_LAG_MS_MAX + 1]),
    lag_bytes=st.sampled_from([0, DEAD_REPLICA_LAG_BYTES_MAX + 1]),
)
KNOWN = st.builds(
    Durability,
    committed_lsn=st.integers(100, 130),
    archived_lsn=st.none() | st.integers(0, 120),
    replicas=st.lists(REPLICA, max_size=4),
)


@pytest.mark.smoke
@given(mode=st.sampled_from(DurabilityMode), known=KNOWN)
def test_trimmed_records_are_available_elsewhere(mode: DurabilityMode, known: Durability) -> None:
    floor = trim_floor(TrimPolicy(mode=mode), known)
    assert 0 <= floor <= known.committed_lsn
    if floor == 0:
        return
    live = [item for item in known.replicas if item.dead_ms is None]
    archived = known.archived_lsn or 0
    if mode in (SNAPSHOT, BALANCED, BOTH):
        assert floor <= archived
    if mode in (REPLICAS, BOTH):
        assert all(floor <= item.durable_lsn for item in known.replicas)
    if mode is BALANCED:
        assert all(floor <= item.durable_lsn for item in live)
    assert mode is not NONE


@pytest.mark.smoke
@given(known=KNOWN, copies=st.integers(1, 4))
def test_records_trimmed_without_snapshots_are_in_enough_tables(
    known: Durability, copies: int
) -> None:
    for mode in (REPLICAS, BALANCED):
        floor = trim_floor(TrimPolicy(mode=mode, copies_min=copies), known)
        if floor > (0 if mode is REPLICAS else known.archived_lsn or 0):
            assert sum(item.durable_lsn >= floor for item in known.replicas) >= copies
        if floor:
            assert all(floor <= item.durable_lsn for item in known.replicas if item.dead_ms is None)


@pytest.mark.smoke
@given(mode=st.sampled_from(DurabilityMode), known=KNOWN)
def test_safer_modes_trim_less(mode: DurabilityMode, known: Durability) -> None:
    floors = {each: trim_floor(TrimPolicy(mode=each), known) for each in DurabilityMode}
    assert floors[NONE] <= floors[BOTH] <= floors[BALANCED] <= floors[SNAPSHOT]
    assert floors[BOTH] <= floors[REPLICAS]


@pytest.mark.smoke
@given(
    mode=st.sampled_from(DurabilityMode),
    steps=st.lists(st.tuples(st.integers(0, 40), KNOWN), max_size=30),
)
@pytest.mark.slow
def test_trim_point_only_grows_after_delay(
    mode: DurabilityMode, steps: list[tuple[int, Durability]]
) -> None:
    policy = TrimPolicy(mode=mode, delay_ms=50)
    core = TrimCore(policy, trimmed_lsn=3)
    now, trimmed = 0, 3
    history: list[tuple[int, int]] = []
    for passed, known in steps:
        now += passed
        floor = trim_floor(policy, known)
        history.append((now, floor))
        point = core.step(now, known)
        # A simple model: the lowest floor since the last one that is older than the delay.
        old = [index for index, (seen, _) in enumerate(history) if now - seen >= 50]
        stood = min(floor for _, floor in history[old[-1] :]) if old else 0
        assert point == (stood if stood > trimmed else None)
        if point is not None:
            assert point > trimmed
            trimmed = point
        assert core.trimmed_lsn == trimmed


# --- Zones and hosts ----------------------------------------------------------------------------


@pytest.mark.smoke
@given(
    st.sampled_from(DurabilityMode),
    st.none() | st.integers(0, 100),
    st.lists(
        st.tuples(st.sampled_from([*"abc", None]), st.integers(0, 100), st.booleans()), max_size=5
    ),
)
def test_trimmed_records_survive_the_loss_of_any_zone(
    mode: DurabilityMode, archived: int | None, held: list[tuple[str | None, int, bool]]
) -> None:
    replicas = [
        replace(FAR_BEHIND, durable_lsn=lsn, domain=zone, dead_ms=1 if is_dead else None)
        for zone, lsn, is_dead in held
    ]
    found = Durability(committed_lsn=100, archived_lsn=archived, replicas=replicas, domains_min=2)
    floor = trim_floor(TrimPolicy(mode=mode, copies_min=2), found)
    for lost in "abc":
        left = (each.durable_lsn for each in replicas if each.domain not in (lost, None))
        assert floor <= max(archived or 0, *left, 0)


@pytest.mark.parametrize(
    ("zones", "mode", "archived", "floor"),
    [
        ("aab", REPLICAS, None, 20),
        ("abb", REPLICAS, None, 70),
        ("aaa", REPLICAS, None, 0),
        ("aab", BALANCED, None, 20),
        ("aaa", BALANCED, 60, 60),
    ],
)
def test_log_waits_for_the_only_replica_in_another_zone(
    zones: str, mode: DurabilityMode, archived: int | None, floor: int
) -> None:
    replicas = [replace(r, domain=z) for r, z in zip((*ALIVE, FAR_BEHIND), zones, strict=True)]
    found = Durability(committed_lsn=100, archived_lsn=archived, replicas=replicas, domains_min=2)
    assert trim_floor(TrimPolicy(mode=mode, copies_min=2), found) == floor


def test_zone_stops_counting_once_it_is_drained_or_marked_lost() -> None:
    one, two, three = map(NodeId, (1, 2, 3))
    nodes = {
        one: NodeMeta("n1", 1, 1, "01", zone="a", host="big"),
        two: NodeMeta("n2", 1, 1, "02", zone="a"),
        three: NodeMeta("n3", 1, 1, "03", zone="b"),
    }
    assert failure_domains(nodes) == {one: "a", two: "a", three: "b"}
    for gone in (mark_lost(nodes[three]), replace(nodes[three], worker=WorkerState.DRAINING)):
        assert failure_domains({**nodes, three: gone}) == {one: "big", two: "n2"}


@pytest.mark.parametrize(
    ("away", "others", "has_zone_quorum", "floor"),
    [
        ({"dead_ms": 1}, "", False, 20),
        ({"dead_ms": DEAD_REPLICA_LAG_MS_MAX + 1}, "", False, 90),
        ({"dead_ms": 1, "lag_bytes": DEAD_REPLICA_LAG_BYTES_MAX + 1}, "", False, 90),
        ({"dead_ms": DEAD_REPLICA_LAG_MS_MAX + 1}, "", True, 20),
        ({"dead_ms": DEAD_REPLICA_LAG_MS_MAX + 1}, "c", False, 20),
    ],
)
def test_zone_that_is_down_does_not_fill_the_disks_of_the_last_one(
    away: dict[str, int], others: str, has_zone_quorum: bool, floor: int
) -> None:
    policy = TrimPolicy(mode=REPLICAS, copies_min=2)
    replicas = [ReplicaDurability(node=node, durable_lsn=90, domain="a") for node in (1, 2)]
    replicas.append(ReplicaDurability(node=3, durable_lsn=20, domain="b", **away))
    nodes = replicas + [ReplicaDurability(node=4, durable_lsn=0, domain=zone) for zone in others]
    domains = required_domains(policy, nodes, has_zone_quorum=has_zone_quorum)
    found = Durability(committed_lsn=100, archived_lsn=None, replicas=replicas, domains_min=domains)
    assert trim_floor(policy, found) == floor


@pytest.mark.parametrize(("copies_min", "domains"), [(None, 1), (1, 1), (2, 2), (3, 2)])
def test_replicated_log_requires_two_domains(copies_min: int | None, domains: int) -> None:
    policy = TrimPolicy(mode=REPLICAS, copies_min=copies_min)
    nodes = [replace(ALIVE[0], domain=zone) for zone in "abc"]
    assert required_domains(policy, nodes, has_zone_quorum=False) == domains


def _nodes(zones):
    return {n: NodeMeta(f"n{n}", 1, 1, f"0{n}", zone=zone) for n, zone in enumerate(zones, 1)}


def _reports(*durable_lsns):
    """Returns reports from replicas that have applied every record, but flushed only some."""
    return {
        node: ReplicaReport(0, Role.FOLLOWER, 1, applied_lsn=100, durable_lsn=lsn)
        for node, lsn in enumerate(durable_lsns, 1)
    }


CLUSTER = ClusterMeta(1, "test", "00", 1, replication=2, partition_replicas=3)
FACTS = TrimFacts(
    cluster=CLUSTER,
    nodes=_nodes("aaa"),
    replicas=Replicas((1, 2, 3)),
    reports=_reports(90, 70, 20),
    dead_ms={},
    committed_lsn=100,
    archived_lsn=None,
    log_bytes=0,
    is_disk_full=False,
    is_urgent=False,
)
TOO_LONG_MS = DEAD_REPLICA_LAG_MS_MAX + 1
ZONE_DOWN = {"nodes": _nodes("aab"), "dead_ms": {3: TOO_LONG_MS}}
DRAINING = NodeMeta("n3", 1, 1, "03", worker=WorkerState.DRAINING)
FLOORS = {
    "only flushed records count": ({}, 20),
    "only committed records count": ({"committed_lsn": 15}, 15),
    "replica without a report": ({"reports": _reports(90, 70)}, 0),
    "under-replicated": ({"replicas": Replicas((1, 2))}, 0),
    "under-replicated until a replica has joined": ({"replicas": Replicas((1, 2), (1, 2, 3))}, 0),
    "joining replica": ({"nodes": _nodes("aaaa"), "replicas": Replicas((1, 2, 3), (1, 2, 4))}, 0),
    "spare node": ({"nodes": _nodes("aaaa")}, 20),
    "single node": ({"nodes": _nodes("a"), "replicas": Replicas((1,))}, 90),
    "drained node": ({"nodes": {**_nodes("aa"), 3: DRAINING}, "replicas": Replicas((1, 2))}, 70),
    "brief outage": ({"dead_ms": {3: DEAD_REPLICA_LAG_MS_MAX}}, 20),
    "long outage": ({"dead_ms": {3: TOO_LONG_MS}}, 70),
    "long outage of two replicas": ({"dead_ms": {2: TOO_LONG_MS, 3: TOO_LONG_MS}}, 70),
    "log at its limit": ({"dead_ms": {3: 1}, "log_bytes": DEAD_REPLICA_LAG_BYTES_MAX}, 20),
    "log over its limit": ({"dead_ms": {3: 1}, "log_bytes": DEAD_REPLICA_LAG_BYTES_MAX + 1}, 70),
    "full disk with a dead replica": ({"dead_ms": {3: 1}, "is_disk_full": True}, 70),
    "full disk with a slow replica": ({"is_disk_full": True}, 20),
    "zone down": (ZONE_DOWN, 70),
    "zone down with a zone quorum": (
        {**ZONE_DOWN, "cluster": replace(CLUSTER, zone_quorum=ZoneQuorum.ON)},
        20,
    ),
    "no replica in the second zone": ({"nodes": _nodes("aaab")}, 0),
    "a node without a zone is no second zone": ({"nodes": _nodes(["a", "a", "", "b"])}, 0),
    "snapshot instead of a second zone": ({"nodes": _nodes("aaab"), "archived_lsn": 10}, 10),
}


@pytest.mark.parametrize(("changes", "floor"), FLOORS.values(), ids=FLOORS)
def test_floor_follows_from_the_state_of_the_cluster(changes, floor) -> None:
    facts = replace(FACTS, **changes)
    policy = adapt_policy(TrimPolicy(mode=REPLICAS), facts)
    assert trim_floor(policy, gather_durability(policy, facts)) == floor


@pytest.mark.parametrize(
    ("configured_ms", "is_urgent", "delay_ms"),
    [
        (TRIM_DELAY_MS, False, TRIM_DELAY_MS),
        (TRIM_DELAY_MS, True, TRIM_NEW_REPLICA_MS),
        (1, True, 1),
    ],
)
def test_erasure_shortens_the_delay(configured_ms, is_urgent, delay_ms) -> None:
    configured = TrimPolicy(mode=BALANCED, delay_ms=configured_ms)
    assert adapt_policy(configured, replace(FACTS, is_urgent=is_urgent)).delay_ms == delay_ms
