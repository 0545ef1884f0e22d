"""``changed()`` gives consistent answers to invocations that wait while their code is replaced."""

import asyncio
from contextlib import suppress

import pytest
from tests.embed.admin_requests import admin

from perdure import App, Service, changed, signal, step, sync
from perdure.sdk.runtime.wait_comparison import WaitComparison
from perdure.sdk.serving.replay import Recording, replay

pytestmark = pytest.mark.slow

hotel = Service("GuardedHotel", elsewhere=True)
sync_hotel = sync.Service("GuardedSyncHotel", elsewhere=True)
release = {}
ledger = []


@step
async def do(effect: str) -> None:
    ledger.append(effect)


@hotel.handler
async def stay() -> object:
    return await release["body"]()


@sync_hotel.handler
def sync_stay() -> object:
    return release["body"]()


def is_new():
    """Stands for the guard, which the first release doesn't have."""
    return release["has_guard"] and changed("pay-later")


async def ask():
    return is_new()


def door(name="door"):
    return signal(name, object)


def start(durable, body, handler=stay, has_guard=False):
    ledger.clear()
    release.update(body=body, has_guard=has_guard)
    durable.serve(hotel, sync_hotel, replay="each")  # so that waiting invocations suspend
    return durable.run(handler)


def deploy(durable, body=None, has_guard=True):
    durable.settle()
    release.update(body=body or release["body"], has_guard=has_guard)


def check(durable, run):
    frames = durable._do(
        durable._engine.admin.request("GET", f"/perdure/invocations/{run.id}/replay", b"", {})
    )
    return asyncio.run(replay(App(hotel), Recording("GuardedHotel", "stay", 7, frames)))


async def visit(guest="", ask=ask):
    if not await ask():
        await do(f"early{guest}")
    await door(f"door{guest}")
    if await ask():
        await do(f"late{guest}")


def in_task(function):
    return lambda: asyncio.create_task(function())


@pytest.mark.parametrize("asking", [ask, in_task(ask)])
@pytest.mark.parametrize("wrap", [lambda function: function, in_task])
def test_loop_switches_only_between_iterations(durable, asking, wrap):
    async def body():
        for _ in range(4):
            await wrap(lambda: visit(ask=asking))()

    run = start(durable, body)
    run.signal("door")
    deploy(durable)
    run.signal("door", times=3)
    assert (run.result, ledger) == (None, ["early", "early", "late", "late"])


@pytest.mark.parametrize(
    "asking", [is_new, lambda: sync.wait(ask()), lambda: sync.wait(asyncio.gather(ask()))[0]]
)
def test_sync_loop_switches_only_between_iterations(durable, asking):
    def body():
        for _ in range(2):
            if not asking():
                sync.wait(do("early"))
            sync.wait(door())
            if asking():
                sync.wait(do("late"))

    run = start(durable, body, sync_stay)
    deploy(durable)
    run.signal("door", times=2)
    assert (run.result, ledger) == (None, ["early", "late"])


