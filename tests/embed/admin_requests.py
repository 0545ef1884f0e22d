"""Sends requests to the admin API of the ``durable`` fixture."""

import json


def admin(durable, method: str, path: str, body: object = None):
    content = json.dumps(body).encode() if body is not None else b""
    headers = {"content-type": "application/json"} if content else {}
    response = durable._do(durable._engine.admin.request(method, path, content, headers))
    return json.loads(response) if response else None
