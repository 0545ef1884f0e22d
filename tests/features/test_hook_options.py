"""A hook's calls get the options that their handler declares."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace
from tests.embed.admin_requests import admin

from perdure import Service, TerminalError
from perdure.engine.tables.invocations import HandlerKind, Target
from perdure.testing import Durable

alerts = Service("HookAlerts", elsewhere=True)


@alerts.handler(labels={"customer": "acme"})
async def fail() -> None:
    raise TerminalError("no")


@alerts.handler(deadline=5)
async def slow(event: dict[str, Any]) -> None:
    await asyncio.sleep(60)


@alerts.handler(labels={"source": "{input:/data/handler}"})
async def labelled(event: dict[str, Any]) -> None:
    raise TerminalError("no pager")


@alerts.handler(unique="{input:/missing}")
async def keyed(event: dict[str, Any]) -> None: ...


@alerts.handler
async def plain(event: dict[str, Any]) -> None: ...


def put_hook(durable: Durable, handler: str) -> None:
    durable.serve(alerts)
    durable.run(plain, {})  # starts the engine
    admin(durable, "PUT", "/perdure/hooks/h", {"to": f"service://HookAlerts/{handler}"})


def receive_event(durable: Durable, handler: str) -> dict[str, Any]:
    """Returns the invocation that a failure leads to."""
    durable.run(fail)
    durable.advance(minutes=2)
    (row,) = admin(durable, "GET", f"/perdure/invocations?handler={handler}")["invocations"]
    return row


def hook_target(durable: Durable) -> str:
    return admin(durable, "GET", "/perdure/hooks/h")["calls"]["handler"]


def test_declared_deadline_applies(durable: Durable) -> None:
    put_hook(durable, "slow")
    assert receive_event(durable, "slow")["reason"]["code"] != "succeeded"


def test_declared_labels_are_added_to_inherited_ones(durable: Durable) -> None:
    put_hook(durable, "labelled")
    assert receive_event(durable, "labelled")["labels"] == {"customer": "acme", "source": "fail"}


@pytest.mark.parametrize(
    ("handler", "problem"), [("labelled", "no pager"), ("keyed", "unique key")]
)
def test_hook_test_reports_the_handlers_problem(
    durable: Durable, handler: str, problem: str
) -> None:
    put_hook(durable, handler)
    tested = admin(durable, "POST", "/perdure/hooks/h/test")
    assert not tested["is_accepted"] and problem in tested["message"]


@pytest.mark.parametrize(
    "stored",
    [{"target": Target("HookAlerts", "slow", None, HandlerKind.SERVICE)}, {"retention": (1, 1)}],
)
def test_outdated_hook_is_repaired(durable: Durable, stored: dict[str, Any]) -> None:
    put_hook(durable, "plain")
    assert hook_target(durable) == "plain"
    rule_store = durable._engine._node.node.components.rule_store
    hooks = {"h": replace(rule_store.ruleset.hooks["h"], **stored)}
    durable._do(rule_store.change(lambda ruleset: replace(ruleset, hooks=hooks)))
    durable.advance(seconds=1)
    assert hook_target(durable) == "forward"


def test_event_without_a_unique_key_is_retried_with_the_reason(durable: Durable) -> None:
    put_hook(durable, "keyed")
    forwarder = receive_event(durable, "forward")
    assert forwarder["status"] == "backing-off"
    assert "unique key" in forwarder["reason"]["sentence"]
