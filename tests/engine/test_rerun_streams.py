"""A rerun keeps the stream messages of the commands that it keeps, and no others."""

import msgspec
import pytest
from tests.engine import entries as e
from tests.engine.engine_harness import PIN
from tests.engine.lifecycle_steps import continuation
from tests.engine.stream_requests import Streams, extend, publish

from perdure.core.ids import format_invocation_id
from perdure.engine.commands.actions import Accepted
from perdure.engine.commands.apply_version import LIFECYCLE, RUNS, VERSIONS
from perdure.engine.commands.commands import Cancel, Purge, RaiseApplyVersion, Rerun
from perdure.engine.commands.stream_commands import DeleteStream, Producer, StreamResult
from perdure.engine.streams import chunks
from perdure.engine.tables.invocations import HandlerKind, Target
from perdure.engine.tables.streams import CALL_EDITION, STREAMS_SERVICE, StreamRewrite, StreamState

APPEND = Target(STREAMS_SERVICE, "append", None, HandlerKind.SERVICE)
KINDS = ["workflow", "unfinished", "new id"]


class Story:
    """An invocation that publishes as the SDK does. Each command returns its journal index."""

    def __init__(self, kind: str, version: int = LIFECYCLE, target: Target = e.SERVICE) -> None:
        self.kind, self.streams = kind, Streams()
        self.harness = self.streams.harness
        self.upgrade(version)
        target = e.workflow("w") if kind == "workflow" else target
        self.id = self.harness.invoke(target, retention=(e.DAY_MS, e.DAY_MS))
        self.completion = self.attempt = 0

    @property
    def name(self) -> str:
        return format_invocation_id(self.id)

    @property
    def messages(self) -> list[int]:
        if self.streams.find(self.name) is None:
            return []
        return msgspec.json.decode(b"[%b]" % self.streams.text(self.name))

    def upgrade(self, version: int) -> None:
        command = RaiseApplyVersion(version, VERSIONS[version])
        self.harness.propose(command, self.harness.partitions[0])

    def step(self, message: int, piece: str | None = None, ends: bool = True) -> int:
        index, run = len(self.harness.journal(self.id)), self.harness.row(self.id).spec.run
        self.completion += 1
        self.harness.effects(self.id, e.run(self.completion))
        if piece is None:
            piece = f"text@{(run.number if run else 0) << 32 | self.completion}.1"
        assert self.write(message, piece) is StreamResult.DONE
        if ends:
            self.harness.effects(self.id, e.run_result(self.completion, b""))
        return index

    def write(self, message: int, piece: str, **options: object) -> object:
        self.attempt += 1
        writer = f"w{self.attempt}"
        options |= {"attempt": self.attempt, "chunk": piece, "edition": writer}
        return publish(self.streams, self.id, [message], producer=Producer(writer, 0, 0), **options)

    def call(self, message: int, arrives: bool = True) -> int:
        index, self.callee = len(self.harness.journal(self.id)), self.harness.new_id()
        self.completion += 2
        content = b'{"messages": [%d]}' % message
        self.harness.effects(self.id, e.call(self.completion, self.callee, APPEND, content))
        if arrives:
            attempt = self.attempt if self.harness.partitions[0].store.apply_version == RUNS else 0
            assert self.deliver(message, attempt) is StreamResult.DONE
            self.harness.end(self.callee, e.output())
        return index

    def deliver(self, message: int, attempt: int = 0) -> object:
        producer = Producer(format_invocation_id(self.callee), 0, 0)
        options = {"producer": producer, "edition": CALL_EDITION, "attempt": attempt}
        return publish(self.streams, self.id, [message], **options)

    def continue_as_new(self) -> None:
        self.harness.now_ms += 1
        self.harness.end(self.id, continuation())
        self.completion = 0

    def fail(self) -> None:
        if self.kind != "unfinished" and self.harness.result(self.id) is None:
            self.harness.end(self.id, e.output_failure(500, "no"))

    def rerun(self, cut: int) -> None:
        self.fail()
        harness, old = self.harness, self.id
        self.id = harness.new_id() if self.kind == "new id" else old
        lsn, interrupts = harness.row(old).spec.accepted_lsn, self.kind == "unfinished"
        command = Rerun(old, lsn, self.id, cut, PIN, e.DAY_MS, e.DAY_MS, interrupts=interrupts)
        assert harness.propose(command, harness.partitions[0]) == Accepted(0)
        harness.deliver_messages()
        harness.check()


