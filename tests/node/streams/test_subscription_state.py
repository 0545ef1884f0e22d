"""Cursors, wakes and leases of subscriptions."""

from perdure.core.ids import PartitionId
from perdure.core.limits import SUBSCRIPTION_BYTES_MAX, SUBSCRIPTION_RETRY_MS_MAX
from perdure.engine.tables.streams import StreamRewrite
from perdure.node.streams.offsets import format_offset
from perdure.node.streams.requests import GrownStream
from perdure.node.streams.subscription_backlog import (
    Backlog,
    BacklogStatistics,
    SubscriptionBacklogs,
)
from perdure.node.streams.subscription_state import (
    BEGIN,
    PULL_WAKE,
    WEBHOOK,
    Subscription,
    SubscriptionSpec,
    SubscriptionState,
)

LEASE_MS = 1_000


def make(type: str = WEBHOOK, pattern: str = "events/*") -> SubscriptionState:
    spec = SubscriptionSpec(type=type, root="r/", pattern=pattern, lease_ttl_ms=LEASE_MS)
    return SubscriptionState(Subscription(spec=spec, address="", created_at_ms=0), {})


def grown(name: str, position: int, number: int = 1) -> GrownStream:
    return GrownStream(f"r/{name}", StreamRewrite(number, position))


def test_state_is_written_and_read_back_in_parts() -> None:
    state = make()
    state.grow(grown(f"events/{number}", 1) for number in range(200))
    state.add(["manual"])
    stored = {key: value for key, value in state.changes().items() if value is not None}
    again = SubscriptionState.read(stored)
    assert again is not None
    assert again.cursors == state.cursors
    assert again.changes().keys() == {"subscription"}
    again.grow([grown("events/7", 2)])
    assert len(again.changes()) == 2
    again.grow([GrownStream(f"r/events/{number}", None) for number in range(200)])
    assert list(again.cursors) == ["manual"]
    assert None in again.changes().values()
    assert SubscriptionState.read({}) is None


def test_new_streams_wake_and_known_ones_only_when_they_grow() -> None:
    state = make()
    state.skip([grown("events/old", 5)])
    assert not state.has_pending
    state.grow([grown("events/empty", 0)])
    assert not state.has_pending
    state.grow([grown("events/old", 6), grown("events/new", 1)])
    (new, old) = state.begin("w", 10)
    assert (new.path, new.acked_offset, new.link_type) == ("events/new", BEGIN, "glob")
    assert (old.acked_offset, old.tail_offset) == (
        format_offset(StreamRewrite(1, 5)),
        format_offset(StreamRewrite(1, 6)),
    )
    assert state.subscription.generation == 1
    assert state.next_poll() == 10 + LEASE_MS
    assert state.next_poll() == 0


def test_cursors_only_move_forward_and_all_or_none() -> None:
    state = make()
    state.grow([grown("events/a", 5), grown("events/b", 5)])
    ends = {path: each.end for path, each in state.cursors.items()}
    beyond = format_offset(StreamRewrite(1, 6))
    assert state.acknowledge({"events/a": ends["events/a"], "events/b": beyond}) == "events/b"
    assert state.acknowledge({"events/c": BEGIN}) == "events/c"
    assert state.cursors["events/a"].acked == BEGIN
    assert state.acknowledge(ends) is None
    assert state.acknowledge({"events/a": BEGIN}) is None
    assert not state.has_pending


def test_lease_begins_with_the_claim() -> None:
    state = make(PULL_WAKE)
    state.grow([grown("events/a", 1)])
    state.begin("w", 10)
    assert state.next_poll() == 0
    state.begin("other", 20, "ada")
    wake = state.subscription.wake
    assert wake is not None
    assert (wake.id, wake.worker, wake.ends_at_ms) == ("w", "ada", 20 + LEASE_MS)
    assert state.subscription.generation == 1
    assert state.next_poll() == 20 + LEASE_MS
    state.extend(500)
    assert state.next_poll() == 0  # the planned look comes first, and plans the next
    state.on_poll(20 + LEASE_MS)
    assert state.next_poll() == 500 + LEASE_MS


def test_pauses_grow_up_to_a_limit() -> None:
    state = make()
    pauses = []
    for _ in range(12):
        state.fail("no answer", 0, 1.0)
        pauses.append(state.subscription.retry_at_ms)
    assert pauses[:3] == [1_000, 2_000, 4_000]
    assert pauses[-1] == SUBSCRIPTION_RETRY_MS_MAX
    state.succeed()
    assert (state.subscription.failures, state.next_poll()) == (0, 0)


def test_explicit_link_goes_and_pattern_stays() -> None:
    state = make()
    assert state.add(["events/a", "manual"]) == ["events/a", "manual"]
    assert state.add(["manual"]) == []
    state.drop("events/a")
    state.drop("manual")
    state.drop("missing")
    assert [(each.path, each.link_type) for each in state.links()] == [("events/a", "glob")]


def test_room_for_cursors_is_limited() -> None:
    state = make()
    count = SUBSCRIPTION_BYTES_MAX // (64 + len("events/1000"))
    state.grow(grown(f"events/{number}", 1) for number in range(1000, 1000 + count // 2))
    assert not state.is_full
    state.grow(grown(f"events/{number}", 1) for number in range(1000, 1000 + count * 2))
    assert state.is_full
    assert len(state.cursors) == count
    state.grow([GrownStream("r/events/1000", None), grown("events/999999", 1)])
    assert "events/999999" not in state.cursors  # its name is longer
    state.grow([grown("events/0", 1)])
    assert "events/0" in state.cursors


def test_time_without_progress_is_counted_from_the_last_confirmation() -> None:
    state = make()
    state.grow([grown("events/a", 2), grown("events/b", 1), grown("events/empty", 0)])
    for now_ms in (10, 20):
        state.count_streams(now_ms)
        found = state.subscription
        assert (found.stream_count, found.behind_count, found.behind_since_ms) == (3, 2, 10)
    state.acknowledge({"events/a": format_offset(StreamRewrite(1, 1))})
    state.count_streams(30)
    assert (state.subscription.behind_count, state.subscription.behind_since_ms) == (2, 30)
    state.acknowledge({link.path: link.tail_offset for link in state.links()})
    state.count_streams(40)
    assert (state.subscription.behind_count, state.subscription.behind_since_ms) == (0, 0)


def test_worker_that_lets_its_lease_end_is_named() -> None:
    state = make(PULL_WAKE)
    state.grow([grown("events/a", 1)])
    state.begin("w", 0, "ada")
    state.expire()
    assert state.subscription.wake is None
    assert "ada didn't finish" in state.subscription.problem
    state.succeed()
    assert state.subscription.problem == ""


def test_backlogs_count_where_their_partition_is_led() -> None:
    backlogs = SubscriptionBacklogs()
    here, elsewhere = PartitionId(0), PartitionId(1)
    backlogs.put(here, "a", Backlog(2, 100, ""))
    backlogs.put(here, "b", Backlog(1, 50, "it is down"))
    backlogs.put(here, "idle", Backlog(0, 0, ""))
    backlogs.put(elsewhere, "c", Backlog(5, 1, "it is down"))
    assert backlogs.statistics(lambda each: each == here, 150) == BacklogStatistics(
        3, {"b": "it is down"}, 100
    )
    backlogs.remove(here, "b")
    assert backlogs.statistics(lambda _: True, 150) == BacklogStatistics(2, {}, 50)
