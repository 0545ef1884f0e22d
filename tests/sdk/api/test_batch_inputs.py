"""An invalid item is kept out of its batch, and one that gets in is named in the failure."""

import asyncio
import json
import re
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch
from uuid import UUID

import pytest

from perdure import AesGcmCodec, App, Gather, SendsRefused, Service, TerminalError, sync, uuid4
from perdure.node.registry import input_check
from perdure.sdk.api import batch_inputs

usage = Service("BatchUsage", elsewhere=True)
blocking = sync.Service("BatchBlocking", elsewhere=True)


@dataclass
class Event:
    id: int


@dataclass
class Stamped:
    id: int
    token: UUID = field(default_factory=uuid4)


BAD: Any = Event(None)


@usage.handler(gather=Gather(within=5))
async def record(events: list[Event]) -> list[int]:
    return [event.id for event in events]


@usage.handler(gather=Gather(within=5))
async def stamp(events: list[Stamped]) -> int:
    return len(events)


@usage.handler
async def single(events: list[Event]) -> None: ...


@usage.handler
async def call_together(returns_exceptions: bool) -> list[Any]:
    calls = (record([each]) for each in (Event(1), BAD, Event(2)))
    results = await asyncio.gather(*calls, return_exceptions=returns_exceptions)
    return [getattr(each, "code", each) for each in results]


@usage.handler
async def carry_on(is_send: bool) -> list[Any]:
    outcomes = list[Any]()
    for event in (BAD, Event(1), BAD):
        try:
            outcomes.append(await (record.send([event]).result() if is_send else record([event])))
        except TerminalError as error:
            outcomes.append(error.message)
    await asyncio.sleep(3600)
    return outcomes


@blocking.handler
def call_blocking() -> int:
    try:
        sync.wait(record([BAD]))
    except TerminalError as error:
        return error.code
    return 0


def without_the_senders_check():
    return patch.object(batch_inputs, "_find_refusal", lambda *_: "")


@contextmanager
def without_the_check():
    with without_the_senders_check(), patch.object(input_check, "_make_readers", lambda _: ()):
        yield


@pytest.fixture(params=[None, AesGcmCodec({"1": bytes(32)})], ids=["plain", "encrypted"])
def served(durable, request):
    durable.serve(App(usage, blocking, codec=request.param), replay="each")
    return durable


def test_a_client_refuses_only_the_invalid_input(served):
    first = served.client.send(record, [Event(1)])
    for request in (served.client.send, served.client.call, served.run):
        with pytest.raises(TerminalError, match=r"\$\[1\]\.id.*wasn't sent") as caught:
            request(record, [Event(2), BAD])
        assert caught.value.code == 400
    served.client.send(record, [{"id": 3}])
    assert first.result() == [1, 3]


def test_send_many_sends_the_other_inputs(served):
    with pytest.raises(SendsRefused, match=r"2 of 4 inputs.*index 1") as caught:
        served.client.send_many(record, [[Event(1)], [BAD], [Event(2)], [BAD]])
    first, second, third, fourth = caught.value.ids
    assert (second, third, fourth, [*caught.value.errors]) == (None, first, None, [1, 3])
    assert served.client.invocation(record, first).result() == [1, 2]


def test_the_server_refuses_an_item_that_its_sender_did_not_check(durable):
    durable.serve(App(usage))
    first = durable.client.send(record, [Event(1)])
    with without_the_senders_check(), pytest.raises(TerminalError, match="wasn't batched"):
        durable.client.send(record, [BAD])
    durable.client.send(record, [Event(2)])
    assert first.result() == [1, 2]


def test_other_handlers_judge_their_own_input(served):
    started = served.client.send(single, [Event(1), BAD])
    with pytest.raises(TerminalError) as caught:
        started.result()
    assert "batch" not in caught.value.message


def test_a_default_factory_that_needs_a_handler_is_no_reason_to_refuse(served):
    assert served.client.call(stamp, [Stamped(1, UUID(int=1))]) == 1


def test_a_refused_call_fails_when_it_is_awaited(served):
    assert served.run(call_together, True).result == [[1, 2], 400, [1, 2]]
    assert served.run(call_blocking).result == 400


def test_the_other_calls_outlive_a_caller_that_fails(served):
    with pytest.raises(TerminalError, match="wasn't sent"):
        _ = served.run(call_together, False).result
    assert [each.result() for each in served.client.list(handler=record)] == [[1, 2]]


@pytest.mark.parametrize("is_send", [False, True])
def test_a_refusal_is_replayed_even_if_the_input_has_become_valid(served, is_send):
    run = served.start(carry_on, is_send)
    served.advance(minutes=1)
    with without_the_check():
        first, second, third = run.result
    assert second == [1]
    assert first == third
    assert "$[0].id" in first


@pytest.mark.parametrize("is_send", [False, True])
def test_a_recorded_call_is_replayed_without_a_check(served, is_send):
    with without_the_check():
        run = served.start(carry_on, is_send)
        served.advance(minutes=1)
    first, second, _ = run.result
    assert "No item in this batch is valid" in first
    assert second == [1]


def test_a_failed_batch_names_its_invalid_items_and_can_be_resent(served):
    client = served.client
    with without_the_check():
        started, *_ = client.send_many(record, [[Event(1), BAD], [Event(2)], [BAD]])
    with pytest.raises(TerminalError, match=r"indexes 1, 3 are invalid.* 4 items") as caught:
        started.result()
    (path,) = re.findall(r"/perdure/\S+value", caught.value.message)
    admin = client._runner.run(client._client._admin().request("GET", path, b"", {}))
    assert served.run("BatchUsage/record", json.loads(admin)[::2]).result == [1, 2]
