"""An HTTP front end for systems without one. It serves the paths of an ingress with hypercorn."""

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from typing import Any

from hypercorn.asyncio import serve
from hypercorn.config import Config

Caller = Callable[[str, Any, bool], Awaitable[Any]]
"""Takes handler, argument, and whether to wait for the result or only until the call is durable."""


def make_app(call: Caller) -> Any:
    """Returns an ASGI application that serves ``POST /Bench/<handler>[/send]``."""

    async def app(
        scope: Any, receive: Callable[[], Awaitable[Any]], send: Callable[[Any], Awaitable[None]]
    ) -> None:
        if scope["type"] != "http":
            return
        parts = scope["path"].split("/")[1:]
        body, status = b"", 200
        while (event := await receive())["type"] == "http.request":
            body += event["body"]
            if not event.get("more_body"):
                break
        if parts[0] == "Bench":
            waits = parts[-1] != "send"
            result = await call(parts[1], json.loads(body), waits)
            answer = json.dumps(result if waits else {"invocationId": result}).encode()
        else:
            answer = b"{}"
        headers = [(b"content-type", b"application/json")]
        await send({"type": "http.response.start", "status": status, "headers": headers})
        await send({"type": "http.response.body", "body": answer})

    return app


async def run(call: Caller, port: int) -> None:
    config = Config()
    config.bind = [f"127.0.0.1:{port}"]
    config.keep_alive_max_requests = sys.maxsize
    config.backlog = 2_048  # every client opens its own connection
    config.loglevel = "ERROR"
    await serve(make_app(call), config, shutdown_trigger=asyncio.Event().wait)
