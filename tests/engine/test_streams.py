"""Streams: text, offsets, producers, and pieces that are written again."""

import random
from dataclasses import dataclass, field

import msgspec
import pytest
from tests.engine.entries import DAY_MS, output
from tests.engine.stream_requests import MIB, Streams, extend, publish

from perdure.core.ids import format_invocation_id
from perdure.core.limits import STREAM_AFTER_END_MS
from perdure.engine.commands.commands import DataLoss, Kill, Purge
from perdure.engine.commands.effects import Fail
from perdure.engine.commands.stream_commands import (
    CreateStream,
    DeleteStream,
    Producer,
    StreamResult,
    TrimStream,
)
from perdure.engine.streams.chunks import standing
from perdure.engine.tables.invocations import Failure
from perdure.engine.tables.streams import (
    JSON,
    ForkOrigin,
    StreamRewrite,
    StreamState,
)
from perdure.node.streams.item_reader import read_items
from perdure.node.streams.requests import START


def test_stream_is_made_once() -> None:
    streams = Streams()
    assert streams.create("a", b"one").result is StreamResult.DONE
    assert streams.create("a", b"two").result is StreamResult.EXISTS
    assert streams.create("a", content_type=JSON).result is StreamResult.TAKEN
    assert streams.create("a", lifetime_ms=5).result is StreamResult.TAKEN
    assert streams.create("a", content_type="text/plain; charset=x").result is StreamResult.EXISTS
    assert streams.text("a") == b"one"
    streams.harness.check()


def test_stream_made_anew_has_nothing_of_the_old_one() -> None:
    streams = Streams()
    old = streams.create("a", b"old text").stream
    assert old is not None
    streams.append("a", b" and more", producer=Producer("p", 0, 0))
    assert streams.propose("a", DeleteStream("a")).result is StreamResult.DONE
    streams.create("a", b"new")
    assert streams.text("a") == b"new"
    assert streams.append("a", b"!", producer=Producer("p", 0, 0)).result is StreamResult.DONE
    assert standing(streams.get("a"), StreamRewrite(old.breaks[0].number, 3)) == 0
    streams.harness.check()


@pytest.mark.parametrize(
    ("epoch", "sequence", "result"),
    [
        (1, 2, StreamResult.DONE),
        (1, 1, StreamResult.DUPLICATE),
        (1, 0, StreamResult.DUPLICATE),
        (1, 3, StreamResult.SEQUENCE_GAP),
        (2, 0, StreamResult.DONE),
        (2, 1, StreamResult.EPOCH_START),
        (0, 2, StreamResult.STALE_EPOCH),
    ],
)
def test_producers_append_each_request_once(
    epoch: int, sequence: int, result: StreamResult
) -> None:
    streams = Streams()
    streams.create("a")
    for number in range(2):
        streams.append("a", b"x", producer=Producer("p", 1, number))
    assert streams.append("a", b"y", producer=Producer("p", epoch, sequence)).result is result
    assert streams.text("a") == (b"xxy" if result is StreamResult.DONE else b"xx")
    other = streams.append("a", b"z", producer=Producer("q", 0, 1))
    assert (other.result, other.sequence) == (StreamResult.SEQUENCE_GAP, -1)


def test_closed_stream_takes_nothing_more() -> None:
    streams = Streams()
    streams.create("a")
    last = Producer("p", 0, 0)
    assert streams.append("a", b"end", producer=last, closes=True).result is StreamResult.DONE
    assert streams.append("a", b"end", producer=last, closes=True).result is StreamResult.DUPLICATE
    assert streams.append("a", b"more").result is StreamResult.CLOSED
    assert streams.append("a", b"", closes=True).result is StreamResult.DUPLICATE
    assert streams.text("a") == b"end"


def test_sequence_texts_only_grow() -> None:
    streams = Streams()
    streams.create("a")
    assert streams.append("a", b"1", sequence="09").result is StreamResult.DONE
    assert streams.append("a", b"2", sequence="1").result is StreamResult.DONE
    assert streams.append("a", b"3", sequence="10").result is StreamResult.DONE
    assert streams.append("a", b"4", sequence="10").result is StreamResult.SEQUENCE_OLD
    assert streams.append("a", b"5").result is StreamResult.DONE


def test_oldest_items_can_be_dropped() -> None:
    streams = Streams()
    streams.create("a", b"abc")
    for text in (b"def", b"ghi"):
        streams.append("a", text)
    streams.partition("a").flush()
    number = streams.get("a").spec.number
    streams.propose("a", TrimStream("a", number, 5))
    stream = streams.get("a")
    assert (stream.first, stream.tail) == (3, 9)
    assert read_items(streams.partition("a").store, stream, 3, 9, MIB) == (b"defghi", 9)
    streams.harness.check()


# --- Forks ----------------------------------------------------------------------------------------


def fork(streams: Streams, name: str, source: str, end: int | None = None) -> StreamResult:
    at = StreamRewrite(streams.get(source).breaks[-1].number, end) if end is not None else None
    streams.create(name, content_type="", origin=ForkOrigin(source, at, 0))
    found = streams.find(name)
    return StreamResult.MISSING if found is None else StreamResult.DONE


