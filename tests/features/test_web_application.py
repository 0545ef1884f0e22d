"""A web application that contains the engine, as docs/python/embedding.md shows it."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Mount, Route
from starlette.testclient import TestClient
from tests.support.sample_shop import Stock, shop

from perdure import App, Embedded


def make_site(folder: Path) -> Starlette:
    @asynccontextmanager
    async def lifespan(site: Starlette) -> AsyncIterator[None]:
        async with Embedded(folder, shop, Stock) as site.state.engine:
            yield

    async def order(request: Request) -> JSONResponse:
        item = request.query_params["item"]
        return JSONResponse(await request.app.state.engine.call(Stock(item).reserve, 1))

    routes = [Route("/orders", order, methods=["POST"]), Mount("/durable", App(shop, Stock))]
    return Starlette(routes=routes, lifespan=lifespan)


def test_web_application_contains_the_engine(tmp_path: Path) -> None:
    for left in (9, 8):  # the second application continues with the data of the first one
        with TestClient(make_site(tmp_path)) as client:
            assert client.post("/orders?item=tea").json() == left
            assert client.get("/durable/health").status_code == 200
