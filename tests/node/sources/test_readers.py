"""The readers of a node, on virtual time, with an engine that applies their proposals at once."""

import asyncio

import pytest
from tests.node.sources.memory_source import MemoryClient
from tests.node.sources.reading import ID, Reading, play
from tests.simulation.harness.services.registered_service import make_catalogue

from perdure.core.limits import (
    MESSAGE_BYTES_MAX,
    SOURCE_HELD_MS_MAX,
    SOURCE_PARKED_MAX,
    SOURCE_RETRY_MS_INITIAL,
)
from perdure.engine.tables.sources import source_partition_key
from perdure.node.registry.catalogue import Catalogue
from perdure.node.registry.model import Registry
from perdure.node.registry.pool_members import HandlerPools, Pool
from perdure.node.sources import edits
from perdure.node.sources.calls import SOURCE_PARKED_BYTES_MAX
from perdure.node.sources.interface import SourceUnavailable
from perdure.node.sources.readers import (
    SOURCE_IDLE_MS,
    SOURCE_PARTITIONS_REFRESH_MS,
    SourceLeaderTask,
)
from perdure.proto.templates import Template


def test_node_without_subscriptions_does_nothing() -> None:
    async def main(reading: Reading) -> None:
        await asyncio.sleep(100)
        assert reading.proposed == []
        assert reading.broker.clients == []

    play(main)


def test_records_become_invocations_in_order() -> None:
    async def main(reading: Reading) -> None:
        reading.subscribe()
        for number in range(600):
            reading.broker.append("orders", 0, b"k%d" % number)
        await asyncio.sleep(1)
        assert reading.calls() == [f"k{number}" for number in range(600)]
        assert reading.part().position == b"1/600"
        assert reading.readers.statistics().records == {ID: 600}
        assert reading.waits_for() == {""}

    play(main)


def test_records_enter_the_pools_of_their_handler() -> None:
    async def main(reading: Reading) -> None:
        pool = Pool(0, "@shop", (Template("@shop"), Template("{key}")), None)
        reading.catalogue = make_catalogue.__wrapped__()  # others share theirs
        reading.catalogue.shared_pools = {"Counter/add": HandlerPools([pool])}
        reading.subscribe()
        reading.broker.append("orders", 0, b"a")
        await asyncio.sleep(1)
        (call,) = (call for each in reading.proposed for call in each.calls)
        assert call.flow is not None
        assert call.flow.pools == ("@shop/a",)

    play(main)


def test_refused_proposals_are_repeated() -> None:
    async def main(reading: Reading) -> None:
        reading.subscribe()
        await asyncio.sleep(1)
        reading.refusals = 3
        reading.broker.append("orders", 1, b"a")
        await asyncio.sleep(5)
        assert reading.refusals == 0
        assert reading.calls() == ["a"]

    play(main)


def test_broker_that_is_away_is_tried_again() -> None:
    async def main(reading: Reading) -> None:
        reading.broker.is_down = True
        reading.subscribe()
        await asyncio.sleep(5)
        assert reading.waits_for() == {"the broker is down"}
        reading.broker.is_down = False
        reading.broker.append("orders", 0, b"a")
        await asyncio.sleep(20)
        assert reading.calls() == ["a"]
        reading.broker.is_down = True
        reading.broker.wake()
        await asyncio.sleep(5)
        assert reading.waits_for() == {"the broker is down"}
        reading.broker.is_down = False
        reading.broker.append("orders", 0, b"b")
        await asyncio.sleep(20)
        assert reading.calls() == ["a", "b"]

    play(main)


def test_topic_that_was_made_again_is_read_from_its_beginning() -> None:
    async def main(reading: Reading) -> None:
        reading.subscribe()
        for key in (b"a", b"b", b"c"):
            reading.broker.append("orders", 0, key)
        await asyncio.sleep(1)
        reading.broker.make_again("orders")
        reading.broker.append("orders", 0, b"d")
        await asyncio.sleep(5)
        assert reading.calls() == ["a", "b", "c", "d"]

    play(main)


def test_reading_waits_for_invocations_that_have_not_ended() -> None:
    async def main(reading: Reading) -> None:
        reading.subscribe(perdure_pending_max="3")
        for number in range(10):
            reading.broker.append("orders", 0, b"%d" % number)
        await asyncio.sleep(10)
        assert len(reading.calls()) == 3
        assert "3 invocations are still in flight" in reading.waits_for()
        reading.end_all()
        await asyncio.sleep(1)
        assert len(reading.calls()) == 6

    play(main)


def test_records_without_a_key_are_parked() -> None:
    async def main(reading: Reading) -> None:
        reading.subscribe()
        for key in (b"a", None, b"\xff", b"b"):
            reading.broker.append("orders", 0, key)
        await asyncio.sleep(1)
        assert reading.calls() == ["a", "b"]
        rows = reading.partition.store.parked.scan(source_partition_key(ID, "0"))
        assert [row.reason for _, row in rows] == [
            "it has no key, but the handler needs one",
            "its key isn't valid UTF-8",
        ]
        assert reading.part().parked_count == 2

    play(main)


