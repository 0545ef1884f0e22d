"""The limit on busy attempts: which attempts wait to start, and for which others."""

from collections.abc import Iterator
from contextlib import closing

import msgspec
import pytest
from tests.compatibility.golden.playbook import Playbook

from perdure.core.limits import (
    ATTEMPTS_BUSY_SILENCE_MS_MAX,
    ATTEMPTS_BUSY_SILENCE_MS_MIN,
    UNSENT_BYTES_MAX,
)
from perdure.node.registry.model import Function

BUSY_MAX = 2
OUTPUT = ('Output value { content: "ok" }', "End")


@pytest.fixture
def book() -> Iterator[Playbook]:
    with closing(Playbook(busy_max=BUSY_MAX)) as playbook:
        playbook.run("deploy dp_1 S/h S/i version=6 inactivity=60000 abort=60000", [])
        yield playbook


def send(book: Playbook, name: str, *frames: str) -> list[str]:
    return book.run(f"send {name}", list(frames))


def invoke(book: Playbook, names: str) -> list[str]:
    return [line for name in names for line in requests(book.run(f"invoke {name} S/h", []))]


def requests(lines: list[str]) -> list[str]:
    """Returns the attempts that were started."""
    return [line.split()[1] for line in lines if " <- POST " in line]


def wait(book: Playbook, duration_ms: int) -> list[str]:
    return requests(book.run(f"wait {duration_ms}", []))


def waiting(book: Playbook) -> int:
    return book.harness.invoker.statistics().held_back


def test_waiting_attempts_start_in_order(book: Playbook) -> None:
    assert invoke(book, "abcde") == ["a/1", "b/1"]
    assert waiting(book) == 3
    statistics = book.harness.invoker.statistics()
    assert (statistics.running, statistics.held_back, statistics.queued) == (5, 3, 0)
    assert requests(send(book, "b", *OUTPUT)) == ["c/1"]
    assert requests(send(book, "a", *OUTPUT)) == ["d/1"]
    assert requests(send(book, "c", "Suspension waiting_signals: 17")) == ["e/1"]
    assert waiting(book) == 0


def test_another_handler_does_not_wait_behind_a_burst(book: Playbook) -> None:
    assert invoke(book, "abcdefgh") == ["a/1", "b/1"]
    assert requests(book.run("invoke other S/i", [])) == []
    started = [requests(send(book, name, *OUTPUT)) for name in "abc"]
    assert started == [["c/1"], ["other/1"], ["d/1"]]


def test_failed_or_lost_attempt_lets_another_start(book: Playbook) -> None:
    assert invoke(book, "abcd") == ["a/1", "b/1"]
    assert requests(send(book, "a", 'Error code: 500 message: "no"')) == ["c/1"]
    assert "d/1" in requests(book.run("fail b lost", []))


def test_killed_attempt_lets_another_start(book: Playbook) -> None:
    assert invoke(book, "abc") == ["a/1", "b/1"]
    assert requests(book.run("kill a", [])) == ["c/1"]


