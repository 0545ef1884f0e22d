"""Suspension before the inactivity timeout: for distant timers, and when slots are contended."""

from collections.abc import Iterator
from contextlib import closing

import pytest
from tests.compatibility.golden.playbook import Playbook
from tests.engine.engine_harness import FIRST_MS

from perdure.node.invoker.attempt_stream import DRAIN_MS
from perdure.node.invoker.scheduling.slot_reclaimer import CONTENDED_CHECK_MS, CONTENDED_IDLE_MS

SLOTS = 3
INACTIVITY_MS = 60_000
ABORT_MS = 2_000
CONTENDED_MS = CONTENDED_IDLE_MS + 2 * CONTENDED_CHECK_MS

DISTANT = f"Sleep wake_up_time: {FIRST_MS + 10 * INACTIVITY_MS} result_completion_id: 1"
SOON = f"Sleep wake_up_time: {FIRST_MS + INACTIVITY_MS // 2} result_completion_id: 2"
RUN = "Run result_completion_id: 2"


def awaiting(leaves: str, has_steps: bool = False) -> str:
    future = f"combinator_type: FIRST_COMPLETED waiting_signals: 1 {leaves}"
    return f"AwaitingOn awaiting_on {{ {future} }} executing_side_effects: {has_steps}"


TIMER = awaiting("waiting_completions: 1")
SIGNAL = awaiting("waiting_signals: 17")


@pytest.fixture
def book() -> Iterator[Playbook]:
    timeouts = f"inactivity={INACTIVITY_MS} abort={ABORT_MS}"
    with closing(Playbook(SLOTS)) as playbook:
        playbook.run(f"deploy dp_1 S/h version=7 {timeouts}", [])
        playbook.run(f"deploy dp_2 Old/h version=6 {timeouts}", [])
        yield playbook


def start(book: Playbook, name: str, *frames: str, target: str = "S/h") -> list[str]:
    return book.run(f"invoke {name} {target}", []) + book.run(f"send {name}", list(frames))


def asked_to_suspend(lines: list[str]) -> list[str]:
    return [line.split()[1] for line in lines if line.endswith("<- end of request")]


def test_distant_timer_suspends_immediately(book: Playbook) -> None:
    assert asked_to_suspend(start(book, "a", DISTANT, TIMER)) == ["a/1"]
    assert asked_to_suspend(start(book, "b", DISTANT)) == []
    assert asked_to_suspend(book.run("send b", [TIMER])) == ["b/1"]


def test_sleep_and_suspension_share_a_record(book: Playbook) -> None:
    start(book, "a", DISTANT, TIMER)
    assert "a is invoked: Input" in book.run("show a", [])[0]
    assert "Sleep" not in book.run("show a", [])[0]
    book.run("send a", ["Suspension awaiting_on { waiting_completions: 1 }"])
    assert "a is suspended: Input, Sleep(1)" in book.run("show a", [])[0]


def test_replayed_timer_suspends_immediately(book: Playbook) -> None:
    start(book, "a", DISTANT, "Suspension awaiting_on { waiting_signals: 17 }")
    book.run("end a", [])
    book.run("signal a 17 x", [])
    assert asked_to_suspend(book.run("send a", [TIMER])) == ["a/2"]


@pytest.mark.parametrize(
    "frames",
    [
        [SOON, awaiting("waiting_completions: [1, 2]")],
        [awaiting("waiting_completions: 1 waiting_signals: 17")],
        [awaiting('waiting_completions: 1 nested_futures { waiting_named_signals: "paid" }')],
        [awaiting("waiting_completions: [1, 9]")],
        [RUN, TIMER],
        [awaiting("waiting_completions: 1", has_steps=True)],
        [TIMER, RUN],
    ],
    ids=["near timer", "awakeable", "signal", "other result", "open run", "step", "outdated"],
)
def test_distant_timer_is_not_enough(book: Playbook, frames: list[str]) -> None:
    lines = start(book, "a", DISTANT, *frames) + book.run("wait 10000", [])
    assert asked_to_suspend(lines) == []


def test_early_suspension_does_not_bring_the_abort_forward(book: Playbook) -> None:
    start(book, "a", DISTANT, TIMER)
    assert book.run(f"wait {INACTIVITY_MS + ABORT_MS + DRAIN_MS - 100}", []) == []
    assert any("reset" in line for line in book.run("wait 200", []))


def test_queued_invocations_get_the_slots_of_the_longest_idle(book: Playbook) -> None:
    for name in "abc":
        start(book, name, SIGNAL)
        book.run("wait 100", [])
    book.run("send a", [SIGNAL])
    assert asked_to_suspend(book.run("wait 10000", [])) == [], "nothing is queued"
    book.run("invoke d S/h", [])
    assert asked_to_suspend(book.run(f"wait {CONTENDED_CHECK_MS}", [])) == ["b/1"]
    lines = book.run("send b", ["Suspension awaiting_on { waiting_signals: 17 }"])
    assert any("d/1 <- POST" in line for line in lines)
    assert asked_to_suspend(book.run("wait 4000", [])) == []


def test_contention_spares_short_waits_steps_and_busy_handlers(book: Playbook) -> None:
    start(book, "a", SIGNAL)
    start(book, "b", RUN, awaiting("waiting_completions: 2", has_steps=True))
    start(book, "c")
    for name in "def":
        book.run(f"invoke {name} S/h", [])
    assert asked_to_suspend(book.run(f"wait {CONTENDED_IDLE_MS - 1}", [])) == []
    assert asked_to_suspend(book.run("wait 10000", [])) == ["a/1"]


def test_old_protocol_suspends_only_under_contention_and_without_steps(book: Playbook) -> None:
    """Its SDKs don't report what they await, and run an unfinished step again without a command."""
    lines = start(book, "a", DISTANT, target="Old/h") + start(book, "b", RUN, target="Old/h")
    start(book, "c", RUN, "Suspension waiting_signals: 17", target="Old/h")
    book.run("end c", [])
    lines += book.run("signal c 17 x", []) + book.run("send c", []) + book.run("wait 10000", [])
    assert asked_to_suspend(lines) == []
    for name in "def":
        book.run(f"invoke {name} Old/h", [])
    assert asked_to_suspend(book.run(f"wait {CONTENDED_MS}", [])) == ["a/1"]


@pytest.mark.parametrize("cause", ["wait 2000", "pause a"])
def test_asking_a_hung_attempt_to_suspend_is_not_progress(book: Playbook, cause: str) -> None:
    start(book, "a", RUN)
    book.run(f"wait {INACTIVITY_MS - 1000}", [])
    assert asked_to_suspend(book.run(cause, [])) == ["a/1"]
    (session,) = book.harness.invoker.sessions()
    assert session.attempt.active_at_ms == FIRST_MS
