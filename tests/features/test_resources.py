"""``resource`` in steps, handlers and tests."""

import asyncio
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import closing

import pytest

from perdure import Service, resource, step
from perdure.testing import Durable, Stuck

bank = Service("Bank", elsewhere=True)
log = list[str]()


@resource
async def http() -> AsyncIterator[list[str]]:
    log.append("open")
    yield ["http"]
    log.append("close")


@resource
def engine() -> Iterator[list[str]]:
    yield ["engine"]


@step
async def charge() -> str:
    return (await http())[0]


@step
def book() -> str:
    return engine()[0]


@bank.handler
async def pay() -> list[str]:
    return [*await asyncio.gather(charge(), charge()), await book()]


@bank.handler
async def use_http() -> None:
    await http()


@bank.handler
async def use_engine() -> None:
    engine()


@pytest.fixture(autouse=True)
def _clear_log() -> None:
    log.clear()


def test_steps_share_resources(monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(Durable(monkeypatch)) as durable:
        for _ in range(2):
            assert durable.run(pay).result == ["http", "http", "engine"]
        assert log == ["open"]
    assert log == ["open", "close"]


def test_stubs_take_their_place(durable: Durable) -> None:
    clients = durable.stub(http, ["other"], fails=[ConnectionError("busy")])
    engines = durable.stub(engine, ["another"])
    assert durable.run(pay).result == ["other", "other", "another"]
    assert (len(clients.calls), len(engines.calls), log) == (3, 1, [])


@pytest.mark.parametrize("handler", [use_http, use_engine])
def test_handler_needs_a_step_for_them(durable: Durable, handler: object) -> None:
    with pytest.raises(Stuck) as stuck:
        durable.run(handler).result  # noqa: B018
    name = handler.name.removeprefix("use_")
    expected = rf"OutsideStep: test_resources.py:\d+ in use_{name} uses the resource {name} .*@step"
    assert re.search(expected, str(stuck.value))
