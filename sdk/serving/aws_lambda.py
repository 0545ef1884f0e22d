"""Serves an ``App`` as an AWS Lambda function."""

import asyncio
import base64
from functools import partial
from typing import Any

from perdure.sdk.runtime.slots import size_default_executor
from perdure.sdk.serving.app import App
from perdure.sdk.serving.endpoint import Endpoint
from perdure.web.buffered_response import fetch
from perdure.web.in_process import InProcessServer
from perdure.web.request_stream import StreamFailure

Event = dict[str, Any]


def aws_lambda(app: App) -> "Function":
    """Returns an AWS Lambda handler function that serves an application.

        handler = aws_lambda(App(shop, Stock))

    Args:
        app: The ``App`` to serve.
    """
    return Function(app)


class Function:
    """A Lambda handler that passes each event to an ``App`` as an HTTP request, one at a time."""

    def __init__(self, app: App) -> None:
        self._runner = asyncio.Runner()
        size_default_executor(self._runner.get_loop())
        self._server = InProcessServer(Endpoint(app))

    def __call__(self, event: Event, context: Any) -> Event:
        return self._runner.run(_respond(self._server, event))

    def close(self) -> None:
        """Closes the event loop. There is no need to call this when running on Lambda itself."""
        self._runner.close()


async def _respond(server: InProcessServer, event: Event) -> Event:
    body = event.get("body") or ""
    content = base64.b64decode(body) if event.get("isBase64Encoded") else body.encode()
    headers = [
        (name.lower().encode(), text.encode()) for name, text in (event["headers"] or {}).items()
    ]
    response = await fetch(
        partial(server.open, event["httpMethod"], event["path"], headers), content
    )
    if isinstance(response, StreamFailure):
        raise ConnectionError(response.message)
    return {
        "statusCode": response.status,
        "headers": {name.decode(): value.decode() for name, value in response.headers},
        "body": base64.b64encode(response.body).decode(),
        "isBase64Encoded": True,
    }
