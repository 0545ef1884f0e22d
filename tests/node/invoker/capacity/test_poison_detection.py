"""The order in which suspects get their turns, and when they stop being suspects."""

import asyncio

import pytest

from perdure.engine.tables.invocations import Worker
from perdure.node.invoker.capacity import poison_detection
from perdure.node.invoker.capacity.poison_detection import (
    ISOLATED_WORKERS_MAX,
    CrashHistory,
    IsolatedWorker,
    PoisonDetector,
    RunPermit,
)
from perdure.proto.supervision import RunningStep

DEAD = Worker("dead", "dp")


@pytest.fixture(autouse=True)
def no_poll_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(poison_detection, "WORKER_POLL_MS", 0)


class Suspect:
    def __init__(self, queue: PoisonDetector, age_ms: int, last: Worker = DEAD) -> None:
        self.deaths = CrashHistory(age_ms)
        self.deaths.add(Worker("earlier", "dp"))
        self.deaths.add(last)
        self.turn: RunPermit | None = None
        self.starts = 0
        self.queued = queue.enqueue(
            "dp", self.deaths, self._start, self._give, lambda: self.turn is not None
        )

    def _start(self) -> None:
        self.starts += 1

    def _give(self, turn: RunPermit) -> None:
        self.turn = turn


async def isolate(deployment: str, machine: str) -> IsolatedWorker:
    return IsolatedWorker(Worker("isolated", deployment), asyncio.Future())


async def settle() -> None:
    for _ in range(10):
        await asyncio.sleep(0)


def test_youngest_suspects_each_get_their_own_worker() -> None:
    async def scenario() -> None:
        queue = PoisonDetector(isolate)
        oldest, *others = (Suspect(queue, 9 - n) for n in range(ISOLATED_WORKERS_MAX + 1))
        await settle()
        turns = {each.turn for each in others}
        assert oldest.turn is None and len(turns - {None}) == ISOLATED_WORKERS_MAX
        freed, others[0].turn = others[0].turn, None
        await settle()
        assert oldest.turn == freed

    asyncio.run(scenario())


def test_suspects_run_one_at_a_time_without_isolation() -> None:
    async def unsupported(deployment: str, machine: str) -> None:
        await asyncio.sleep(0)

    async def scenario() -> None:
        queue = PoisonDetector(unsupported)
        waiting = [Suspect(queue, age_ms) for age_ms in range(6)]
        for number, suspect in enumerate(waiting):
            await settle()
            assert [each.starts for each in waiting] == [1] * (number + 1) + [0] * (5 - number)
            assert suspect.turn == RunPermit(None)
            suspect.turn = None

    asyncio.run(scenario())


def test_suspects_choose_their_route_again_if_there_is_no_worker() -> None:
    async def unreachable(deployment: str, machine: str) -> None:
        raise ConnectionError

    async def scenario() -> None:
        queue = PoisonDetector(unreachable)
        waiting = [Suspect(queue, age_ms) for age_ms in range(6)]
        await settle()
        assert [(each.starts, each.turn) for each in waiting] == [(1, None)] * 6

    asyncio.run(scenario())


def test_finding_the_culprit_releases_the_suspects_of_the_same_death_once() -> None:
    async def scenario() -> None:
        queue = PoisonDetector(isolate)
        culprit, *_ = [Suspect(queue, 0) for _ in range(ISOLATED_WORKERS_MAX)]
        bystander, unrelated = Suspect(queue, 1), Suspect(queue, 1, Worker("other", "dp"))
        await settle()
        culprit.deaths.add_crash("died with SIGSEGV", None)
        queue.on_culprit(culprit.deaths)
        assert (bystander.starts, bystander.deaths.is_suspect) == (1, False)
        assert (unrelated.starts, unrelated.deaths.is_suspect) == (0, True)
        assert Suspect(queue, 1).queued is None
        bystander.deaths.add(DEAD)
        assert bystander.deaths.is_suspect and not bystander.deaths.release(DEAD.id)

    asyncio.run(scenario())


@pytest.mark.parametrize("has_limit", [False, True])
def test_only_a_step_without_a_limit_is_paused_after_three_crashes(has_limit: bool) -> None:
    deaths = CrashHistory(0)
    for attempts in (1, 2, 3):
        assert not deaths.is_culprit
        step = RunningStep(
            invocation="inv",
            completion=1,
            name="work",
            attempts=attempts,
            has_limit=has_limit,
            retry_ms=0,
        )
        deaths.add_crash("died with SIGSEGV", step)
    assert deaths.is_culprit is not has_limit


def test_losing_the_same_worker_repeatedly_counts_as_one_crash() -> None:
    deaths = CrashHistory(0)
    for _ in range(5):
        deaths.add(DEAD)
    assert (deaths.count, deaths.is_suspect) == (1, False)


def test_only_workers_that_have_come_back_are_forgotten() -> None:
    deaths = CrashHistory(0)
    for worker in (Worker("a", "dp"), DEAD, Worker("b", "dp")):
        deaths.add(worker)
    deaths.forget_survivors(lambda worker: worker == DEAD)
    assert (deaths.count, deaths.count_as_suspect) == (1, 0)
    deaths.add(Worker("a", "dp"))
    assert deaths.is_suspect
