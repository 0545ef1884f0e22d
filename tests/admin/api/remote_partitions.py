"""An admin API context in which other nodes lead every partition."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import msgspec

from perdure.admin.api.http.forwarding import ForwardRequest
from perdure.admin.api.http.json_types import format_time
from perdure.admin.api.http.requests import Request
from perdure.core.clock import SystemClock
from perdure.core.ids import format_invocation_id, make_invocation_id

Document = dict[str, Any]
PARTITION_COUNT = 4


def row(partition: int, number: int, **fields: object) -> Document:
    """Returns an invocation as another node lists it."""
    id = make_invocation_id((partition << 62) + number, number)
    return {
        "id": format_invocation_id(id),
        "target": "Shop/order",
        "service": "Shop",
        "handler": "order",
        "status": "completed",
        "invoked_by": "ingress",
        "created_at": format_time(number),
        "modified_at": format_time(number),
        **fields,
    }


def request(method: str = "GET", body: object = None, **query: str) -> Request:
    return Request(
        method=method, version=0, parameters={}, query=query, content_type="application/json",
        body=msgspec.json.encode(body),
    )  # fmt: skip


def node(answer: Callable[[ForwardRequest], Document]) -> Any:
    """Returns a context in which other nodes lead all partitions."""

    async def ask(request: ForwardRequest, *, wait_for_leader: bool = False) -> Document:
        return answer(request)

    async def get_part(partition: int, path: str, query: Any, **_: object) -> Any:
        return answer(ForwardRequest(partition, "GET", path, None, None, b""))

    forwarder = SimpleNamespace(is_local=lambda _: False, get_part=get_part, query_leader=ask)
    gateway = SimpleNamespace(partition_count=PARTITION_COUNT)
    return SimpleNamespace(gateway=gateway, forwarder=forwarder, clock=SystemClock())
