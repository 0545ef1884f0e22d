"""Long polls that wait for a stream to change."""

from tests.engine.engine_harness import EngineHarness
from tests.sim.loop import SimLoop, run
from tests.sim.ports import SimClock

from perdure.core.ids import format_invocation_id
from perdure.engine.tables.streams import stream_key
from perdure.node.streams.expiry import StreamLifetimes
from perdure.node.streams.requests import Read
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
