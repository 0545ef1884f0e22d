"""A replay with different arguments is shown on its invocation, unless there is an explanation."""

import pytest
from tests.embed.admin_requests import admin

from perdure import AesGcmCodec, App, Service, TerminalError, signal, step
from perdure.testing import Durable

shop = Service("ChangingShop", elsewhere=True)
items = list[str]()  # changes between replays, like a random value


@step
async def reserve(item: str) -> None: ...


@step
async def invoice() -> None: ...


@shop.handler
async def ship(item: str) -> None: ...


@shop.handler
async def order(is_call: bool = False) -> None:
    for item in items:
        await (ship if is_call else reserve)(item)
    await invoice()
    await signal("paid", bool)
    if not await signal("packed", bool):
        raise TerminalError("out of stock")


@pytest.fixture(params=[None, AesGcmCodec({"1": bytes(32)})], ids=["plain", "codec"])
def app(request: pytest.FixtureRequest, durable: Durable) -> App:
    items[:] = "apple", "pear"
    app = App(shop, codec=request.param)
    durable.serve(app, replay="each")
    return app


def finish(durable: Durable, run, is_packed: bool = True) -> dict:
    run.signal("paid", True)
    run.signal("packed", is_packed)
    return admin(durable, "GET", f"/perdure/invocations/{run.id}")


@pytest.mark.parametrize("is_call", [False, True], ids=["step", "call"])
def test_first_difference_is_shown_without_its_values(durable: Durable, app, is_call: bool) -> None:
    usual = finish(durable, durable.run(order, is_call))
    run = durable.run(order, is_call)
    items[:] = "plum", "quince"
    detail = finish(durable, run)
    changed = detail["changed_arguments"]
    assert changed["index"] == 1 and changed["location"].startswith("test_changed_arguments.py:")
    assert "uuid4" in changed["message"] and "plum" not in str(changed)
    assert "changed_arguments" not in usual
    for name in ("journal_length", "attempt_count", "last_failure"):
        assert detail.get(name) == usual.get(name)
    assert {each["event"] for each in detail["events"]} == {"suspended"}
    assert "attempt_histories" not in admin(durable, "GET", f"/perdure/invocations/{run.id}/times")


def test_loop_over_a_set_is_not_shown(durable: Durable, app) -> None:
    run = durable.run(order)
    items.reverse()
    assert "changed_arguments" not in finish(durable, run)


def test_steps_that_a_rerun_keeps_are_not_shown(durable: Durable, app) -> None:
    run = durable.run(order)
    finish(durable, run, is_packed=False)
    items[0] = "plum"
    rerun = run.rerun(from_step="invoice")
    detail = admin(durable, "GET", f"/perdure/invocations/{rerun.id}")
    assert detail["status"] == "suspended" and "changed_arguments" not in detail
