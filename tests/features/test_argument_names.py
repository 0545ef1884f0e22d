"""A handler's arguments may have the same names as the parameters of the methods that call it."""

import pytest

from perdure import Embedded, Saga, Service, TerminalError, step, sync

tickets = Service("Tickets", elsewhere=True)
desk = sync.Service("Desk", elsewhere=True)
NAMES = {"handler": "h", "self": "s", "function": "f"}
undone = []


@step
def join(handler: str, self: str, function: str) -> str:
    return handler + self + function


@step
def undo(handler: str, self: str, function: str) -> None:
    undone.append(handler + self + function)


@tickets.handler
async def assign(handler: str, self: str, function: str) -> str:
    return await join(handler=handler, self=self, function=function)


@tickets.handler
async def forward() -> list[str]:
    sent = assign.send(**NAMES)
    return [await assign(**NAMES), await assign.using()(**NAMES), await sent.result()]


@tickets.handler
async def abort() -> None:
    async with Saga() as saga:
        saga.undo(undo, **NAMES)
        raise TerminalError("no")


@desk.handler
def file(handler: str, self: str, function: str) -> str:
    return sync.step(join.function)(handler=handler, self=self, function=function)


@desk.handler
def refer() -> list[str]:
    file.send(**NAMES)
    return [file(**NAMES), sync.wait(file.start(**NAMES))]


def test_calls_between_handlers(durable):
    durable.serve(tickets, desk)
    assert durable.run(forward).result == ["hsf"] * 3
    assert durable.run(refer).result == ["hsf"] * 2


def test_compensation(durable):
    with pytest.raises(TerminalError):
        _ = durable.run(abort).result
    assert undone == ["hsf"]


@pytest.mark.slow
def test_fixture(durable):
    assert {run.result for run in durable.crashes(assign, **NAMES)} == {"hsf"}
    durable.stub(join, lambda handler, self, function: "stubbed")
    assert durable.run(assign, **NAMES).result == "stubbed"


@pytest.mark.slow
def test_clients():
    with Embedded(None, tickets) as engine:
        assert engine.call(assign, **NAMES) == "hsf"
        assert engine.using(labels={"a": "b"}).send(assign, **NAMES).result() == "hsf"
