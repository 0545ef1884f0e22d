"""One ``Client`` serves Flask's async views, although each request has its own event loop."""

import asyncio
import gc
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
from flask import Flask

from perdure import Client, Embedded, Service

pytestmark = pytest.mark.long
numbers = Service("FlaskNumbers")


@numbers.handler
async def double(number: int) -> int:
    return 2 * number


@pytest.mark.parametrize("thread_count", [1, 4])
def test_async_views_share_a_client(thread_count):
    app, loops = Flask(__name__), weakref.WeakSet()

    @app.get("/<int:number>")
    async def view(number: int) -> list[int]:
        loops.add(asyncio.get_running_loop())
        started = await client.send(double, number)
        return await asyncio.gather(started.result(timeout=300), client.call(double, -number))

    engine = Embedded(None, numbers, ingress="127.0.0.1:0")
    with engine, ThreadPoolExecutor(thread_count) as threads:
        client = Client(engine.ingress_url)
        results = [*threads.map(lambda number: app.test_client().get(f"/{number}").json, range(12))]
    assert results == [[2 * number, -2 * number] for number in range(12)]
    gc.collect()  # a connection that is still open would warn
    assert not loops
