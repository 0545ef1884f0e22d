"""Tests for web.py, whose routes call handlers on an in-memory engine."""

from collections.abc import AsyncIterator

import httpx
import pytest
import web
from database import Order, sessions

from perdure.testing import AsyncDurable

pytestmark = pytest.mark.anyio

CAR = {"tenant": "acme", "item": "car", "cents": 2_000_000}


@pytest.fixture
async def browser(
    durable_async: AsyncDurable, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[httpx.AsyncClient]:
    monkeypatch.setattr(web, "client", durable_async.client)
    site = httpx.ASGITransport(web.app)
    async with httpx.AsyncClient(transport=site, base_url="http://shop") as client:
        yield client


async def test_refused_order(browser: httpx.AsyncClient, durable_async: AsyncDurable) -> None:
    await browser.put("/orders/1", json=CAR)
    await durable_async.advance(days=1)
    assert (await browser.get("/orders/1")).json() == "needs approval"
    await browser.post("/orders/1/approval", json=False)
    assert (await browser.get("/orders/1")).json() == "refused"


async def test_rollback_starts_no_purchase(browser: httpx.AsyncClient) -> None:
    async with sessions.begin() as db:
        db.add(Order(id="1", **CAR))
    assert (await browser.put("/orders/1", json=CAR)).status_code == 409
    assert (await browser.get("/orders/1/progress")).status_code == 404
