"""The tests that ``test_sentry`` runs next to the manual's code in shop.py and logs.py."""

import asyncio
import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import import_module

import pytest
import sentry_sdk
import structlog
from sentry_sdk.transport import Transport

from perdure import PauseForPeople, Retry, Service, TerminalError, step
from perdure.testing import Stuck

events = []


class InMemory(Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            events.append(event)


# The automatic integrations would import every framework in the development environment.
sentry_sdk.init = partial(
    sentry_sdk.init, "http://key@127.0.0.1/1", transport=InMemory, auto_enabling_integrations=False
)
page = import_module("shop")
import_module("logs")


@pytest.fixture(autouse=True)
def tenant():
    events.clear()
    page.completed.clear()
    page.tenant.set("acme")


def serve(function):
    return Service("Checks", elsewhere=True).handler(function)


@step
def pay() -> None: ...


@pytest.mark.parametrize(
    ("tries", "step_errors", "handler_errors"),
    [
        pytest.param(9, [], [TerminalError("jammed")], id="terminal error"),
        pytest.param(9, [], [KeyError("jammed") for _ in range(3)], id="bug in a handler"),
        pytest.param(9, [], [PauseForPeople("jammed")], id="pause"),
        pytest.param(9, [OSError("jammed") for _ in range(5)], [], id="failing step"),
        pytest.param(2, [OSError("jammed") for _ in range(2)], [], id="exhausted step"),
    ],
)
def test_failure_is_reported_once_with_its_tags(durable, tries, step_errors, handler_errors):
    @serve
    async def sell() -> None:
        await pay.using(retry=Retry(tries=tries))()

    durable.stub(pay, fails=step_errors)
    if handler_errors:
        durable.stub(sell, fails=handler_errors)
    run = durable.run(sell)
    (event,) = events
    assert "jammed" in event["exception"]["values"][-1]["value"]
    assert event["tags"] == {"invocation": run.id, "tenant": "acme"}


def test_rejection_is_reported_and_counted(durable):
    page.tenant.set("")
    with pytest.raises(TerminalError, match="needs a tenant"):
        _ = durable.run(page.buy, 990).result
    assert len(events) == 1
    (count,) = (each for each in page.completed.collect()[0].samples if "_total" in each.name)
    assert (count.labels["outcome"], count.value) == ("failed", 1)


@pytest.mark.parametrize("get_logger", [logging.getLogger, structlog.get_logger])
def test_replays_repeat_no_event(durable, get_logger):
    @serve
    async def restock() -> None:
        get_logger("shop").error("the shelf is empty")
        await asyncio.sleep(3600)

    assert durable.run(restock).result is None
    assert len(events) == 1


@pytest.mark.parametrize(
    "start", [lambda: threading.Thread().start(), lambda: ThreadPoolExecutor(1).submit(print)]
)
def test_thread_outside_a_step_is_still_detected(durable, start):
    @serve
    async def sell() -> None:
        start()

    with pytest.raises(Stuck, match="starts a thread"):
        _ = durable.run(sell).result
