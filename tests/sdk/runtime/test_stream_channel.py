"""When messages for streams leave the SDK."""

import asyncio

from perdure.core.batcher import Batcher
from perdure.proto.frames import HEADER_BYTES, REQUESTED_ACK, MessageType, encode_frame
from perdure.proto.stream_frames import Writer, decode_publication
from perdure.sdk.api.streams import StreamWriter
from perdure.sdk.protocol.journal import Journal
from perdure.sdk.runtime.step_table import StepTable
from perdure.sdk.runtime.stream_channel import StreamChannel


class Publishing:
    """A step that publishes, and never closes its writer."""

    completion, name, place = 1, "say", ""

    def start(self, _: object) -> None:
        """The test does its work."""


def test_messages_leave_before_the_result_of_their_step() -> None:
    async def scenario() -> None:
        frames: list[bytes] = []
        journal = Journal(7)
        steps = StepTable(journal)
        steps.streams.offer_channel(journal, frames.append, Batcher(60_000))
        steps.add(Publishing())
        steps.begin(None)
        writer = StreamWriter(Writer("w"), lambda: "", steps.streams.open_channel)
        for number in range(5):
            await writer.send(number)
            await asyncio.sleep(0)
        assert len(frames) == 2  # the first two found nothing to wait for
        assert steps.end(1, b"")
        sent = [decode_publication(frame[HEADER_BYTES:]).messages for frame in frames]
        assert sent == [b"0", b"1", b"2,3,4"]

    asyncio.run(scenario())


def test_flush_requests_its_confirmation_again_from_the_next_attempt():
    async def scenario():
        frames = asyncio.Queue()
        channels = [StreamChannel(frames.put_nowait, Batcher(0)) for _ in range(2)]
        writer = StreamWriter(Writer("w"), lambda: "", lambda: channels[0])
        await writer.send(1)
        flushing = asyncio.create_task(writer.flush())
        await frames.get()
        while not frames.empty():
            frames.get_nowait()
        channels.pop(0).end()
        resent = await frames.get()
        assert resent == encode_frame(MessageType.PUBLICATION, resent[HEADER_BYTES:], REQUESTED_ACK)
        writer.on_stored(decode_publication(resent[HEADER_BYTES:]).sequence)
        await flushing

    asyncio.run(scenario())
