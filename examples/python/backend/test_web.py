"""Tests for web.py, whose routes call handlers on an in-memory engine."""

import asyncio

import httpx
import pytest
import web
from purchases import Purchase, documents

from perdure import Embedded


def test_a_refused_order(monkeypatch: pytest.MonkeyPatch) -> None:
    async def order() -> None:
        site = httpx.ASGITransport(web.app)
        async with (
            Embedded(None, Purchase, documents) as engine,
            httpx.AsyncClient(transport=site, base_url="http://shop") as browser,
        ):
            monkeypatch.setattr(web, "client", engine)
            document = {"tenant": "acme", "item": "car", "cents": 2_000_000}
            placed = await browser.put("/orders/1", json=document)
            repeated = await browser.put("/orders/1", json=document)
            assert (repeated.status_code, repeated.json()) == (202, placed.json())
            purchase = engine.invocation(Purchase("1").run, placed.json())
            async for status in purchase.stream():
                if status == "needs approval":
                    await browser.post("/orders/1/approval", json=False)
            assert await purchase.result() == "refused"
            assert (await browser.get("/orders/1")).json() == "refused"

    asyncio.run(order())
