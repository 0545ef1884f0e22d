"""An attempt ends even if any one function fails while it is being torn down."""

from collections.abc import Callable
from contextlib import closing
from itertools import count
from types import CodeType

import pytest
from tests.compatibility.golden import frame_text
from tests.compatibility.golden.playbook import Playbook
from tests.support.injected_failures import FailurePoint, InjectedFailure

from perdure.node.invoker.attempt_stream import AttemptStream
from perdure.web.request_stream import StreamFailure

pytestmark = pytest.mark.slow

OUTPUT = ['Output value { content: "ok" }', "End"]
ERROR = ['Error code: 500 message: "down"']
Event = Callable[[AttemptStream], None]


def receive(frames: list[str]) -> Event:
    data = b"".join(map(frame_text.parse, frames))
    return lambda attempt: attempt.on_body(data)


def refuse(attempt: AttemptStream) -> None:
    attempt.on_response(404, [])


def end(attempt: AttemptStream) -> None:
    attempt.on_end()


def lose(attempt: AttemptStream) -> None:
    attempt.on_failed(StreamFailure("lost", "the connection was closed"))


# The commands that prepare each ending, and the event in which a function fails.
ENDINGS: dict[str, tuple[list[tuple[str, list[str]]], Event]] = {
    "refused": ([], refuse),
    "completed": ([("send a", [])], receive(OUTPUT)),
    "failed": ([("send a", [])], receive(ERROR)),
    "malformed": ([("send a", [])], lambda attempt: attempt.on_body(b"\xff" * 16)),
    "cut short": ([("send a", [])], end),
    "lost": ([("send a", [])], lose),
    "lost inside a message": ([("send a", []), ("send-raw a 04010000000000ff00", [])], lose),
    "closed after a failure": ([("send a", ERROR)], end),
    "lost after a failure": ([("send a", ERROR)], lose),
    "rejected by the log": ([("send a", []), ("log rejects", [])], receive(OUTPUT)),
}


def is_candidate(code: CodeType) -> bool:
    if code.co_qualname.startswith("_guarded."):
        return False
    return "/invoker/" in code.co_filename.replace("/tests/node/invoker/", "") or (
        code.co_qualname.startswith("ServiceStream.")
    )


@pytest.mark.parametrize("ending", ENDINGS)
def test_call_finishes_after_a_failure_at_any_point(ending: str) -> None:
    for index in count():
        point = FailurePoint(index, is_candidate)
        with closing(Playbook(slots=1)) as book:
            check_ending(book, ending, point)
        if not point.function:
            break
    assert index > 3


def check_ending(book: Playbook, ending: str, point: FailurePoint) -> None:
    commands, event = ENDINGS[ending]
    harness = book.harness
    book.run("deploy dp_1 O/add:exclusive version=6", [])
    book.run("invoke a O/add key=k", [])
    book.run("invoke b O/add key=k", [])
    for command in commands:
        book.run(*command)
    stream = harness.streams["a"]
    attempt = stream.listener
    stream.is_closed = event in (end, lose)

    def deliver() -> None:
        with point.armed():
            event(attempt)

    harness.run_on_loop(deliver)
    if failures := harness.loop.failures:
        # This stops a node, which then resumes from its log. It is right only for the invoker's
        # own code that runs after the attempt.
        assert isinstance(failures[0], InjectedFailure)
        assert attempt.is_settled, point.function
        return
    lines = book.run("log accepts", []) + book.run("wait 10000", [])
    assert attempt.is_settled, point.function
    assert stream.is_closed, point.function
    assert not attempt.is_busy, point.function
    if harness.streams["a"] is not stream:
        assert harness.streams["a"].name == "a/2", point.function
        lines += book.run("send a", OUTPUT) + book.run("end a", [])
    assert sum("a ended: value ok" in line for line in lines) == 1, point.function
    assert "b" in harness.streams, f"the key is still locked after {point.function} failed"