def test_record_that_its_source_deletes_is_parked_whole() -> None:
    async def main(reading: Reading) -> None:
        reading.broker.keeps_records = False
        reading.subscribe()
        large = bytes(SOURCE_PARKED_BYTES_MAX + 1)
        for value in (large, bytes(MESSAGE_BYTES_MAX + 1)):
            reading.broker.append("orders", 0, None, value)
        await asyncio.sleep(1)
        ((_, row),) = reading.partition.store.parked.scan(source_partition_key(ID, "0"))
        assert row.value == large
        assert "it has no key" in reading.part().stop_reason  # the other can't be stored

    play(main)


def test_reading_stops_when_too_many_are_parked() -> None:
    async def main(reading: Reading) -> None:
        reading.subscribe()
        for _ in range(2 * SOURCE_PARKED_MAX):
            reading.broker.append("orders", 0, None)
        await asyncio.sleep(10)
        assert SOURCE_PARKED_MAX <= reading.part().parked_count < SOURCE_PARKED_MAX + 300
        assert reading.part().stop_reason in reading.waits_for()
        reading.broker.append("orders", 1, b"a")
        await asyncio.sleep(1)
        assert reading.calls() == ["a"]

    play(main)


def test_reading_can_stop_at_the_first_record_that_is_wrong() -> None:
    async def main(reading: Reading) -> None:
        reading.subscribe(perdure_on_poison="pause")
        for key in (b"a", b"b", None, b"c"):
            reading.broker.append("orders", 0, key)
        await asyncio.sleep(10)
        assert reading.calls() == ["a", "b"]
        assert reading.part().position == b"1/2"
        assert "1/2 can't be turned into an invocation" in reading.part().stop_reason
        reading.change(lambda ruleset: edits.resume_subscription(ruleset, ID))
        await asyncio.sleep(10)
        assert reading.calls() == ["a", "b"]
        reading.change(lambda ruleset: edits.seek(ruleset, ID, "end"))
        await asyncio.sleep(10)
        reading.broker.append("orders", 0, b"d")
        await asyncio.sleep(1)
        assert reading.calls() == ["a", "b", "d"]

    play(main)


def test_pause_resume_and_seek() -> None:
    async def main(reading: Reading) -> None:
        reading.subscribe()
        reading.broker.append("orders", 0, b"a")
        await asyncio.sleep(1)
        reading.change(lambda ruleset: edits.pause_subscription(ruleset, ID))
        reading.broker.append("orders", 0, b"b")
        await asyncio.sleep(10)
        assert reading.calls() == ["a"]
        reading.change(lambda ruleset: edits.resume_subscription(ruleset, ID))
        await asyncio.sleep(1)
        assert reading.calls() == ["a", "b"]
        reading.change(lambda ruleset: edits.seek(ruleset, ID, "beginning"))
        await asyncio.sleep(1)
        assert reading.calls() == ["a", "b", "a", "b"]
        await asyncio.sleep(100)
        assert reading.calls() == ["a", "b", "a", "b"]

    play(main)


def test_reading_waits_for_its_handler() -> None:
    async def main(reading: Reading) -> None:
        known = reading.catalogue
        reading.catalogue = Catalogue(Registry(), known.defaults)
        reading.subscribe()
        reading.broker.append("orders", 0, b"a")
        await asyncio.sleep(10)
        assert reading.waits_for() == {"the handler Counter/add isn't registered"}
        reading.catalogue = known
        reading.readers.on_catalogue_change()
        await asyncio.sleep(1)
        assert reading.calls() == ["a"]

    play(main)


def test_new_parts_are_found() -> None:
    async def main(reading: Reading) -> None:
        reading.subscribe()
        await asyncio.sleep(1)
        topic = reading.broker.topics["orders"]
        topic.part_count = 3
        topic.parts.append([(b"a", b"[]")])
        await asyncio.sleep(40)
        assert reading.calls() == ["a"]

    play(main)


def test_node_without_parts_disconnects() -> None:
    async def main(reading: Reading) -> None:
        reading.subscribe()
        await asyncio.sleep(1)
        (client,) = reading.broker.clients
        reading.term.stop()
        other = SourceLeaderTask(reading.readers, reading.ports)
        other._partition = 1  # no part is at home there
        other.start()
        await asyncio.sleep(SOURCE_PARTITIONS_REFRESH_MS / 1000)
        assert client.is_closed
        assert len(reading.broker.clients) == 1
        reading.term.start()
        reading.broker.append("orders", 0, b"a")
        await asyncio.sleep(1)
        assert len(reading.broker.clients) == 2
        assert reading.calls() == ["a"]
        reading.term.stop()
        await asyncio.sleep(SOURCE_PARTITIONS_REFRESH_MS / 1000)
        assert reading.broker.clients[1].is_closed
        await asyncio.sleep(SOURCE_IDLE_MS / 1000)
        assert len(reading.broker.clients) == 3  # it has looked for new parts
        other.stop()
        reading.term.start()

    play(main)


