"""A wait that takes a signal after the handler has abandoned it is reported."""

import asyncio
import re

import pytest
from tests.embed.admin_requests import admin

from perdure import Service, signal, sync
from perdure.sdk.detectors import guard

tower = Service("AbandonedWaits", elsewhere=True)
sync_tower = sync.Service("AbandonedSyncWaits", elsewhere=True)
LINE = r"test_abandoned_waits\.py:\d+ in \w+"


def bell():
    return signal("bell", int)


async def listen():
    return await bell()


WAITS = {
    "future": bell,
    "task of a future": lambda: asyncio.create_task(bell()),
    "task": lambda: asyncio.create_task(listen()),
    "shield": lambda: asyncio.shield(bell()),
}


async def lose_race(kind):
    wait = WAITS[kind]()
    await asyncio.wait([wait], timeout=1)
    return wait


@tower.handler
async def abandon(kind: str) -> int:
    await lose_race(kind)
    return await bell()


@tower.handler
async def move_on() -> int:
    await lose_race("future")
    await bell()
    return await signal("go", int)


@tower.handler
async def abandon_iterator(kind: str) -> int:
    await next(asyncio.as_completed([WAITS[kind](), asyncio.sleep(1)]))
    return await next(asyncio.as_completed([bell()]))


@tower.handler
async def iterate_slowly(kind: str) -> list[int]:
    values = []
    for result in asyncio.as_completed([WAITS[kind]() for _ in range(3)]):
        values.append(await result)
        await signal("go", int)
    return [*values, await bell()]


@sync_tower.handler
def abandon_in_thread(kind: str) -> int:
    sync.wait(lose_race(kind))
    return sync.signal("bell", int)


@tower.handler
async def come_back(kind: str, how: str) -> int:
    wait = await lose_race(kind)
    await signal("go", int)
    match how:
        case "await":
            await wait
        case "wait":
            await asyncio.wait([wait])
        case "result":
            wait.result()
        case "done":
            assert wait.done()
    return await bell()


@tower.handler
async def cancel_loser() -> list[int]:
    (await lose_race("task")).cancel()
    return [await bell(), await bell()]


@tower.handler
async def gather_with_loser() -> list[int]:
    return list(await asyncio.gather(await lose_race("future"), bell()))


@tower.handler
async def share_with_listener() -> list[int]:
    listener = asyncio.create_task(listen())
    await asyncio.sleep(1)
    second = await bell()
    return [await listener, second]


@pytest.mark.parametrize("handler", [abandon, abandon_in_thread, abandon_iterator])
@pytest.mark.parametrize("kind", WAITS)
def test_strict_mode_warns_before_any_signal_arrives(durable, handler, kind):
    with pytest.warns(RuntimeWarning, match=f"{LINE} waits for signal 'bell'.*{LINE}.*or cancel"):
        durable.run(handler, kind)


@pytest.mark.slow
@pytest.mark.parametrize("kind", WAITS)
@pytest.mark.parametrize("handler", [abandon, abandon_iterator])
def test_unread_signal_is_logged_and_delivery_is_unchanged(durable, caplog, handler, kind):
    with guard.paused():
        run = durable.run(handler, kind)
        assert not caplog.messages
        run.signal("bell", 1)
        run.signal("bell", 2)
        assert run.result == 2
    [message] = caplog.messages
    assert re.search(f"{run.id}: {LINE} waits for signal 'bell'.*hasn't been read", message)


@pytest.mark.warns("ended without reading the signal")
def test_diagnosis_reports_an_unread_signal(durable):
    with guard.paused():
        run = durable.run(abandon, "future")
        path = f"/perdure/invocations/{run.id}/why"
        assert "CALL0002" not in str(admin(durable, "GET", path))
        run.signal("bell", 1)
        for _ in ("running", "suspended"):
            assert re.search(f"CALL0002: .*{LINE}", str(admin(durable, "GET", path)))
            durable.advance(minutes=5)
        run.signal("bell", 2)
        assert "CALL0002" not in str(admin(durable, "GET", path))


def test_diagnosis_drops_the_warning_once_the_handler_has_moved_on(durable):
    with guard.paused():
        run = durable.run(move_on)
        run.signal("bell", 1)
        run.signal("bell", 2)
        why = admin(durable, "GET", f"/perdure/invocations/{run.id}/why")
    assert why["sentence"] == "waiting for signal 'go'; it has received signal 'bell'"


@pytest.mark.slow
@pytest.mark.parametrize("how", ["await", "wait", "result", "done"])
@pytest.mark.parametrize("kind", ["future", "task"])
def test_handler_may_return_to_a_wait_that_lost_a_race(durable, caplog, kind, how):
    run = durable.run(come_back, kind, how)
    for value, name in enumerate(["bell", "go", "bell"]):
        run.signal(name, value)
    assert (run.result, caplog.messages) == (2, [])


@pytest.mark.parametrize("handler", [cancel_loser, gather_with_loser, share_with_listener])
def test_several_waits_for_one_name_are_not_a_mistake(durable, caplog, handler):
    run = durable.run(handler)
    run.signal("bell", 1)
    run.signal("bell", 2)
    assert (run.result, caplog.messages) == ([1, 2], [])


@pytest.mark.parametrize("kind", ["future", "task"])
def test_signal_may_arrive_between_the_rounds_of_as_completed(durable, caplog, kind):
    run = durable.run(iterate_slowly, kind)
    for value, name in enumerate(["bell", "bell", "go", "go", "bell", "go", "bell"]):
        run.signal(name, value)
    assert (run.result, caplog.messages) == ([0, 1, 4, 6], [])
