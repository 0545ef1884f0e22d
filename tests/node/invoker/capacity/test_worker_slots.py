"""``DeploymentSlots`` chooses among workers with free slots."""

import asyncio
from functools import partial
from unittest.mock import patch

import pytest
from tests.support.polling import until
from tests.web.loopback import run

from perdure.node.invoker.capacity.batches import STARTS_PER_ITERATION_MAX
from perdure.node.invoker.capacity.concurrency_limiter import ConcurrencyLimiter
from perdure.node.invoker.capacity.worker_credit import WorkerCredit
from perdure.node.invoker.capacity.worker_slots import DeploymentSlots, HeldStep

HANDLER = "Videos/publish"


def no_limit() -> ConcurrencyLimiter:
    return ConcurrencyLimiter(1000, lambda: 0)


async def connect(free: dict[str, int]) -> DeploymentSlots:
    """Returns the slots of workers that have this many free, and never report any more."""
    unreported = dict(free)

    async def ask(worker: str, _: list[str]) -> dict[str, int]:
        if worker not in unreported:
            await asyncio.Event().wait()
        return {HANDLER: unreported.pop(worker)}

    slots = DeploymentSlots(ask, lambda host: [each for each in free if host in ("", each)])
    for worker in free:
        slots.add(worker, is_distant=worker == "distant")
    await until(lambda: all(each.free is not None for each in slots.workers.values()))
    return slots


def test_other_zones_get_work_only_when_this_one_is_full() -> None:
    async def work() -> None:
        slots = await connect({"full": 0, "near": 2, "distant": 10})
        chosen = []
        for attempt in range(3):
            chosen.append(slots.choose(HANDLER, has_grant=False))
            slots.on_start(chosen[-1] or "", attempt, HANDLER)
        assert chosen == ["near", "near", "distant"]
        slots.close()

    run(work)


def test_choice_examines_only_workers_that_may_be_full() -> None:
    async def work() -> None:
        slots = await connect({"small": 1, "gone": 0} | {f"large-{n}": 5 for n in range(20)})
        slots.remove("gone")
        slots.on_start("small", "first", HANDLER)
        assert slots.choose(HANDLER, has_grant=False) == "large-0"
        slots.on_end("small", "first")
        with patch.object(WorkerCredit, "has_slot") as has_slot:
            assert slots.choose(HANDLER, has_grant=False) == ""
        has_slot.assert_not_called()
        slots.close()

    run(work)


def test_a_full_worker_gets_an_untried_handler_only_as_a_last_resort() -> None:
    async def work() -> None:
        slots = await connect({"full": -2, "distant": 1})
        chosen = []
        for attempt in range(4):
            chosen.append(slots.choose(HANDLER, has_grant=False))
            slots.on_start(chosen[-1] or "", attempt, HANDLER)
        assert chosen == ["distant", "full", "full", None]
        slots.close()

    run(work)


def test_a_held_step_leaves_a_full_workers_offer_to_the_next_attempt() -> None:
    async def work() -> None:
        slots, started = await connect({"full": -1}), []
        step = HeldStep((3, 0), "full", "", lambda: started.append("displaced"))
        slots.hold(HANDLER, step, lambda: started.append("held"), no_limit())
        slots.enqueue(HANDLER, (3, 1), lambda: started.append("new"), no_limit())
        await until(lambda: bool(started))
        assert started == ["new"]
        slots.close()

    run(work)


def test_a_full_host_delays_only_its_own_invocations() -> None:
    async def work() -> None:
        slots, started = await connect({"busy": 1, "idle": 1}), []
        slots.on_start("busy", "first", HANDLER)
        assert slots.choose_on("busy", HANDLER, has_grant=False) is None
        slots.enqueue(HANDLER, (0, 0), lambda: started.append("sticky"), no_limit(), "busy")
        slots.enqueue(HANDLER, (0, 1), lambda: started.append("any"), no_limit())
        await until(lambda: bool(started))
        assert started == ["any"]
        assert slots.choose_on("", HANDLER, has_grant=False) == "idle"
        slots.on_end("busy", "first")
        await until(lambda: started == ["any", "sticky"])
        slots.close()

    run(work)


def test_a_burst_does_not_starve_a_handler_with_a_smaller_offer() -> None:
    async def work() -> None:
        slots, started = await connect({"worker": 10}), []
        slots.workers["worker"].set_offers({HANDLER: 10, "Other/ping": 1})

        def start(handler: str, attempt: object) -> None:
            started.append(handler)
            slots.on_start("worker", attempt, handler)

        for attempt in range(100):
            slots.enqueue(HANDLER, (0, attempt), partial(start, HANDLER, attempt), no_limit())
        await until(lambda: len(started) == 10)
        assert slots.choose("Other/ping", has_grant=False) is None
        slots.enqueue("Other/ping", (0, 100), partial(start, "Other/ping", "ping"), no_limit())
        for attempt in range(2):
            slots.on_end("worker", attempt)
        await until(lambda: len(started) == 12)
        assert started[10:] == [HANDLER, "Other/ping"]
        slots.close()

    run(work)


def test_handlers_with_the_same_offer_share_it() -> None:
    worker = WorkerCredit("worker", is_distant=False)
    worker.free = {"Videos/cut": 2, "Videos/encode": 2, "Other/ping": 50}
    worker.add("first", "Videos/cut")
    worker.add("second", "Other/ping")
    assert (worker.available("Videos/encode"), worker.available("Other/ping")) == (1, 48)