def test_silent_attempts_let_others_start(book: Playbook) -> None:
    assert invoke(book, "abcdef") == ["a/1", "b/1"]
    assert wait(book, ATTEMPTS_BUSY_SILENCE_MS_MAX // 2) == []
    started: list[str] = []
    for _ in range(2):
        started += wait(book, 2 * ATTEMPTS_BUSY_SILENCE_MS_MAX)
    assert started == ["c/1", "d/1", "e/1", "f/1"]


def test_nested_calls_do_not_deadlock(book: Playbook) -> None:
    assert invoke(book, "ab") == ["a/1", "b/1"]
    call = 'Call service_name: "S" handler_name: "i"'
    ids = "invocation_id_notification_idx: 1 result_completion_id: 2"
    assert requests(send(book, "a", f"{call} {ids}")) == ["i/1"], "at once"
    assert requests(send(book, "b", f"{call} {ids}")) == ["i2/1"]
    assert invoke(book, "c") == [], "the called handlers are busy"
    assert "a/1 <- CallCompletion" in "".join(send(book, "i", *OUTPUT))
    assert "b/1 <- CallCompletion" in "".join(send(book, "i2", *OUTPUT))


def test_called_handler_waits_for_busy_attempts_but_not_for_its_caller(book: Playbook) -> None:
    assert invoke(book, "abc") == ["a/1", "b/1"]
    call = 'Call service_name: "S" handler_name: "i"'
    ids = "invocation_id_notification_idx: 1 result_completion_id: 2"
    assert requests(send(book, "a", f"{call} {ids}")) == ["c/1"], "the first in the queue"
    assert requests(send(book, "b", *OUTPUT)) == ["i/1"]
    send(book, "i", *OUTPUT)
    assert invoke(book, "d") == [], "a got its result and continues"


def test_awaiting_attempt_is_idle_unless_its_own_step_runs() -> None:
    with closing(Playbook(busy_max=1)) as book:
        book.run("deploy dp_1 S/h version=7", [])
        assert invoke(book, "ab") == ["a/1"]
        awaiting = (
            "AwaitingOn awaiting_on { waiting_completions: 1 combinator_type: FIRST_COMPLETED }"
        )
        assert requests(send(book, "a", "Run result_completion_id: 1", awaiting)) == []
        done = 'ProposeRunCompletion result_completion_id: 1 value: "v"'
        assert requests(send(book, "a", done)) == []
        signal = "AwaitingOn awaiting_on { waiting_signals: 17 combinator_type: FIRST_COMPLETED }"
        assert requests(send(book, "a", signal)) == ["b/1"]


def test_attempt_with_new_activity_is_busy_again(book: Playbook) -> None:
    assert invoke(book, "a") == ["a/1"]
    wait(book, 2 * ATTEMPTS_BUSY_SILENCE_MS_MAX)
    assert invoke(book, "bc") == ["b/1", "c/1"]  # a is idle
    send(book, "a", "Run result_completion_id: 1")
    send(book, "b", *OUTPUT)
    assert invoke(book, "d") == [], "a and c"
    assert requests(send(book, "a", *OUTPUT)) == ["d/1"]


def test_active_attempts_stay_busy(book: Playbook) -> None:
    assert invoke(book, "abc") == ["a/1", "b/1"]
    for number in range(10):
        for name in "ab":
            assert requests(send(book, name, f"Run result_completion_id: {number + 1}")) == []
        assert wait(book, ATTEMPTS_BUSY_SILENCE_MS_MAX // 2) == []


@pytest.mark.slow
def test_silence_limit_follows_the_response_time(book: Playbook) -> None:
    for number in range(100):
        name = f"n{number}"
        assert requests(book.run(f"invoke {name} S/h", [])) == [f"{name}/1"]
        send(book, name, *OUTPUT)
    assert invoke(book, "abcd") == ["a/1", "b/1"]
    assert wait(book, 2 * ATTEMPTS_BUSY_SILENCE_MS_MIN) == ["c/1", "d/1"]


def test_waiting_invocation_that_is_killed_or_paused_does_not_start(book: Playbook) -> None:
    assert invoke(book, "abcdef") == ["a/1", "b/1"]
    book.run("kill c", [])
    book.run("pause d", [])
    assert book.harness.engines.status(book.harness.names["d"]) == "paused"
    assert waiting(book) == 2
    assert requests(send(book, "a", *OUTPUT)) == ["e/1"]
    assert requests(send(book, "b", *OUTPUT)) == ["f/1"]
    assert requests(book.run("resume d", [])) == []
    assert requests(send(book, "e", *OUTPUT)) == ["d/1"]


def test_entries_added_while_waiting_are_replayed(book: Playbook) -> None:
    assert invoke(book, "abc") == ["a/1", "b/1"]
    book.run("signal c 17 hello", [])
    lines = send(book, "a", *OUTPUT)
    assert requests(lines) == ["c/1"]
    assert "known 2" in "".join(lines)


def test_waiting_start_is_not_counted_as_an_attempt(book: Playbook) -> None:
    invoke(book, "abc")
    run = book.harness.invoker.session_of(book.harness.names["c"])
    assert run is not None
    assert (run.attempt_count, run.statistics().is_running) == (0, False)


def test_no_attempt_starts_while_the_service_has_much_unread_data(book: Playbook) -> None:
    """A service that hangs would otherwise fill the memory of the node."""
    harness = book.harness
    route = harness.catalogue.latest("S", "h")
    assert route is not None
    limiter = harness.run_on_loop(lambda: harness.ports.limiters.of(route))
    limiter.add_sent(UNSENT_BYTES_MAX)
    assert invoke(book, "a") == ["a/1"], "its request exceeds the limit"
    harness.unsent_bytes = UNSENT_BYTES_MAX + 1
    assert invoke(book, "b") == []
    assert wait(book, 10_000) == []
    harness.unsent_bytes = 0
    assert wait(book, 2 * ATTEMPTS_BUSY_SILENCE_MS_MAX) == ["b/1"]


def test_no_function_is_called_while_much_data_waits_for_threads(book: Playbook) -> None:
    harness = book.harness
    deployment = harness.registry.deployments["dp_1"]
    function = Function("arn:aws:lambda:eu-central-1:123456789012:function:f:1")
    harness.register(
        msgspec.structs.replace(deployment, function=function), list(deployment.services.values())
    )
    assert invoke(book, "abc") == ["a/1", "b/1", "c/1"], "functions are never busy"
    route = harness.catalogue.latest("S", "h")
    assert route is not None
    harness.run_on_loop(lambda: harness.ports.limiters.of(route)).add_sent(UNSENT_BYTES_MAX)
    harness.unsent_bytes = UNSENT_BYTES_MAX + 1
    assert invoke(book, "d") == []
    harness.unsent_bytes = 0
    assert wait(book, 2 * ATTEMPTS_BUSY_SILENCE_MS_MAX) == ["d/1"]


def test_stopped_invoker_starts_no_attempt(book: Playbook) -> None:
    invoke(book, "abc")
    book.harness.run_on_loop(book.harness.invoker.stop)
    assert waiting(book) == 0
    assert wait(book, 10 * ATTEMPTS_BUSY_SILENCE_MS_MAX) == []
