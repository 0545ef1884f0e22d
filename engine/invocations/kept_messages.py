"""Decides which stream messages a rerun retains.

Each message is retained or discarded together with its publisher, which is a step or a call. The
message's chunk name normally identifies the publisher. There are two exceptions:

- In release 0.6.0, calls published unnamed chunks. These are matched to the calls by content.
- For that release's other unnamed chunks, and for steps in other SDKs, the decision depends on the
  position in the stream. In doubtful cases, the message is retained.
"""

from collections import deque
from collections.abc import Iterable, Iterator

import msgspec

from perdure.core.ids import format_invocation_id
from perdure.engine.invocations.children import callees
from perdure.engine.invocations.transition_types import RerunHandover
from perdure.engine.streams.chunks import scan_items
from perdure.engine.tables.journal import Entry
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.streams import (
    CALL_CHUNK,
    STREAMS_SERVICE,
    Stream,
    StreamItem,
    producer_suffix,
    step_of_chunk,
    stream_group,
)
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType as T


class _AppendInput(msgspec.Struct):
    messages: list[msgspec.Raw]


class _Call(msgspec.Struct, frozen=True):
    """A call from the old run to the ``perdure.Streams`` service.

    ``is_kept`` is true if the rerun retains the call. ``completion_id`` is None for a one-way call.
    """

    input: bytes
    completion_id: int | None
    is_kept: bool


class KeptCommands:
    """Tracks which steps and publishing calls a rerun retains.

    Attributes:
        steps: The completion ids of the retained steps. Steps without a result run again, so they
            count as discarded.
        calls: All of the old run's calls to the ``perdure.Streams`` service, in journal order. The
            keys are the callees' invocation ids.
    """

    def __init__(self, rerun: RerunHandover) -> None:
        self._journal = journal = rerun.journal
        run = rerun.row.spec.run
        self.run_number = run.number if run is not None else 0
        self.started_at_ms = journal[0].appended_at_ms
        self.steps = _steps(rerun.entries) - _steps(rerun.pending)
        self.discards_steps = self.steps != _steps(journal)
        self.calls = dict(_calls(journal, rerun.command.cut))

    def discarded_in_flight(self) -> list[str]:
        """Returns the ids of the discarded calls that may still publish messages."""
        discarded = {id: call for id, call in self.calls.items() if not call.is_kept}
        completed = {
            pb.NotificationMessage.FromString(entry.payload).completion_id
            for entry in (self._journal if discarded else ())
            if entry.type == T.CALL_COMPLETION
        }
        return [id for id, call in discarded.items() if call.completion_id not in completed]


