"""Many invocations at once: closing streams, aborts, records, replay and writes."""

import gc
import weakref
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
from tests.compatibility.golden import frame_text
from tests.compatibility.golden.playbook import Playbook
from tests.engine.engine_harness import FIRST_MS

from perdure.core.limits import EFFECTS_PER_RECORD_MAX, RUN_HOLD_MS, STEPS_END_MS
from perdure.engine.commands.commands import Kill
from perdure.engine.tables.futures import Combinator, Future
from perdure.node.invoker.attempt_stream import ENTRY_CHUNK_BYTES, KEY_HEADER_BYTES_MAX
from perdure.node.invoker.capacity.concurrency_limiter import QueuedStart
from perdure.node.invoker.protocol.effect_batches import HELD_EFFECTS_MAX
from perdure.node.invoker.session.session_statistics import (
    is_held_back,
)
from perdure.node.registry.catalogue import Defaults
from perdure.proto.frames import MessageType

SLOTS = 2


@pytest.fixture
def book() -> Iterator[Playbook]:
    with closing(Playbook(SLOTS)) as playbook:
        playbook.run("deploy dp_1 S/h S/i O/add:exclusive version=6 inactivity=1000 abort=2000", [])
        yield playbook


def send(book: Playbook, name: str, *frames: str) -> list[str]:
    return book.run(f"send {name}", list(frames))


OUTPUT = ('Output value { content: "ok" }', "End")


def requests(lines: list[str]) -> list[str]:
    """Returns the attempts that were started."""
    return [line.split()[1] for line in lines if " <- POST " in line]


# --- Large messages ------------------------------------------------------------------------------


