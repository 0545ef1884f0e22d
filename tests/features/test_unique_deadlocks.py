"""The admin API explains invocations that wait for each other through a unique key."""

import asyncio

import pytest
from tests.embed.admin_requests import admin

from perdure import Service, Unique, signal
from perdure.testing import Durable

feeds = Service("Feeds", elsewhere=True)


@feeds.handler(unique=Unique())
async def refresh() -> None:
    await relay("refresh")


@feeds.handler(unique=Unique())
async def rebuild() -> None:
    try:
        await signal("done", bool)
    except asyncio.CancelledError:
        await relay("rebuild")
        raise


@feeds.handler
async def relay(name: str) -> None:
    await (refresh() if name == "refresh" else rebuild())


@feeds.handler
async def linger() -> None:
    try:
        await signal("done", bool)
    finally:
        await signal("cleaned", bool)


@pytest.fixture(autouse=True)
def _serve(durable: Durable) -> None:
    durable.serve(feeds)


def why(durable: Durable, id: str):
    return admin(durable, "GET", f"/perdure/invocations/{id}/why")


def check_deadlock(durable: Durable, id: str, target: str, length: int) -> None:
    circle = why(durable, id)["circle"]
    assert len(circle) == length
    for member in circle:
        explained = why(durable, member)
        assert explained["objects"] == [target]
        assert explained["sentence"].startswith(f"{target} is waiting for a call with its own")
        assert explained["chain"][0]["reason"]["short"] == f"deadlock: {target}"
    (deadlock,) = admin(durable, "GET", "/perdure/overview")["deadlocks"]
    assert (deadlock["objects"], deadlock["example"]) == ([target], id)


def test_handler_that_joins_itself_through_another_one(durable: Durable) -> None:
    run = durable.run(refresh)
    check_deadlock(durable, run.id, "Feeds/refresh", 2)
    run.cancel()
    assert run.has_ended


def test_holder_that_waits_for_its_successor(durable: Durable) -> None:
    run = durable.run(rebuild)
    run.cancel()
    check_deadlock(durable, run.id, "Feeds/rebuild", 3)
    durable.cancel(why(durable, run.id)["circle"][-1])
    assert run.has_ended


def test_successor_and_joiner_lead_to_the_holder(durable: Durable) -> None:
    holder = durable.run(rebuild)
    explained = why(durable, durable.run(relay, "rebuild").id)
    assert explained["chain"][-1]["id"] == holder.id and "circle" not in explained
    key = Unique("k", replace=True)
    first = durable.client.using(unique=key).send(linger)
    second = durable.client.using(unique=key).send(linger)
    explained = why(durable, second.id)
    assert [link["id"] for link in explained["chain"]] == [second.id, first.id]
    assert explained["sentence"].startswith("waiting for its unique key, held by Feeds/linger")
