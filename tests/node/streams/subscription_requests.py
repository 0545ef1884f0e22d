"""Sends the HTTP requests of a stream subscriber."""

import asyncio
import json
from typing import Any

from tests.admin.api.running_node import HttpResponse, request
from tests.node.webhooks.receiver import JSON, Scene

ROOT = "/perdure/streams/room"
NO_KEY = dict[str, str]()


async def send(
    scene: Scene, method: str, path: str, body: object = None, key: dict[str, str] = NO_KEY
) -> HttpResponse:
    """Sends a request for a path below ``ROOT``."""
    content = b"" if body is None else json.dumps(body).encode()
    url = scene.ingress_url
    return await asyncio.to_thread(request, url, method, f"{ROOT}/{path}", content, JSON | key)


async def act(scene: Scene, notice: Any, verb: str, token: str, **body: object) -> HttpResponse:
    """Sends a request of the worker that has got a notice."""
    content = {"wake_id": notice["wake_id"], "generation": notice["generation"], **body}
    headers = {**JSON, "authorization": f"Bearer {token}"}
    path = f"{ROOT}/__ds/subscriptions/s/{verb}"
    data = json.dumps(content).encode()
    return await asyncio.to_thread(request, scene.ingress_url, "POST", path, data, headers)