def test_forks_inherit_and_go_their_own_way() -> None:
    streams = Streams(4)  # most of these are in different partitions
    streams.create("root", b"abc")
    assert fork(streams, "one", "root") is StreamResult.DONE
    streams.append("root", b"-root")
    streams.append("one", b"-one")
    assert fork(streams, "two", "one", 5) is StreamResult.DONE
    streams.append("two", b"-two")
    assert streams.text("one") == b"abc-one"
    assert streams.text("two") == b"abc-o-two"
    assert standing(streams.get("two"), StreamRewrite(streams.get("root").breaks[0].number, 2)) == 2
    streams.harness.check()


def test_sources_live_as_long_as_their_forks() -> None:
    streams = Streams(4)
    streams.create("root", b"abc")
    fork(streams, "one", "root")
    fork(streams, "two", "one")
    for name in ("root", "one"):
        assert streams.propose(name, DeleteStream(name)).result is StreamResult.DONE
        assert streams.get(name).state == StreamState.DELETED
        assert streams.create(name).result is StreamResult.TAKEN
    assert fork(streams, "late", "root") is StreamResult.MISSING
    assert streams.text("two") == b"abc"
    streams.propose("two", DeleteStream("two"))
    assert [streams.find(name) for name in ("root", "one", "two")] == [None] * 3
    assert all(not each.store.stream_items.scan(b"") for each in streams.harness.partitions)
    streams.harness.check()


def test_refused_fork_leaves_no_trace() -> None:
    streams = Streams(4)
    streams.create("root", b"abc")
    streams.create("other", origin=ForkOrigin("root", None, 0), content_type=JSON)
    streams.create("beyond", origin=ForkOrigin("root", None, 1), content_type="")
    assert (streams.find("other"), streams.find("beyond")) == (None, None)
    streams.propose("root", DeleteStream("root"))
    assert streams.find("root") is None


def test_fork_that_is_deleted_early_releases_its_source() -> None:
    streams = Streams(4)
    names = (f"fork-{number}" for number in range(100))
    streams.create("root", b"abc")
    name = next(each for each in names if streams.partition(each) != streams.partition("root"))
    partition = streams.partition(name)
    streams.harness.propose(CreateStream(name, "", origin=ForkOrigin("root", None, 0)), partition)
    streams.harness.propose(DeleteStream(name), partition)  # before the source has answered
    streams.harness.deliver_messages()
    assert streams.get("root").fork_count == 0


# --- Streams of invocations -----------------------------------------------------------------------


@dataclass
class Reader:
    """A client that shows what it has, and goes back if it is asked to.

    With ``begins_anew`` it is a plain client instead, which begins again after status 410.
    """

    begins_anew: bool
    at: StreamRewrite = START
    shown: list[int] = field(default_factory=list)

    def read(self, streams: Streams, name: str, bytes_max: int) -> bool:
        """Reads a piece. Returns whether there was anything new."""
        stream = streams.find(name)
        if stream is None:
            return False
        stands = standing(stream, self.at)
        is_stale = stands < self.at.position
        if is_stale:
            stands = 0 if self.begins_anew else stands
            del self.shown[stands:]
        store = streams.partition(name).store
        text, end = read_items(store, stream, stands, stream.tail, bytes_max)
        self.shown += msgspec.json.decode(b"[" + text + b"]")
        self.at = StreamRewrite(stream.breaks[-1].number, end)
        return is_stale or end > stands


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_readers_that_break_off_end_with_the_text_of_the_last_writers(seed: int) -> None:
    """Steps run in parallel and again, each with its piece. Readers see any part at any time."""
    chance = random.Random(seed)
    streams = Streams()
    id = streams.harness.invoke()
    name = format_invocation_id(id)
    readers = [Reader(begins_anew=bool(number % 2)) for number in range(4)]
    written: list[tuple[str, int]] = []  # pieces and messages, as all should see them
    attempts: dict[str, tuple[int, int]] = {}
    sequences: dict[str, int] = {}
    attempt = tries = 1
    for message in range(120):
        action = chance.random()
        if action < 0.08:  # the next attempt: steps begin their pieces again
            attempt, tries = attempt + 1, 1
        elif action < 0.12:  # a step is tried again in the same attempt
            tries += 1
        elif action < 0.6:
            piece = chance.choice(["", "a", "b", "c"])
            count = chance.randint(1, 3)
            if piece and attempts.get(piece) != (attempt, tries):
                written = [each for each in written if each[0] != piece]
                attempts[piece] = attempt, tries
            written += [(piece, message * 10 + number) for number in range(count)]
            messages = [message * 10 + number for number in range(count)]
            writer = f"{piece}/{attempt}/{tries}"
            sequence = sequences[writer] = sequences.get(writer, -1) + 1
            if sequence and chance.random() < 0.7:
                assert extend(streams, id, writer, sequence, messages) is StreamResult.DONE
                continue
            options = {"attempt": attempt, "chunk": piece, "tries": tries, "edition": writer}
            options["producer"] = Producer(writer, 0, sequence)
            assert publish(streams, id, messages, **options) is StreamResult.DONE
        elif action < 0.65:
            streams.partition(name).flush()
        else:
            chance.choice(readers).read(streams, name, chance.choice([1, 5, 100]))
    readers.append(Reader(begins_anew=False))
    for reader in readers:
        while reader.read(streams, name, 100):
            pass
        assert reader.shown == [message for _, message in written]
    streams.harness.check()