def test_backoff_starts_over_after_the_source_recovers(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(reading: Reading) -> None:
        attempts, failures = asyncio.Queue[float](), iter([True, True, False, True])

        async def parts(_: MemoryClient) -> tuple[str, ...]:
            attempts.put_nowait(asyncio.get_running_loop().time())
            if next(failures, False):
                raise SourceUnavailable("the broker is down")
            return ("0",)

        monkeypatch.setattr(MemoryClient, "parts", parts)
        reading.subscribe()
        *_, failed_at, retried_at = [await attempts.get() for _ in range(5)]
        assert round((retried_at - failed_at) * 1000) == SOURCE_RETRY_MS_INITIAL

    play(main)


@pytest.mark.parametrize("fault", ["refusals", "losses"])
def test_recording_a_lost_position_is_retried(fault: str) -> None:
    async def main(reading: Reading) -> None:
        reading.subscribe()
        reading.broker.append("orders", 0, b"old")
        await asyncio.sleep(1)
        reading.term.stop()
        reading.broker.topics["orders"].parts[0].clear()
        setattr(reading, fault, 5)
        reading.term = SourceLeaderTask(reading.readers, reading.ports)
        reading.term.start()
        await asyncio.sleep(SOURCE_RETRY_MS_INITIAL / 1000)
        for key in (b"skipped", b"next"):  # The stored position looks valid again.
            reading.broker.append("orders", 0, key)
        await asyncio.sleep(300)
        assert reading.part().stop_reason == "the part is shorter"
        assert reading.calls() == ["old"]

    play(main)


async def hold_one_record(reading: Reading) -> None:
    """Delivers a record from a source that deletes them, while the backup makes no progress."""
    reading.broker.keeps_records = False
    reading.subscribe()
    await asyncio.sleep(1)
    reading.backed_up_lsn = reading.partition.store.applied_lsn
    await deliver(reading, b"a")
    assert (reading.calls(), reading.broker.acknowledged[0]) == (["a"], 0)


async def deliver(reading: Reading, key: bytes) -> None:
    reading.broker.append("orders", 0, key)
    await asyncio.sleep(1)


def test_records_are_acknowledged_as_the_backup_reaches_them() -> None:
    async def main(reading: Reading) -> None:
        await hold_one_record(reading)
        first_lsn = reading.partition.store.applied_lsn
        await deliver(reading, b"b")
        reading.backed_up_lsn = first_lsn
        await asyncio.sleep(1)
        assert (reading.calls(), reading.broker.acknowledged[0]) == (["a", "b"], 1)
        assert sum(part.held_count for part in reading.readers.statistics().parts) == 1

    play(main)


def test_records_wait_for_the_backup_only_within_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("perdure.node.sources.acknowledgements.SOURCE_HELD_RECORDS_MAX", 2)

    async def main(reading: Reading) -> None:
        await hold_one_record(reading)
        await deliver(reading, b"b")
        assert reading.broker.acknowledged[0] == 0
        await deliver(reading, b"c")
        assert reading.broker.acknowledged[0] == 1
        await asyncio.sleep(SOURCE_HELD_MS_MAX / 1000)
        assert reading.broker.acknowledged[0] == 3

    play(main)


def test_records_that_the_source_retains_do_not_wait_for_the_backup() -> None:
    async def main(reading: Reading) -> None:
        reading.backed_up_lsn = 0
        reading.subscribe()
        await deliver(reading, b"a")
        assert reading.broker.acknowledged == {0: 1}

    play(main)


def test_records_still_wait_for_the_backup_after_a_restart() -> None:
    async def main(reading: Reading) -> None:
        await hold_one_record(reading)
        reading.term.stop()
        await asyncio.sleep(60)
        reading.term.start()
        await asyncio.sleep(1)
        assert reading.broker.acknowledged[0] == 0
        reading.backed_up_lsn = reading.partition.store.applied_lsn
        await asyncio.sleep(1)
        assert (reading.calls(), reading.broker.acknowledged[0]) == (["a"], 1)

    play(main)


def test_consumer_that_stops_at_an_invalid_record_acknowledges_the_earlier_ones() -> None:
    async def main(reading: Reading) -> None:
        reading.broker.keeps_records, reading.backed_up_lsn = False, 0
        reading.subscribe(perdure_on_poison="stop")
        await deliver(reading, b"a")
        reading.broker.append("orders", 0, None)
        await asyncio.sleep(1)
        assert not reading.broker.acknowledged
        reading.backed_up_lsn = reading.partition.store.applied_lsn
        await asyncio.sleep(1)
        assert reading.part().stop_reason
        assert reading.broker.acknowledged[0] == 1

    play(main)


def test_removed_subscription_leaves_no_delivered_record_for_its_successor() -> None:
    async def main(reading: Reading) -> None:
        await hold_one_record(reading)
        reading.change(lambda ruleset: edits.remove_subscription(ruleset, ID))
        await asyncio.sleep(1)
        assert reading.broker.acknowledged[0] == 1

    play(main)