def test_receive_budget_aborts_all_but_the_first_large_message(
    book: Playbook, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hundreds of large results at once would otherwise take all memory."""
    monkeypatch.setattr("perdure.node.invoker.capacity.receive_budget.UNFINISHED_BYTES_MAX", 1000)
    monkeypatch.setattr("perdure.node.invoker.capacity.receive_budget.UNFINISHED_BYTES_SMALL", 100)
    frame = frame_text.parse(f'Output value {{ content: "{"x" * 2000}" }}')
    for name in "ab":
        book.run(f"invoke {name} S/h", [])
        send(book, name)
        lines = book.run(f"send-raw {name} {frame[:600].hex()}", [])
        assert [line.split()[1:] for line in lines] == ([["b/1", "<-", "reset"]] * (name == "b"))
    book.run(f"send-raw a {frame[600:1500].hex()}", [])
    assert requests(book.run("wait 1500", [])) == [], "the budget is still full"
    book.run(f"send-raw a {frame[1500:].hex()}", [])
    send(book, "a", "End")
    assert requests(book.run("wait 1000", [])) == ["b/2"]
    send(book, "b")
    assert book.run(f"send-raw b {frame[:900].hex()}", []) == []


@pytest.mark.parametrize(
    ("key", "is_in_header"),
    [
        ("k" * KEY_HEADER_BYTES_MAX, True),
        ("k" * (KEY_HEADER_BYTES_MAX + 1), False),
        ("|" * (KEY_HEADER_BYTES_MAX // 2), False),  # percent-encoded, it takes three times as much
    ],
    ids=["short", "long", "long when encoded"],
)
def test_long_object_key_is_not_in_a_header(book: Playbook, key: str, is_in_header: bool) -> None:
    """Servers end a connection because of large headers, and with it all other attempts."""
    request, *_ = book.run(f"invoke a O/add key={key}", [])
    assert (f" key={key}" in request) is is_in_header


def test_back_off_ends_in_time_after_a_suspension(book: Playbook) -> None:
    """Timers of the event loop stand still while the machine is suspended."""
    book.run("invoke a S/h", [])
    book.run("respond a 503 retry-after=3600", [])
    book.run("end a", [])
    assert requests(book.run("wait 60000", [])) == []
    book.harness.clock.suspended_s = 3600.0
    assert requests(book.run("wait 5000", [])) == ["a/2"]


# --- Streams that close slowly -------------------------------------------------------------------


def test_next_attempt_waits_until_the_old_stream_is_closed(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    send(book, "a", "Suspension waiting_signals: 17")
    assert requests(book.run("signal a 17 x", [])) == []
    assert requests(book.run("end a", [])) == ["a/2"]


def test_stream_that_stays_open_is_reset_after_five_seconds(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    send(book, "a", "Suspension waiting_signals: 17")
    book.run("signal a 17 x", [])
    assert book.run("wait 4999", []) == []
    lines = book.run("wait 1", [])
    assert lines[0].split(maxsplit=1)[1] == "a/1 <- reset"
    assert requests(lines) == ["a/2"]


def test_result_is_available_before_the_stream_closes(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    lines = [line.split(maxsplit=1)[1] for line in send(book, "a", *OUTPUT)]
    assert lines == ["a/1 <- end of request", "a ended: value ok"]
    assert [line.split(maxsplit=1)[1] for line in book.run("wait 5000", [])] == ["a/1 <- reset"]


@pytest.mark.parametrize(
    "ending",
    [
        ["send a", "end a"],
        ["suspend a", "end a"],
        ["send a", "wait 5000"],
        ["kill a"],
        ["end a", "kill a"],
    ],
)
def test_attempts_leave_no_cycles(book: Playbook, ending: list[str]) -> None:
    """Ended attempts are freed at once; the garbage collector would stop the loop to find them."""
    book.run("invoke a S/h", [])
    (run,) = book.harness.invoker.sessions()
    gone: list[weakref.ref[Any]] = [weakref.ref(run), weakref.ref(run.attempt)]
    del run
    gc.disable()
    try:
        for line in ending:
            match line:
                case "send a":
                    send(book, "a", *OUTPUT)
                case "suspend a":
                    send(book, "a", "Suspension waiting_signals: 17")
                case _:
                    book.run(line, [])
        book.run("wait 1000", [])
        book.harness.streams.clear()
        assert [ref() for ref in gone] == [None, None]
    finally:
        gc.enable()


def test_session_that_waited_for_its_turn_leaves_no_cycle() -> None:
    with closing(Playbook(busy_max=1)) as book:
        book.run("deploy dp_1 S/h", [])
        book.run("invoke a S/h", [])
        book.run("invoke b S/h", [])
        (gone,) = [weakref.ref(run) for run in book.harness.invoker.sessions() if is_held_back(run)]
        gc.disable()
        try:
            for name in "ab":
                send(book, name, *OUTPUT)
                book.run(f"end {name}", [])
            book.run("wait 1000", [])
            book.harness.streams.clear()
            assert gone() is None
        finally:
            gc.enable()


def test_resume_while_the_old_stream_closes(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    send(book, "a", 'Error code: 500 message: "stop" behavior: PAUSE')
    assert requests(book.run("resume a", [])) == []
    book.run("pause a", [])
    book.run("resume a", [])
    assert requests(book.run("end a", [])) == ["a/2"]


def test_withdrawn_pauses_leave_only_one_wait(book: Playbook) -> None:
    """Every withdrawn pause schedules a retry. If both fired, two attempts would overlap."""
    book.run("deploy dp_2 P/h program=shop", [])
    book.run("invoke a P/h", [])
    book.run("log 10", [])
    for operation in ("pause", "resume", "pause", "resume"):
        book.run(f"{operation} a", [])
        book.run("wait 1", [])
    book.run("wait 100", [])
    assert requests(book.run("processes dp_2 1", []) + book.run("wait 100", [])) == ["a/1"]


def test_statistics_of_a_session(book: Playbook) -> None:
    book.run("deploy dp_7 S/seven version=7", [])
    book.run("invoke a S/seven", [])
    send(book, "a", "Run result_completion_id: 1", 'Error code: 500 message: "no"')
    book.run("end a", [])
    id = book.harness.names["a"]
    run = book.harness.invoker.session_of(id)
    assert run is not None
    found = run.statistics()
    assert found.failure is not None
    assert (found.is_backing_off, found.attempts, found.retries) == (True, 1, 1)
    assert (found.failures_since_command, found.failure.message) == (1, "no")
    assert found.next_retry_at_ms == FIRST_MS + 100
    book.run("wait 100", [])
    send(book, "a", "AwaitingOn awaiting_on { combinator_type: ALL_COMPLETED waiting_signals: 17 }")
    found = run.statistics()
    assert (found.is_running, found.attempts, found.next_retry_at_ms) == (True, 2, 0)
    assert found.awaiting_on == Future(Combinator.ALL_COMPLETED, (), (17,))
    assert (found.deployment_id, found.last_start_at_ms) == ("dp_7", FIRST_MS + 100)
    send(book, "a", "Run result_completion_id: 2")
    assert run.statistics().awaiting_on is None


def test_failure_names_the_invalid_command(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    send(book, "a", 'SetState key: "k" value { content: "1" }')
    run = book.harness.invoker.session_of(book.harness.names["a"])
    assert run is not None
    failure = run.statistics().failure
    assert failure is not None
    assert (failure.command_index, failure.command_type) == (1, MessageType.SET_STATE_COMMAND)


# --- Aborts --------------------------------------------------------------------------------------


def test_kill_and_effects_in_one_turn_of_the_loop(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    harness = book.harness
    id = harness.names["a"]
    stream = harness.streams["a"]
    book.run("respond a 200 content-type=application/vnd.restate.invocation.v6", [])
    harness.propose(Kill(id))
    harness.loop.call_soon(stream.listener.on_body, bytes.fromhex("0411000000000000"))
    book.run("wait 0", [])
    assert harness.engines.status(id) == "completed"
    assert harness.engines.journal(id) == ["Input"]


def test_completion_and_kill_in_one_record() -> None:
    """An invocation awaits its own ancestor: its journal grows and is removed in one record."""
    with closing(Playbook()) as book:
        book.harness.defaults = Defaults(journal_retention_ms=0)
        book.run("deploy dp_1 S/h S/i version=6", [])
        book.run("invoke a S/h", [])
        for caller in ("a", "i"):
            fields = "invocation_id_notification_idx: 1 result_completion_id: 2"
            send(book, caller, f'Call service_name: "S" handler_name: "i" {fields}')
        send(book, "i2", 'AttachInvocation invocation_id: "<a>" result_completion_id: 1')
        lines = [line.split(maxsplit=1)[1] for line in book.run("kill a", [])]
        assert lines == [
            "a/1 <- reset",
            "a ended: failure 409 killed",
            "i/1 <- reset",
            "i ended: failure 409 killed",
            "i2/1 <- reset",
            "i2 ended: failure 409 killed",
        ]
        names = book.harness.names
        assert book.harness.engines.status(names["i2"]) == "free"


def test_stop_resets_all_streams(book: Playbook) -> None:
    for name in "abc":
        book.run(f"invoke {name} S/h", [])
    send(book, "a", "Suspension waiting_signals: 17")  # its stream is still open
    book.harness.invoker.stop()
    lines = [line.split(maxsplit=1)[1] for line in book.run("wait 10000", [])]
    assert sorted(lines) == ["a/1 <- reset", "b/1 <- reset", "c/1 <- reset"]
    assert book.harness.invoker.statistics().running == 0


# --- Records -------------------------------------------------------------------------------------


def test_many_effects_are_split_into_records(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    count = EFFECTS_PER_RECORD_MAX * 2 + 10
    before = book.harness.engines.partitions[0].store.applied_lsn
    frames = [f"Run result_completion_id: {number}" for number in range(1, count + 1)]
    send(book, "a", *frames, *OUTPUT)
    store = book.harness.engines.partitions[0].store
    assert store.applied_lsn - before == 3
    assert len(book.harness.engines.journal(book.harness.names["a"])) == count + 2
    assert book.harness.engines.status(book.harness.names["a"]) == "completed"


# --- Held commands of runs ------------------------------------------------------------------------

RUN = "Run result_completion_id: 1"
PROPOSAL = 'ProposeRunCompletion result_completion_id: 1 value: "x"'


def records(book: Playbook) -> int:
    return book.harness.engines.partitions[0].store.applied_lsn


def journal(book: Playbook) -> list[str]:
    return book.harness.engines.journal(book.harness.names["a"])


def test_run_and_its_result_are_one_record(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    before = records(book)
    send(book, "a", RUN)
    assert (records(book), journal(book)) == (before, ["Input"])
    lines = send(book, "a", PROPOSAL)
    assert records(book) == before + 1
    assert journal(book) == ["Input", "Run(1)", "RunCompletion(1)"]
    assert "RunCompletion" in lines[0]  # it is sent to the service


def test_slow_run_is_recorded_before_its_result(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    send(book, "a", RUN)
    book.run(f"wait {RUN_HOLD_MS - 1}", [])
    assert journal(book) == ["Input"]
    book.run("wait 2", [])
    assert journal(book) == ["Input", "Run(1)"]
    send(book, "a", PROPOSAL, "Run result_completion_id: 2")
    assert journal(book) == ["Input", "Run(1)", "RunCompletion(1)", "Run(2)"]


def test_run_that_asks_for_an_ack_is_not_held(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    send(book, "a", RUN + " +ack")
    assert journal(book) == ["Input", "Run(1)"]


def test_held_run_is_recorded_when_the_stream_closes(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    send(book, "a", RUN)
    book.run("end a", [])
    assert journal(book) == ["Input", "Run(1)"]


def test_number_of_held_runs_is_limited(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    for number in range(1, HELD_EFFECTS_MAX + 1):
        send(book, "a", f"Run result_completion_id: {number}")
    assert journal(book) == ["Input"]
    send(book, "a", f"Run result_completion_id: {HELD_EFFECTS_MAX + 1}")
    assert journal(book) == ["Input", *(f"Run({n})" for n in range(1, HELD_EFFECTS_MAX + 2))]


def test_held_run_of_a_killed_invocation_is_dropped(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    send(book, "a", RUN)
    book.run("kill a", [])
    book.run(f"wait {2 * RUN_HOLD_MS}", [])
    assert book.harness.engines.status(book.harness.names["a"]) == "completed"
    assert journal(book) == ["Input"]


def test_refused_end_is_retried(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    book.run("log rejects", [])
    lines = send(book, "a", *OUTPUT)
    assert [line.split(maxsplit=1)[1] for line in lines] == [
        "a/1 <- end of request",
        "a/1 <- reset",
    ]
    book.run("log accepts", [])
    assert requests(book.run("wait 1000", [])) == ["a/2"]
    assert send(book, "a", *OUTPUT)[-1].endswith("a ended: value ok")


# --- Start ---------------------------------------------------------------------------------------


def test_long_journal_is_replayed_once_and_in_order(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    frames = [f"Run result_completion_id: {number}" for number in range(1, 1001)]
    send(book, "a", *frames)
    lines = book.run("fail a lost", [])
    assert lines[1].split(maxsplit=1)[1] == "a/2 <- Start {known 1001, partial}"
    replayed = [line for line in lines if " <- Run {" in line]
    assert replayed == [
        f"     0 a/2 <- Run {{result_completion_id: {number}}}" for number in range(1, 1001)
    ]


@pytest.mark.parametrize(
    ("limit", "expected"),
    [
        (0, "known 3, partial"),
        (3, "known 3, partial"),
        (4, "known 3, partial, a=123"),
        (7, "known 3, partial, a=123"),
        (8, "known 3, a=123, b=123"),
    ],
)
def test_eager_state_is_a_prefix_under_the_limit(book: Playbook, limit: int, expected: str) -> None:
    book.harness.defaults = Defaults(eager_state_bytes_max=limit)
    book.run("deploy dp_1 O/add:exclusive version=6", [])
    book.run("invoke a O/add key=k", [])
    state = [f'SetState key: "{key}" value {{ content: "123" }}' for key in "ba"]
    send(book, "a", *state)
    lines = book.run("fail a lost", [])
    assert lines[1].endswith(f"Start {{{expected}}}")


@pytest.mark.parametrize(
    ("header", "delay_ms"),
    [("7", 7000), ("Tue,_14_Nov_2023_22:13:30_GMT", 10_000)],
)
def test_retry_after(book: Playbook, header: str, delay_ms: int) -> None:
    book.run("invoke a S/h", [])
    value = header.replace("_", " ")
    stream = book.harness.streams["a"]
    book.harness.loop.call_soon(
        stream.listener.on_response, 429, [(b"retry-after", value.encode())]
    )
    book.run("wait 0", [])
    book.run("end a", [])
    assert FIRST_MS == 1_700_000_000_000  # a Tuesday, at 22:13:20
    assert book.run(f"wait {delay_ms - 1}", []) == []
    assert requests(book.run("wait 1", [])) == ["a/2"]


_OUT_OF_TIME = b"Tue, 14 Nov 99999999999999999999 22:13:30 GMT"


@pytest.mark.parametrize(
    "header", [b"", b"soon", b"-1", b"\xb2", b"Tue, 14 Nov 2000 22:13:30 GMT", _OUT_OF_TIME]
)
def test_invalid_retry_after_is_ignored(book: Playbook, header: bytes) -> None:
    book.run("invoke a S/h", [])
    stream = book.harness.streams["a"]
    book.harness.loop.call_soon(stream.listener.on_response, 503, [(b"retry-after", header)])
    book.run("wait 0", [])
    book.run("end a", [])
    assert requests(book.run("wait 100", [])) == ["a/2"]


# --- Writes --------------------------------------------------------------------------------------


def test_start_is_one_write(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    assert len(book.harness.streams["a"].sizes) == 1


def test_journal_is_replayed_in_few_writes(book: Playbook) -> None:
    book.run("invoke a S/h body=12345", [])
    for number in range(1, 201):
        proposal = f'ProposeRunCompletion result_completion_id: {number} value: "{"x" * 100}"'
        send(book, "a", f"Run result_completion_id: {number}", proposal)
    book.run("fail a lost", [])
    book.run("wait 0", [])
    sizes = book.harness.streams["a"].sizes
    assert sum(sizes) > 200 * 100
    assert len(sizes) <= sum(sizes) // ENTRY_CHUNK_BYTES + 1


def test_large_entry_is_written_without_a_copy(book: Playbook) -> None:
    body = "x" * ENTRY_CHUNK_BYTES
    book.run(f"invoke a S/h body={body}", [])
    first, last = book.harness.streams["a"].sizes
    assert first < 1024 < ENTRY_CHUNK_BYTES <= last


class UnconfirmedFence:
    """A fence that can't confirm this node's leadership."""

    def __init__(self) -> None:
        self.queued: list[QueuedStart] = []

    def is_fresh(self) -> bool:
        return False

    def wait(self, start: Callable[[], None]) -> QueuedStart:
        self.queued.append(QueuedStart(start))
        return self.queued[-1]


def test_nothing_is_sent_while_leadership_is_unconfirmed(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    fence = book.harness.fence = UnconfirmedFence()
    # The effects are applied, but another leader may have continued from there.
    assert "RunCompletion" not in " ".join(send(book, "a", RUN, PROPOSAL))
    assert journal(book) == ["Input", "Run(1)", "RunCompletion(1)"]
    send(book, "a", "Run result_completion_id: 2")
    (queued_start,) = fence.queued
    book.harness.fence = None
    book.harness.run_on_loop(queued_start.start)
    assert "RunCompletion" in " ".join(book.run("wait 1", []))


def test_steps_end_before_a_hand_over(book: Playbook) -> None:
    """Otherwise, the next leader runs them again."""
    harness = book.harness
    book.run("invoke a S/h", [])
    send(book, "a", 'Run result_completion_id: 1 name: "charge"')
    ending = harness.run_on_loop(lambda: harness.loop.create_task(harness.invoker.finish_steps()))
    assert [line.split()[1:] for line in book.run("wait 100", [])] == [
        ["a/1", "<-", "end", "of", "request"]
    ]
    assert requests(book.run("invoke b S/h", [])) == []
    send(book, "a", 'ProposeRunCompletion result_completion_id: 1 value: "paid"')
    assert not ending.done()
    send(book, "a", "Suspension waiting_completions: 1 waiting_signals: 1")
    assert ending.done()
    assert "RunCompletion(1)" in book.run("show a", [])[0]


def test_a_hand_over_does_not_wait_long_for_a_step(book: Playbook) -> None:
    harness = book.harness
    book.run("invoke a S/h", [])
    ending = harness.run_on_loop(lambda: harness.loop.create_task(harness.invoker.finish_steps()))
    book.run(f"wait {STEPS_END_MS - 1}", [])
    assert not ending.done()
    book.run("wait 2", [])
    assert ending.done()