def test_step_that_goes_on_in_the_next_attempt_keeps_its_text() -> None:
    streams = Streams()
    id = streams.harness.invoke()
    producer = [Producer("w", 0, number) for number in range(3)]
    step = {"chunk": "a", "tries": 1, "edition": "w"}
    publish(streams, id, [1], attempt=1, producer=producer[0], **step)
    publish(streams, id, [2], attempt=2, producer=producer[1], **step)
    found = publish(streams, id, [2], attempt=2, producer=producer[1], **step)
    assert found is StreamResult.DUPLICATE
    assert streams.text(format_invocation_id(id)) == b"1,2"
    publish(streams, id, [3], attempt=2, chunk="a", tries=2, edition="v")
    assert streams.text(format_invocation_id(id)) == b"3"
    late = publish(streams, id, [4], attempt=2, producer=producer[2], **step)
    assert late is StreamResult.STALE_ATTEMPT


def test_older_attempts_write_nothing() -> None:
    streams = Streams()
    id = streams.harness.invoke()
    publish(streams, id, [1], attempt=2)
    assert publish(streams, id, [2], attempt=1) is StreamResult.STALE_ATTEMPT


@pytest.mark.parametrize("retention_ms", [0, DAY_MS])
def test_end_of_an_invocation_closes_its_streams(retention_ms: int) -> None:
    streams = Streams()
    harness = streams.harness
    id = harness.invoke(retention=(retention_ms, retention_ms))
    name = format_invocation_id(id)
    publish(streams, id, [1], attempt=1)
    harness.end(id, output())
    stream = streams.get(name)
    assert (stream.state, stream.outcome) == (StreamState.CLOSED, "succeeded")
    kept_ms = stream.spec.expires_at_ms - harness.now_ms
    assert kept_ms == max(retention_ms, STREAM_AFTER_END_MS)
    assert publish(streams, id, [2], attempt=1) is not StreamResult.DONE
    if retention_ms:
        harness.propose(Purge(id), harness.partition_for(id))
        assert streams.find(name) is None
    harness.check()


@pytest.mark.parametrize("outcome", ["failed", "canceled", "killed"])
def test_readers_learn_how_the_invocation_has_ended(outcome: str) -> None:
    streams = Streams()
    id = streams.harness.invoke()
    publish(streams, id, [1], attempt=1)
    if outcome == "killed":
        streams.harness.operate(Kill, id)
    elif outcome == "canceled":
        streams.harness.effects(id, Fail(Failure(409, "canceled"), is_cancellation=True))
    else:
        streams.harness.effects(id, Fail(Failure(500, "broken")))
    assert streams.get(format_invocation_id(id)).outcome == outcome


def test_text_that_was_lost_with_records_is_not_mixed_with_what_follows() -> None:
    streams = Streams()
    streams.create("a", b"abc")
    number = streams.get("a").breaks[0].number
    streams.harness.propose(DataLoss(7), streams.partition("a"))
    streams.append("a", b"XYZ")
    stream = streams.get("a")
    assert standing(stream, StreamRewrite(number, 3)) == 3
    assert standing(stream, StreamRewrite(number, 5)) == 3  # it had read two bytes that are gone


def test_writer_extends_its_text_once_and_in_order() -> None:
    streams = Streams()
    id = streams.harness.invoke()
    name = format_invocation_id(id)
    step = {"attempt": 1, "chunk": "a", "tries": 1, "edition": "w"}
    assert extend(streams, id, "w", 0, [1]) is StreamResult.CLOSED  # there is no stream yet
    publish(streams, id, [1], producer=Producer("w", 0, 0), **step)
    assert extend(streams, id, "w", 1, [2, 3]) is StreamResult.DONE
    assert extend(streams, id, "w", 1, [2, 3]) is StreamResult.DUPLICATE
    assert extend(streams, id, "w", 3, [5]) is StreamResult.SEQUENCE_GAP
    assert extend(streams, id, "other", 0, [5]) is StreamResult.STALE_ATTEMPT
    assert streams.text(name) == b"1,2,3"
    publish(streams, id, [4], producer=Producer("v", 0, 0), **{**step, "tries": 2, "edition": "v"})
    assert extend(streams, id, "w", 2, [5]) is StreamResult.STALE_ATTEMPT
    assert extend(streams, id, "v", 1, [6]) is StreamResult.DONE
    assert streams.text(name) == b"4,6"
    streams.harness.effects(id, Fail(Failure(500, "over")))
    assert extend(streams, id, "v", 2, [7]) is StreamResult.CLOSED