@pytest.mark.parametrize("kind", KINDS)
def test_reruns_keep_the_messages_of_kept_commands(kind: str, monkeypatch) -> None:
    monkeypatch.setattr(chunks, "_PAGE_ROWS", 2)
    story = Story(kind)
    cuts = [story.call(1), story.step(2), story.call(3), story.step(4), story.call(5)]
    story.rerun(cuts[3])
    story.step(6)
    assert story.messages == [1, 2, 3, 6]
    for kept in (2, 1, 0):
        story.rerun(cuts[kept])
        assert story.messages == [1, 2, 3][:kept]


@pytest.mark.parametrize("kind", KINDS)
def test_concurrent_steps_are_told_apart(kind: str) -> None:
    story = Story(kind)
    story.step(1, ends=False)
    story.step(2, ends=False)  # it is kept, but has no result and runs again
    cut = story.step(3)
    story.write(4, "more@1.1")
    story.harness.effects(story.id, e.run_result(1, b""))
    story.rerun(cut)
    assert story.messages == [1, 4]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("version", [RUNS, LIFECYCLE])
def test_runs_before_a_continuation_are_final(kind: str, version: int) -> None:
    story = Story(kind, version)
    story.step(1), story.call(2), story.step(3, piece="")
    story.continue_as_new()
    story.step(4)  # the same completion id as the first step
    cut = story.call(2)
    assert story.messages == [1, 2, 3, 4, 2]
    story.upgrade(LIFECYCLE)
    story.rerun(cut)
    assert story.messages == [1, 2, 3, 4]
    story.rerun(1)
    assert story.messages == [1, 2, 3]


@pytest.mark.parametrize("kind", KINDS)
def test_unmarked_messages_are_matched_by_content_and_position(kind: str) -> None:
    story = Story(kind, RUNS)
    cuts = [story.call(1), story.step(2, piece=""), story.call(1), story.step(3, piece="")]
    story.fail()
    story.upgrade(LIFECYCLE)
    story.rerun(cuts[2])
    assert story.messages == [1, 2]
    story.rerun(cuts[1])
    assert story.messages == [1]


@pytest.mark.parametrize("kind", KINDS)
def test_step_of_another_sdk_replaces_its_piece(kind: str) -> None:
    story = Story(kind)
    story.step(1, piece="a")
    story.rerun(story.step(2, piece="b"))
    story.step(3, piece="b")
    assert story.messages == [1, 3]


def test_appends_of_an_interrupted_attempt_are_refused() -> None:
    story = Story("unfinished")
    lsn = story.harness.row(story.id).spec.accepted_lsn
    story.step(1)
    cut = story.step(2, ends=False)
    seen = StreamRewrite(story.streams.get(story.name).breaks[-1].number, 2)
    story.rerun(cut)
    assert extend(story.streams, story.id, "w2", 1, [3]) is StreamResult.STALE_ATTEMPT
    assert story.write(4, "late@2.1", accepted_lsn=lsn) is StreamResult.STALE_ATTEMPT
    assert story.messages == [1]
    assert chunks.standing(story.streams.get(story.name), seen) == 1


@pytest.mark.parametrize("kind", ["workflow", "unfinished"])
@pytest.mark.parametrize("is_kept", [False, True])
def test_call_in_flight_appends_only_if_it_is_kept(kind: str, is_kept: bool) -> None:
    story = Story(kind)
    cut = story.call(1, arrives=False)
    story.rerun(cut + 2 if is_kept else cut)
    story.deliver(1)
    assert story.messages == ([1] if is_kept else [])


def test_call_in_flight_survives_a_continuation_and_a_later_attempt() -> None:
    story = Story("unfinished")
    story.call(1, arrives=False)
    story.continue_as_new()
    story.step(2)
    assert story.deliver(1) is StreamResult.DONE
    story.rerun(1)
    assert story.messages == [1]


def test_reopened_stream_does_not_expire() -> None:
    story = Story("workflow")
    story.step(1)
    story.rerun(story.step(2))
    stream = story.streams.get(story.name)
    assert (stream.state, stream.outcome, stream.spec.expires_at_ms) == (StreamState.OPEN, "", 0)
    story.streams.propose(story.name, DeleteStream(story.name, stream.spec.number))
    assert story.messages == [1]


def test_copy_outlives_the_original_and_closes_if_the_rerun_never_starts() -> None:
    story = Story("new id", target=e.exclusive("a"))
    original = story.id
    story.step(1)
    cut = story.step(2)
    story.fail()
    story.harness.invoke(e.exclusive("a"))
    story.rerun(cut)
    assert story.harness.status(story.id) == "inboxed"
    story.harness.operate(Purge, original)
    assert story.streams.find(format_invocation_id(original)) is None
    story.harness.operate(Cancel, story.id)
    assert (story.messages, story.streams.get(story.name).outcome) == ([1], "canceled")
