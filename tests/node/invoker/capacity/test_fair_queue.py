"""Slots: which invocations wait for one, which need none, and the turns of handlers."""

from collections.abc import Iterator
from contextlib import closing

import pytest
from tests.compatibility.golden.playbook import Playbook

from perdure.node.invoker.capacity.fair_queue import SlotPool
from perdure.node.invoker.invoker import Invoker

SLOTS = 2
OUTPUT = ('Output value { content: "ok" }', "End")


@pytest.fixture
def book() -> Iterator[Playbook]:
    with closing(Playbook(SLOTS)) as playbook:
        playbook.run("deploy dp_1 S/h version=6 inactivity=1000 abort=2000", [])
        yield playbook


def send(book: Playbook, name: str, *frames: str) -> list[str]:
    return book.run(f"send {name}", list(frames))


def requests(lines: list[str]) -> list[str]:
    """Returns the attempts that were started."""
    return [line.split()[1] for line in lines if " <- POST " in line]


def test_queued_invocations_start_in_order(book: Playbook) -> None:
    started = [requests(book.run(f"invoke {name} S/h", [])) for name in "abcd"]
    assert started == [["a/1"], ["b/1"], [], []]
    statistics = book.harness.invoker.statistics()
    assert (statistics.running, statistics.queued) == (2, 2)
    assert requests(send(book, "b", *OUTPUT)) == ["c/1"]
    assert requests(send(book, "a", *OUTPUT)) == ["d/1"]


def test_hanging_service_does_not_block_others(book: Playbook) -> None:
    """Callers that hold all slots would otherwise wait for handlers without one."""
    book.run("deploy dp_2 T/h version=6", [])
    for name in "abc":
        book.run(f"invoke {name} S/h", [])
    assert requests(book.run("invoke t T/h", [])) == ["t/1"]
    assert requests(book.run("invoke u T/h", [])) == [], "the guaranteed share is one slot"
    assert requests(send(book, "t", *OUTPUT)) == ["u/1"]
    assert fail(book, "u") == []
    assert requests(book.run("wait 1000", [])) == ["u/2"], "the retry gets the guaranteed slot too"


def test_callers_do_not_block_other_handlers_of_their_service(book: Playbook) -> None:
    book.run("deploy dp_1 S/h S/i version=6", [])
    for name in "abc":
        book.run(f"invoke {name} S/h", [])
    assert requests(book.run("invoke called S/i", [])) == ["called/1"]


def test_handlers_take_turns(book: Playbook) -> None:
    """One handler's backlog doesn't delay another handler."""
    book.run("deploy dp_2 T/h version=6", [])
    for name in "abcdef":
        book.run(f"invoke {name} S/h", [])
    for name in "tuv":
        book.run(f"invoke {name} T/h", [])
    assert requests(send(book, "a", *OUTPUT)) == []
    assert requests(send(book, "b", *OUTPUT)) == ["c/1"]
    assert requests(send(book, "t", *OUTPUT)) == ["u/1"]
    assert requests(send(book, "c", *OUTPUT)) == ["d/1"]
    assert book.harness.invoker.statistics().queued == 3


def test_suspended_and_paused_invocations_hold_no_slot(book: Playbook) -> None:
    for name in "abcd":
        book.run(f"invoke {name} S/h", [])
    assert requests(send(book, "a", "Suspension waiting_signals: 17")) == ["c/1"]
    book.run("pause b", [])
    assert requests(send(book, "b", "Suspension waiting_signals: 1")) == ["d/1"]
    book.run("end b", [])
    assert requests(book.run("resume b", [])) == []
    assert requests(send(book, "d", *OUTPUT)) == ["b/2"]


def fail(book: Playbook, name: str) -> list[str]:
    """Fails an attempt and closes its stream."""
    started = requests(send(book, name, 'Error code: 500 message: "no"'))
    return started + requests(book.run(f"end {name}", []))