@pytest.mark.parametrize("wrap", [lambda function: function, in_task])
@pytest.mark.parametrize("nights_before", [0, 3])
def test_step_that_moves_out_of_a_loop_is_not_repeated(durable, wrap, nights_before):
    async def night():
        if not is_new():
            await do("night")
        await door()

    async def body():
        for _ in range(3):
            for _ in range(3):
                await wrap(night)()
            if release["has_guard"] and changed("pay-later"):
                await do("stay")

    run = start(durable, body)
    for _ in range(nights_before):
        run.signal("door")
    deploy(durable)
    run.signal("door", times=9 - nights_before)
    assert run.result is None
    assert ledger == ["night"] * (nights_before + 3) + ["stay"] * (2 - nights_before // 3)


def test_guard_in_a_loop_condition_switches(durable):
    async def body():
        while not is_new():
            await do("poll")
            await door()

    run = start(durable, body)
    deploy(durable)
    run.signal("door")
    assert (run.result, ledger) == (None, ["poll"])


def test_closing_guard_does_not_switch_although_it_was_reached_first(durable):
    async def body():
        for price in (0, 5):
            if price and not is_new():
                await do("early")
            await door()
            if is_new() and price:
                await do("late")

    run = start(durable, body)
    run.signal("door")
    deploy(durable)
    run.signal("door")
    assert (run.result, ledger) == (None, ["early"])


@pytest.mark.parametrize("doors", [("arrival2", "door1"), ("door1", "arrival2")])
def test_gathered_tasks_agree(durable, doors):
    async def guest(number):
        await door(f"arrival{number}")
        await visit(number)

    run = start(durable, lambda: asyncio.gather(guest(1), guest(2)))
    run.signal("arrival1")
    deploy(durable)
    for name in (*doors, "door2"):
        run.signal(name)
    assert (run.result, ledger) == ([None, None], ["early1", "early2"])


def test_loop_does_not_switch_while_another_task_is_between_its_guards(durable):
    async def guest(number, nights):
        for _ in range(nights):
            await visit(number)

    run = start(durable, lambda: asyncio.gather(guest(1, 3), guest(2, 1)))
    deploy(durable)
    for name in ("door1", "door2", "door1", "door1"):
        run.signal(name)
    assert (run.result, ledger) == ([None, None], ["early1", "early2", "early1", "late1"])


def test_invocation_on_the_old_branch_survives_a_rollback(durable):
    async def body():
        await visit()
        await do("clean")
        await door()

    run = start(durable, body)
    deploy(durable)
    run.signal("door")
    deploy(durable, has_guard=False)
    run.signal("door")
    assert (run.result, ledger) == (None, ["early", "clean"])


def test_recorded_disagreement_is_replayed_as_recorded(durable):
    async def as_earlier_releases_ran_it():
        await do("early")
        changed("pay-later")
        await door()

    async def body():
        first = is_new()
        await do("early")
        second = is_new()
        await door()
        return [first, second, is_new()]

    run = start(durable, as_earlier_releases_ran_it)
    deploy(durable, body)
    run.signal("door")
    assert run.result == [False, True, True]


async def enter():
    await do("book")
    way = await door("card" if is_new() else "key")
    await do("greet")
    return way


@pytest.mark.parametrize("actions", [(), ("resume",), ("pause", "resume")])
def test_waiting_invocation_has_passed_the_guard_even_in_a_rerun(durable, actions):
    run = start(durable, enter)
    deploy(durable)
    for action in actions:
        admin(durable, "PATCH", f"/invocations/{run.id}/{action}")
    run.signal("key", "brass")
    assert run.result == "brass"
    assert run.rerun(from_step="do#2").result == "brass"


def test_wait_outlasts_a_failed_attempt(durable):
    async def broken():
        release["body"] = enter
        raise ConnectionError

    run = start(durable, enter)
    deploy(durable, broken)
    run.signal("key", "brass")
    assert run.result == "brass"


def test_loop_of_signals_switches_after_the_pending_one(durable):
    async def body():
        return [await door("card" if is_new() else "key") for _ in range(3)]

    run = start(durable, body)
    run.signal("key", 1)
    deploy(durable)
    run.signal("card", 3)
    run.signal("key", 2)
    assert run.result == [1, 2, 3]


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_guard_after_the_wait_is_new(durable, is_cancelled):
    async def body():
        changed("unrelated")  # its result is taken out of turn
        with suppress(asyncio.CancelledError):
            await door()
        return is_new()

    run = start(durable, body)
    deploy(durable)
    run.cancel() if is_cancelled else run.signal("door")
    assert run.result is True


async def enter_retired():
    await do("book")
    assert changed("pay-later", retired=True)
    return await door("card")


def test_retired_guard_accepts_a_marker_and_records_none(durable):
    before = start(durable, enter, has_guard=True)
    deploy(durable, enter_retired)
    after = durable.run(stay)
    assert [check(durable, run).guards[0].is_recorded for run in (before, after)] == [True, False]
    for run in (before, after):
        run.signal("card", "gold")
        assert run.result == "gold"


def test_retired_guard_rejects_a_recorded_false(durable):
    run = start(durable, enter)
    deploy(durable)
    admin(durable, "PATCH", f"/invocations/{run.id}/resume")
    deploy(durable, enter_retired)
    assert 'the old branch of changed("pay-later")' in check(durable, run).problem.text


def test_retired_guard_does_not_contradict_an_earlier_false(durable):
    async def half_retired():
        if not is_new():
            await do("early")
        changed("pay-later", retired=True)
        await do("late")

    run = start(durable, visit)
    deploy(durable, half_retired)
    assert "the guard is retired" in check(durable, run).problem.text


def test_guard_after_a_retired_one_is_true_in_replays_too(durable):
    async def body():
        answers = [changed("pay-later", retired=True), changed("pay-later")]
        await do("book")
        await door()
        return answers

    run = start(durable, body)
    deploy(durable)
    run.signal("door")
    assert run.result == [True, True]


@pytest.mark.parametrize("has_arrived", [False, True])
def test_replay_compares_the_pending_wait(durable, has_arrived):
    key, card = ('signal "key"',), ('signal "card"',)
    run = start(durable, enter)
    deploy(durable)
    if has_arrived:
        admin(durable, "PATCH", f"/invocations/{run.id}/pause")
        run.signal("key")
    result = check(durable, run)
    assert result.wait == WaitComparison(True, (), key)
    assert result.guards[0].took_old_branch
    deploy(durable, enter_retired)
    assert check(durable, run).wait == WaitComparison(False, key, card)
    deploy(durable, lambda: do("book"))
    assert check(durable, run).wait == WaitComparison(False, key, ())
