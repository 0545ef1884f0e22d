"""Handlers that wait for a decision: the value that comes, and what is undone if none fits."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest

from perdure import Saga, Service, TerminalError, signal, step, sync
from perdure.testing import Durable

leave = Service("Leave", elsewhere=True)


@dataclass
class Decision:
    is_approved: bool
    remark: str = ""


@step
async def reserve(days: int) -> None: ...


@step
async def give_back(days: int) -> None: ...


@leave.handler
async def ask() -> str:
    async with Saga() as saga:
        saga.undo(give_back, 1)
        await reserve(1)
        async with Saga() as inner:
            inner.undo(give_back, 2)
            await reserve(2)
            decision = await signal("decision", Decision)
        return decision.remark


@leave.handler
async def ask_in_group() -> str:
    async with Saga() as saga, asyncio.TaskGroup() as group:
        saga.undo(give_back, 1)
        await reserve(1)
        asked = group.create_task(_ask_with_saga())
    return asked.result().remark


async def _ask_with_saga() -> Decision:
    async with Saga() as saga:
        saga.undo(give_back, 2)
        await reserve(2)
        return await signal("decision", Decision)


@leave.handler
def ask_in_thread() -> str:
    with sync.Saga() as saga:
        saga.undo(give_back, 1)
        sync.wait(reserve(1))
        with sync.Saga() as inner:
            inner.undo(give_back, 2)
            sync.wait(reserve(2))
            decision = sync.signal("decision", Decision)
        return decision.remark


HANDLERS = pytest.mark.parametrize("handler", [ask, ask_in_group, ask_in_thread])


@HANDLERS
def test_decision_arrives_as_its_handler_declares_it(durable: Durable, handler: Any) -> None:
    run = durable.start(handler)
    run.signal("decision", Decision(is_approved=True, remark="enjoy"))
    assert run.result == "enjoy"


@HANDLERS
def test_cancelling_undoes_what_can_only_fail(durable: Durable, handler: Any) -> None:
    returned = durable.stub(give_back)
    run = durable.start(handler)
    run.signal("decision", "yes")  # which no Decision is, however often the handler is tried
    assert not returned.calls
    run.cancel()
    with pytest.raises(TerminalError, match="cancelled"):
        _ = run.result
    assert returned.calls == [(2,), (1,)]


@pytest.mark.slow
def test_undoing_survives_any_crash(durable: Durable) -> None:
    def spoil(run: Any) -> None:
        run.signal("decision", "yes")
        run.cancel()

    for run in durable.crashes(ask, meanwhile=spoil):
        with pytest.raises(TerminalError, match="cancelled"):
            _ = run.result


@leave.handler
async def look() -> list[Any]:
    return [repr(await signal("photo", bytes | None)) for _ in range(4)]


def test_bytes_and_none_arrive_as_they_were_sent(durable: Durable) -> None:
    run = durable.start(look)
    values = [b"\xff", b"", None, b"null"]
    for value in values:
        run.signal("photo", value)
    assert run.result == list(map(repr, values))


def test_signal_of_another_type_is_named(durable: Durable) -> None:
    run = durable.start(ask)
    run.signal("decision", "yes")
    with pytest.raises(Exception, match=r"signal decision received a value .*in ask\)"):
        _ = run.result
    run.cancel()
