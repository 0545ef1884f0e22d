"""The warning about long journals, and the limit on their length."""

from collections.abc import Iterator
from contextlib import closing

import pytest
from msgspec.structs import force_setattr
from tests.compatibility.golden.playbook import Playbook

from perdure.node.invoker import long_journals
from perdure.node.invoker.long_journals import LongJournals

LONG = 5
SUSPENSION = "Suspension waiting_signals: 17"


@pytest.fixture
def book(monkeypatch: pytest.MonkeyPatch) -> Iterator[Playbook]:
    monkeypatch.setattr(long_journals, "LONG_JOURNAL_ENTRIES", LONG)
    with closing(Playbook(2)) as playbook:
        playbook.run("deploy dp_1 S/h version=6", [])
        playbook.run("invoke a S/h", [])
        yield playbook


def set_limit(book: Playbook, entries_max: int) -> None:
    force_setattr(book.harness.ports, "long_journals", LongJournals(entries_max))


def run_steps(book: Playbook, ids: range) -> list[str]:
    lines: list[str] = []
    for id in ids:
        result = f'ProposeRunCompletion result_completion_id: {id} value: "x"'
        lines += book.run("send a", [f"Run result_completion_id: {id}", result])
    return lines


def suspend_and_resume(book: Playbook) -> list[str]:
    book.run("send a", [SUSPENSION])
    return book.run("end a", []) + book.run("signal a 17 x", [])


def test_long_journal_is_reported_once_and_continues(
    book: Playbook, caplog: pytest.LogCaptureFixture
) -> None:
    run_steps(book, range(1, 2))
    assert not book.harness.invoker.statistics().long_journals
    run_steps(book, range(2, 6))
    assert any("a/2 <- POST" in line for line in suspend_and_resume(book))
    assert list(book.harness.invoker.statistics().long_journals) == ["S/h"]
    assert caplog.text.count("invoker.journal.long") == 1
    book.run("send a", ['Output value { content: "ok" }', "End"])
    assert not book.harness.invoker.statistics().long_journals


def test_limit_lets_the_step_finish_and_then_pauses(book: Playbook) -> None:
    set_limit(book, 4)
    run_steps(book, range(1, 2))
    lines = book.run("send a", ["Run result_completion_id: 2"]) + book.run("wait 1000", [])
    assert [line.split(maxsplit=1)[1] for line in lines] == ["a/1 <- end of request"]
    book.run("send a", ['ProposeRunCompletion result_completion_id: 2 value: "x"'])
    assert not any("POST" in line for line in suspend_and_resume(book))
    shown = "\n".join(book.run("show a", []))
    assert "is paused" in shown and "RunCompletion(2)" in shown and "journal-entries-max" in shown
    set_limit(book, 100)
    assert any("a/2 <- POST" in line for line in book.run("resume a", []))


def test_cancelled_invocation_may_clean_up_beyond_the_limit(book: Playbook) -> None:
    set_limit(book, 3)
    run_steps(book, range(1, 2))
    suspend_and_resume(book)
    assert any("a/2 <- POST" in line for line in book.run("cancel a", []))
    assert not any("end of request" in line for line in run_steps(book, range(2, 4)))