class KeptMessages:
    """Decides which of a stream's items a rerun retains, in a single forward pass.

    Attributes:
        stream: The stream being examined. Legacy streams lack ``spec.first_run`` and
            ``spec.settled``, so for them this is a copy with estimates in those fields.
    """

    def __init__(self, store: PartitionStore, commands: KeptCommands, stream: Stream) -> None:
        self._store = store
        self._commands = commands
        self.stream = stream
        self._has_discarded = False
        self._call_chunks = self._match_unmarked_calls()
        if stream.spec.first_run is None:
            first_run, settled = commands.run_number, self._estimate_settled()
            spec = msgspec.structs.replace(stream.spec, first_run=first_run, settled=settled)
            self.stream = msgspec.structs.replace(stream, spec=spec)

    def is_discarded(self, position: int, item: StreamItem) -> bool:
        """Returns whether the rerun discards ``item``.

        Call this for each item published since the last ``continue_as_new``. Pass the items in
        stream order, because each decision can affect later ones.
        """
        commands, chunk = self._commands, self._call_chunks.get(position, item.chunk)
        if (step := step_of_chunk(chunk)) is not None:
            run, completion_id = step
            is_kept = run < (self.stream.spec.first_run or 0) or completion_id in commands.steps
        elif chunk.startswith(CALL_CHUNK):
            call = commands.calls.get(chunk.removeprefix(CALL_CHUNK))
            # An unknown call was in flight when its run continued as new.
            is_kept = call is None or call.is_kept
        else:
            is_kept = bool(commands.steps) and not (commands.discards_steps and self._has_discarded)
        self._has_discarded |= not is_kept
        return not is_kept

    def kept_items(self) -> Iterator[StreamItem]:
        """Yields the retained items, ready to be copied to the rerun's stream."""
        for position, item in scan_items(self._store, self.stream, 0):
            if position < self.stream.spec.settled or not self.is_discarded(position, item):
                chunk = self._call_chunks.get(position)
                yield item if chunk is None else msgspec.structs.replace(item, chunk=chunk)

    def _match_unmarked_calls(self) -> dict[int, str]:
        """Matches legacy stream items to the calls that published them.

        Matches by content, because calls didn't name their chunks before apply version 7. Returns
        ``{position: chunk_name}``.
        """
        stream, group = self.stream, stream_group(self.stream.spec.number)
        chunks: dict[bytes, list[str]] = {}
        for id, call in self._commands.calls.items():
            producer = self._store.stream_writers.get(group, producer_suffix(0, id))
            if producer is not None and not producer.edition:
                chunks.setdefault(_payload_of(call), []).append(CALL_CHUNK + id)
        # Earlier runs may have published the same content, so the last occurrences count.
        positions = {payload: deque[int](maxlen=len(each)) for payload, each in chunks.items()}
        for position, item in scan_items(self._store, stream, 0) if chunks else ():
            if not item.chunk and item.payload in positions:
                positions[item.payload].append(position)
        return {
            position: chunk
            for payload, matches in positions.items()
            for position, chunk in zip(matches, chunks[payload], strict=False)
        }

    def _estimate_settled(self) -> int:
        """Estimates where the current run's output starts in a stream.

        Assumes that everything before the run's first identifiable item came from earlier runs.
        Before apply version 7, ``continue_as_new`` didn't record the exact position.
        """
        commands, stream = self._commands, self.stream
        if not commands.run_number or stream.spec.created_at_ms > commands.started_at_ms:
            return 0
        for position, item in scan_items(self._store, stream, 0):
            chunk = self._call_chunks.get(position, item.chunk)
            step = step_of_chunk(chunk)
            is_own_step = step is not None and step[0] == commands.run_number
            if is_own_step or chunk.removeprefix(CALL_CHUNK) in commands.calls:
                return position
        return stream.tail


def is_plain_piece(chunk: str) -> bool:
    """Returns whether a chunk has a name that stays the same in every run.

    Names that identify a step or a call don't qualify.
    """
    return bool(chunk) and not chunk.startswith(CALL_CHUNK) and step_of_chunk(chunk) is None


def _steps(entries: Iterable[Entry]) -> set[int]:
    payloads = (entry.payload for entry in entries if entry.type == T.RUN_COMMAND)
    return {pb.RunCommandMessage.FromString(payload).result_completion_id for payload in payloads}


def _calls(journal: list[Entry], cut: int) -> Iterator[tuple[str, _Call]]:
    called = callees(journal)
    for index, entry in enumerate(journal):
        message: pb.CallCommandMessage | pb.OneWayCallCommandMessage
        if entry.type == T.CALL_COMMAND:
            message = pb.CallCommandMessage.FromString(entry.payload)
            completion_id: int | None = message.result_completion_id
        elif entry.type == T.ONE_WAY_CALL_COMMAND:
            message, completion_id = pb.OneWayCallCommandMessage.FromString(entry.payload), None
        else:
            continue
        callee = called.get(message.invocation_id_notification_idx)
        if message.service_name == STREAMS_SERVICE and callee is not None:
            yield format_invocation_id(callee), _Call(message.parameter, completion_id, index < cut)


def _payload_of(call: _Call) -> bytes:
    """Reconstructs the bytes that ``call`` appends to its stream.

    The result is empty if the call's input is invalid.
    """
    try:
        return b",".join(map(bytes, msgspec.json.decode(call.input, type=_AppendInput).messages))
    except (msgspec.DecodeError, RecursionError):
        return b""
