"""Changes of an invocation between two reads."""

import io

from rich.console import Console

from perdure.cli.admin_client import Document
from perdure.cli.invocations.invocation_timeline import Timeline, time_ms
from perdure.cli.invocations.invocation_watch import describe, render

AT = "2026-01-02T03:04:0{}.000Z"


def look(status: str, *journal: Document, **facts: object) -> Document:
    return {
        "id": "inv_1",
        "target": "Shop/sell",
        "status": status,
        "journal": list(journal),
        "events": [],
        **facts,
    }


def entry(index: int, type_: str, **facts: object) -> Document:
    shown: Document = {"index": index, "type": type_, "appended_at": AT.format(index)}
    return {**shown, "is_command": not type_.endswith("Completion"), **facts}


def kinds(changes: list[Document]) -> list[object]:
    return [change["change"] for change in changes]


def test_each_change_is_reported_once() -> None:
    timeline = Timeline()
    call = entry(1, "Call", completion_ids=[1, 2], target="Till/add")
    page = look("running", entry(0, "Input"), call)
    assert kinds(timeline.update(page)) == ["step", "step", "state"]
    assert timeline.update(look("running")) == []
    event: Document = {"event": "suspended", "at": AT.format(2), "after_index": 1}
    asleep = look("suspended", awaiting={"combinator": 0, "completions": [2]}, events=[event])
    changes = timeline.update(asleep)
    assert kinds(changes) == ["event", "state"]
    assert timeline.update(asleep) == []
    assert describe(changes[1], timeline) == "is suspended waiting for Call Till/add (entry 1)"
    assert not timeline.is_over


def test_command_and_completion_are_one_step() -> None:
    timeline = Timeline()
    call = entry(1, "Call", completion_ids=[1, 2])
    first = entry(2, "CallInvocationIdCompletion", completion_ids=[1])
    timeline.update(look("running", entry(0, "Input"), call, first))
    assert [step.is_waiting for step in timeline.steps] == [False, True]
    no: Document = {"code": 409, "message": "no"}
    timeline.update(look("running", entry(5, "CallCompletion", completion_ids=[2], failure=no)))
    assert timeline.steps[1].is_waiting  # some entries are not read yet
    missing = [entry(3, "Signal", signal_index=17), entry(4, "Run", completion_ids=[3])]
    end = entry(5, "CallCompletion", completion_ids=[2], failure=no)
    timeline.update(look("running", *missing, end))
    assert (timeline.steps[1].took_ms, timeline.steps[1].failure) == (4000, no)
    assert [step.entry["type"] for step in timeline.steps] == ["Input", "Call", "Signal", "Run"]


def test_end_is_reported_after_last_entry() -> None:
    timeline = Timeline()
    result: Document = {"kind": "failure", "code": 409, "message": "killed"}
    whole = {"completed_at": AT.format(9), "result": result}
    first = look("completed", entry(0, "Input"), next_from=1, **whole)
    assert kinds(timeline.update(first)) == ["step"]
    assert not timeline.is_over
    changes = timeline.update(look("completed", entry(1, "Output"), **whole))
    assert kinds(changes) == ["step", "state", "ended"]
    assert describe(changes[2], timeline) == "2026-01-02T03:04:09.000Z ended: killed"
    assert timeline.is_over


def test_end_shows_the_stored_outcome() -> None:
    result: Document = {"kind": "failure", "code": 409, "message": "canceled"}
    failed: Document = {"change": "ended", "result": {**result, "outcome": "failed"}}
    assert describe(failed, Timeline()).endswith("ended: failed [409] canceled")
    cancelled = {**result, "outcome": "cancelled"}
    changes = Timeline().update(look("completed", result=cancelled, cancel_reason="deadline"))
    assert describe(changes[-1], Timeline()).endswith("ended: cancelled (deadline)")


def test_end_without_retention() -> None:
    timeline = Timeline()
    timeline.update(look("scheduled"))
    assert kinds(timeline.mark_gone()) == ["gone"]
    assert timeline.is_over
    assert "its result is not retained" in screen(timeline)


def screen(timeline: Timeline, height: int = 30) -> str:
    console = Console(file=io.StringIO(), width=120)
    with console.capture() as capture:
        console.print(render(timeline, time_ms(AT.format(9)), height))
    return capture.get()


def test_screen_shows_steps_and_events() -> None:
    timeline = Timeline()
    sleep = entry(1, "Sleep", completion_ids=[1], wake_up_at=AT.format(9))
    failure: Document = {"code": 500, "error_code": "RT0007", "message": "no\x1b[2J"}
    retrying: Document = {
        "retry_count": 2,
        "attempt_count": 3,
        "last_failure": failure,
        "next_retry_at": "2026-01-02T03:04:12.500Z",
        "is_pausing": True,
        "is_cancelling": True,
        "events": [{"event": "transient_error", "at": AT.format(8), "failure": failure}],
    }
    timeline.update(look("backing-off", entry(0, "Input"), sleep, **retrying))
    text = screen(timeline)
    for words in (
        "Shop/sell  failing",
        "pausing, cancelling, attempt 3, 2 retries",
        "next attempt in 3s 500ms",
        "[RT0007] no",
        "wake up at 2026-01-02T03:04:09.000Z",
        "8s",
        "attempt failed",
    ):
        assert words in text
    assert "\x1b[2J" not in text


def test_long_failure_leaves_room_for_steps() -> None:
    timeline = Timeline()
    failure: Document = {"code": 500, "message": "<p>bad gateway</p>\n" * 200}
    event: Document = {"event": "transient_error", "at": AT.format(8), "failure": failure}
    run = entry(1, "Run", completion_ids=[1], failure=failure)
    timeline.update(look("backing-off", run, last_failure=failure, events=[event] * 3))
    timeline.update(look("backing-off", entry(0, "Input"), run, last_failure=failure))
    text = screen(timeline)
    assert "attempt failed" in text and "Step" in text
    assert len(text.splitlines()) <= 10


def test_step_that_is_recorded_with_its_result_shows_an_upper_bound() -> None:
    timeline = Timeline()
    done = entry(1, "RunCompletion", completion_ids=[1], appended_at=AT.format(0))
    timeline.update(look("running", entry(0, "Run", completion_ids=[1]), done))
    assert "≤50ms" in screen(timeline)


def test_screen_shows_latest_steps() -> None:
    timeline = Timeline()
    timeline.update(look("running", *(entry(index, "SetState") for index in range(9))))
    text = screen(timeline, height=10)
    assert "(4 earlier steps)" in text
    assert text.count("SetState") == 5


def test_journal_is_read_again_if_the_invocation_continued_between_polls() -> None:
    timeline = Timeline()
    kept = entry(0, "Input"), entry(1, "Call", completion_ids=[1, 2], target="Till/add")
    timeline.update(look("running", *kept, entry(2, "Run", completion_ids=[3])))
    failure = {"at": AT.format(3), "code": 500, "message": "the till is closed"}
    facts = {"continued_at": AT.format(8), "first_failure": failure}
    (change,) = timeline.update(look("completed", **facts))
    assert describe(change, timeline).endswith("[500] the till is closed")
    assert (timeline.next_index, timeline.is_over) == (0, False)
    result = entry(2, "CallCompletion", completion_ids=[2])
    changes = timeline.update(look("completed", *kept, result, **facts))
    assert kinds(changes) == ["step", "step", "step", "state", "ended"]
    assert [step.is_waiting for step in timeline.steps] == [False, False]
