"""Creates, appends to and reads the streams of an engine harness."""

from tests.engine.engine_harness import EngineHarness, Partition

from perdure.core.ids import InvocationId, format_invocation_id, partition_of
from perdure.engine.commands.commands import Command
from perdure.engine.commands.stream_commands import (
    CreateStream,
    Extension,
    Opening,
    Publish,
    Published,
    StreamAppend,
    StreamOutcome,
)
from perdure.engine.tables.streams import JSON, Stream, stream_key, stream_partition_key
from perdure.node.streams.item_reader import read_items

TEXT = "text/plain"
MIB = 1 << 20


class Streams:
    """Requests for the streams of a harness."""

    def __init__(self, count: int = 1) -> None:
        self.harness = EngineHarness(count)

    def partition(self, name: str) -> Partition:
        count = self.harness.partition_count
        return self.harness.partitions[partition_of(stream_partition_key(name), count)]

    def propose(self, name: str, command: Command) -> StreamOutcome:
        self.harness.now_ms += 1
        outcome = self.harness.propose(command, self.partition(name))
        self.harness.deliver_messages()
        if isinstance(outcome, Published):
            outcome = outcome.outcomes[0]
        assert isinstance(outcome, StreamOutcome)
        return outcome

    def create(self, name: str, text: bytes = b"", **options: object) -> StreamOutcome:
        options.setdefault("content_type", TEXT)
        return self.propose(name, CreateStream(name, payload=text, count=len(text), **options))

    def append(self, name: str, text: bytes, **options: object) -> StreamOutcome:
        stream = self.find(name)
        number = stream.spec.number if stream is not None else 0
        append = StreamAppend(stream_key(name), number, text, len(text), **options)
        return self.propose(name, Publish((append,)))

    def find(self, name: str) -> Stream | None:
        return self.partition(name).store.streams.get(stream_key(name))

    def get(self, name: str) -> Stream:
        found = self.find(name)
        assert found is not None
        return found

    def text(self, name: str) -> bytes:
        """Returns what a reader gets from the beginning, also of inherited parts."""
        stream, position, parts = self.get(name), 0, []
        for part in stream.spec.inherited:
            store, source = self.partition(part.stream).store, self.get(part.stream)
            text, position = read_items(store, source, position, part.end, MIB)
            parts.append(text)
        own = read_items(self.partition(name).store, stream, position, stream.tail, MIB)[0]
        return b"".join((*parts, own))


def publish(streams: Streams, id: InvocationId, messages: list[int], **options: object) -> object:
    """Appends to the main stream of an invocation, as one of its attempts."""
    name = format_invocation_id(id)
    text = b",".join(b"%d" % each for each in messages)
    options["opens"] = Opening(name, JSON)
    append = StreamAppend(stream_key(name), 0, text, len(messages), **options)
    return streams.propose(name, Publish((append,))).result


def extend(
    streams: Streams, id: InvocationId, writer: str, sequence: int, messages: list[int]
) -> object:
    """Appends further messages of a writer that has appended before."""
    name = format_invocation_id(id)
    text = b",".join(b"%d" % each for each in messages)
    extension = Extension(stream_key(name), writer, sequence, text, len(messages))
    return streams.propose(name, Publish((), (extension,))).result
