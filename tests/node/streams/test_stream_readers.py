"""Reading, listing and expiring the streams of a partition."""

import asyncio

from msgspec.structs import replace
from tests.engine.engine_harness import EngineHarness
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.ports import SimClock

from perdure.core.ids import format_invocation_id
from perdure.engine.commands.stream_commands import CreateStream, DeleteStream
from perdure.engine.tables.streams import StreamState, stream_key
from perdure.node.streams.expiry import StreamLifetimes
from perdure.node.streams.requests import List, Read
from perdure.node.streams.stream_readers import StreamReaders


def test_reader_can_be_cancelled_after_a_change_without_content() -> None:
    async def main(loop: SimLoop) -> None:
        harness, responses = EngineHarness(), []
        name, store = format_invocation_id(harness.invoke()), harness.partitions[0].store
        readers = StreamReaders(store, StreamLifetimes(store, SimClock(loop), lambda _: None))
        cancel = readers.read(Read(name, None, 100, wait_ms=1000), responses.append)
        readers.proceed(stream_key(name))
        assert readers.are_waiting
        cancel()
        assert not readers.are_waiting
        assert not responses

    run(1, main)


def test_hidden_streams_do_not_shorten_a_page():
    async def main(loop):
        harness = EngineHarness()
        store = harness.partitions[0].store
        for name in "abcde":
            harness.propose(CreateStream(name, "text/plain"), harness.partitions[0])
        for key in map(stream_key, "ab"):
            store.streams.put(key, replace(store.streams.get(key), state=StreamState.DELETED))
        readers = StreamReaders(store, StreamLifetimes(store, SimClock(loop), lambda _: None))
        assert [each.name for each in readers.list(List("", "", 2))] == ["c", "d"]
        assert [each.name for each in readers.list(List("", "d", 2))] == ["e"]

    run(1, main)


def test_recreated_stream_expires_at_its_own_deadline():
    async def main(loop):
        harness, clock, deleted = EngineHarness(), SimClock(loop), []
        store, key = harness.partitions[0].store, stream_key("chat")
        lifetimes = StreamLifetimes(store, clock, deleted.append)
        for lifetime_ms in (60_000, 1_000):
            harness.propose(DeleteStream("chat"), harness.partitions[0])
            create = CreateStream("chat", "text/plain", expires_at_ms=clock.now_ms() + lifetime_ms)
            harness.propose(create, harness.partitions[0])
            lifetimes.watch(key, store.streams.get(key))
        await asyncio.sleep(2)
        assert [each.name for each in deleted] == ["chat"]

    run(1, main)