def test_invocation_that_backs_off_holds_no_slot(book: Playbook) -> None:
    """If a service is down, all its invocations back off."""
    for name in "abcd":
        book.run(f"invoke {name} S/h", [])
    assert fail(book, "a") == ["c/1"]
    assert fail(book, "b") == ["d/1"]
    statistics = book.harness.invoker.statistics()
    assert (statistics.running, statistics.backing_off) == (4, 2)
    assert statistics.acquired - statistics.released == SLOTS
    assert requests(book.run("wait 1000", [])) == [], "there is no free slot"
    book.run("invoke e S/h", [])
    assert requests(send(book, "c", *OUTPUT)) == ["a/2"]
    assert requests(send(book, "d", *OUTPUT)) == ["b/2"]
    assert fail(book, "a") == ["e/1"]


def test_retry_that_waits_for_a_slot_can_be_paused_and_killed(book: Playbook) -> None:
    for name in "abcd":
        book.run(f"invoke {name} S/h", [])
    assert fail(book, "a") + fail(book, "b") == ["c/1", "d/1"]
    book.run("wait 1000", [])
    book.run("pause a", [])
    assert book.harness.engines.status(book.harness.names["a"]) == "paused"
    book.run("kill b", [])
    assert requests(send(book, "c", *OUTPUT)) + requests(send(book, "d", *OUTPUT)) == []
    statistics = book.harness.invoker.statistics()
    assert statistics.acquired == statistics.released


def test_limit_of_sessions_that_back_off_is_per_handler(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("perdure.node.invoker.invoker.BACKING_OFF_MAX", 0)
    with closing(Playbook(SLOTS)) as book:
        book.run("deploy dp_1 S/h T/h version=6", [])
        for name in "abc":
            book.run(f"invoke {name} S/h", [])
        assert fail(book, "a") + fail(book, "b") == []
        assert requests(book.run("invoke t T/h", [])) == ["t/1"]
        send(book, "t", *OUTPUT)
        assert requests(book.run("kill a", [])) == ["c/1"]


def test_killed_invocation_leaves_the_queue(book: Playbook) -> None:
    for name in "abcd":
        book.run(f"invoke {name} S/h", [])
    book.run("kill c", [])
    assert requests(send(book, "a", *OUTPUT)) == ["d/1"]


def test_queued_invocation_paused_and_resumed_runs_once(book: Playbook) -> None:
    for name in "abc":
        book.run(f"invoke {name} S/h", [])
    book.run("pause c", [])
    assert (
        book.harness.engines.status(book.harness.names["c"]) == "paused"
    )  # although it has no slot
    book.run("resume c", [])
    assert requests(send(book, "a", *OUTPUT)) == ["c/1"]
    assert requests(send(book, "b", *OUTPUT)) == []


def test_queued_invocation_pauses_although_the_log_refused_it_first(book: Playbook) -> None:
    for name in "abc":
        book.run(f"invoke {name} S/h", [])
    book.run("log rejects", [])
    book.run("pause c", [])
    book.run("log accepts", [])
    assert requests(send(book, "a", *OUTPUT)) == []
    assert book.harness.engines.status(book.harness.names["c"]) == "paused"


def test_pause_is_retried_while_the_log_refuses_it(
    book: Playbook,
) -> None:
    book.run("invoke a S/h", [])
    send(book, "a", 'Error code: 500 message: "no"')
    book.run("end a", [])
    book.run("log rejects", [])
    book.run("pause a", [])
    book.run("wait 2500", [])
    assert book.harness.engines.status(book.harness.names["a"]) == "invoked"
    book.run("log accepts", [])
    assert requests(book.run("wait 1000", [])) == []
    assert book.harness.engines.status(book.harness.names["a"]) == "paused"


def test_new_leader_completes_a_pause(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    book.run("pause a", [])
    harness = book.harness
    id = harness.names["a"]
    session = harness.engines.session(id)
    harness.invoker.stop()
    harness.invoker = harness.run_on_loop(lambda: Invoker(harness.ports))
    harness.run_on_loop(lambda: harness.invoker.start(id, session))
    assert requests(book.run("wait 0", [])) == []
    assert harness.engines.status(id) == "paused"


def test_shares_of_hosts_are_bounded() -> None:
    slots = SlotPool(1000)
    queues = [f"S/h@host-{number}" for number in range(5000)]
    for queue in queues:
        while slots.is_available(queue):
            slots.acquire(queue)
    assert [slots.held_by(queues[number]) for number in (0, 1, 500, 4999)] == [1000, 10, 1, 0]
    assert slots.acquired == 3000
    assert slots.is_available("S/h")