class FullWorkers:
    """Workers with one occupied slot each, which hold every request after the first."""

    def __init__(self, workers: int, handlers: int) -> None:
        self.ids = [f"worker-{number}" for number in range(workers)]
        self.handlers = [f"Tasks/task{number}" for number in range(handlers)]
        self.requests, self.started = [], []
        self.slots = DeploymentSlots(self.ask, lambda _: self.ids)

    async def ask(self, _: str, names: list[str]) -> dict[str, int]:
        if names:
            self.requests.append(names)
            await asyncio.Event().wait()
        return dict.fromkeys(self.handlers, 1)

    async def fill(self) -> None:
        for id in self.ids:
            self.slots.add(id)
        await until(lambda: all(each.free for each in self.slots.workers.values()))
        for id in self.ids:
            self.slots.on_start(id, "attempt", self.handlers[0])
        for handler in self.handlers * 2:
            self.slots.enqueue(handler, (3, 0), partial(self.start, handler), no_limit())
            await asyncio.sleep(0)
        await until(lambda: self.requests.count(sorted(self.handlers)) == len(self.ids))

    def start(self, handler: str) -> None:
        self.started.append(handler)
        self.slots.on_start(self.slots.choose(handler, has_grant=True), "attempt", handler)


def test_a_freed_slot_goes_to_the_next_queue_without_comparing_all() -> None:
    async def work() -> None:
        full = FullWorkers(workers=20, handlers=200)
        await full.fill()
        assert len(full.requests) < 20 * 200 / 4
        spy = {"autospec": True, "side_effect": WorkerCredit.available}
        with patch.object(WorkerCredit, "available", **spy) as available:
            for id in full.ids[:3]:
                full.slots.on_end(id, "attempt")
            await until(lambda: len(full.started) == 3)
        assert full.started == full.handlers[:3]
        assert available.call_count < 200
        full.slots.close()

    run(work)


@pytest.mark.parametrize("event", ["free slots", "deploy", "lost worker", "first worker"])
def test_a_long_queue_starts_in_order_over_several_iterations(event: str) -> None:
    async def work() -> None:
        free, started, limiter = {"worker": 200}, [], no_limit()
        slots = await connect(free)
        for age in range(200):
            if event == "first worker":
                limiter.wait_for_worker(partial(started.append, age))
            else:
                slots.enqueue(HANDLER, (3, age), partial(started.append, age), limiter)
        limiter.set_workers(1, 1000)
        if event == "deploy":
            slots.release_all()
        elif event == "lost worker":
            free.clear()
        for iteration in range(20):
            assert len(started) <= iteration * STARTS_PER_ITERATION_MAX
            await asyncio.sleep(0)
        assert started == [*range(200)]
        slots.close()

    run(work)


def test_workers_are_told_once_which_handlers_have_steps() -> None:
    async def work() -> None:
        requests = []

        async def ask(worker: str, names: list[str]) -> dict[str, int]:
            if worker == "new":
                requests.append(names)
            return {HANDLER: 0, "Other/ping": -1}

        slots = DeploymentSlots(ask, lambda _: ["new"])
        slots.add("old")
        await until(lambda: slots.workers["old"].free is not None)
        slots.add("new")
        slots.enqueue(HANDLER, (3, 0), pytest.fail, no_limit())
        await until(lambda: len(requests) >= 2)
        assert requests[:2] == [[f"+{HANDLER}"], [HANDLER]]
        slots.close()

    run(work)


class NeverSilent:
    last_activity, is_busy, is_unsent = float("inf"), False, False


def test_attempts_that_waited_for_a_slot_take_turns_at_the_limiter() -> None:
    async def work() -> None:
        slots, limiter = await connect({"worker": 100}), ConcurrencyLimiter(2, lambda: 0)
        started, attempts = [], []

        def start(name: str) -> None:
            started.append(name)
            attempts.append(NeverSilent())
            limiter.mark_busy(attempts[-1])

        for age in range(50):
            slots.enqueue(HANDLER, (0, age), partial(start, "burst"), limiter)
        await until(lambda: bool(started))
        limiter.enqueue("Other/ping", partial(start, "ping"))
        for attempt in attempts[:2]:
            limiter.mark_idle(attempt)
        await until(lambda: "ping" in started)
        assert started == ["burst", "burst", "burst", "ping"]
        slots.close()

    run(work)


def test_a_queue_without_a_usable_worker_still_observes_the_limiter() -> None:
    async def work() -> None:
        free, started = {"worker": 0}, []
        slots, limiter = await connect(free), ConcurrencyLimiter(2, lambda: 0)

        def start() -> None:
            started.append(NeverSilent())
            limiter.mark_busy(started[-1])

        for age in range(50):
            slots.enqueue(HANDLER, (0, age), start, limiter)
        free.clear()
        await until(lambda: bool(started))
        assert len(started) == 2
        slots.close()

    run(work)


def test_an_attempt_that_waits_for_a_connection_stays_busy() -> None:
    async def work() -> None:
        limiter, started = ConcurrencyLimiter(2, lambda: 0), []
        unsent, silent = NeverSilent(), NeverSilent()
        unsent.is_unsent = True
        for attempt in (unsent, silent):
            attempt.last_activity = float("-inf")
            limiter.mark_busy(attempt)
        limiter.enqueue(HANDLER, lambda: started.append(True))
        await until(lambda: bool(started))
        assert (unsent.is_busy, silent.is_busy) == (True, False)

    run(work)
