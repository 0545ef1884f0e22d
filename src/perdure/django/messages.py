"""Messages: the sends, signals and cancellations that wait for a transaction to commit.

These requests can be deferred because the caller doesn't need the server's response. Each message
holds an HTTP request for the ingress, with its body already encoded by the payload codec.
"""

import re
from collections.abc import Mapping
from datetime import datetime
from typing import Any, Literal
from urllib.parse import unquote

import msgspec

from perdure.core.hashing import idempotent_invocation_id, key_partition_key, workflow_invocation_id
from perdure.core.ids import (
    InvocationId,
    format_invocation_id,
    parse_awakeable_id,
    parse_invocation_id,
    partition_key_of,
)
from perdure.core.labels import APPLIED_HEADER
from perdure.django.json_values import check_size
from perdure.sdk.api.calls import target_of
from perdure.sdk.api.server_options import OPTION_HEADERS
from perdure.sdk.client.async_client import Client
from perdure.sdk.client.deferred_sends import check_request
from perdure.sdk.client.idempotency_keys import find_key
from perdure.sdk.client.receipts import may_join
from perdure.sdk.client.responses import OnResponse
from perdure.sdk.client.signals import send_signal
from perdure.sdk.own_log import warn_unsupported
from perdure.sdk.runtime.propagation import separate_id

Kind = Literal["send", "resolve", "reject", "cancel", "task"]
_CHANGE = re.compile(r"/perdure/invocations/([^/]*)/(?:cancel|signals/([^/]*)/(resolve|reject))")
_AWAKEABLE = re.compile(r"/restate/awakeables/([^/]*)/(resolve|reject)")


class Message(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A serializable send, signal or cancellation.

    This is a stored format: both the outbox and ``once`` steps write it to the project's database.
    """

    # A task has no HTTP request, and its body is an ``Entry``. See ``task_outbox.py``.
    kind: Kind
    # The handler for a send, or a task's name. Otherwise, the ID of the invocation or awakeable.
    target: str
    # The ID of the invocation, or None if the server chooses it.
    id: str | None
    # The target's partition key. The outbox delivers messages with the same lane in order.
    lane: str
    path: str
    body: bytes
    headers: dict[str, str]
    # The name of the signal, if this is one.
    name: str | None = None
    # The start time of a delayed send.
    due_at: datetime | None = None
    # The alias of the backend that delivers the message.
    backend: str = "default"

    def __str__(self) -> str:
        if self.kind == "send":
            return f"the send to {self.target}"
        if self.kind == "cancel":
            return f"the cancellation of {self.target}"
        if self.name is None:
            return f"the completion of the awakeable {self.target}"
        return f"the signal {self.name!r} to {self.target}"


def make_send(
    target: Any,
    path: str,
    body: bytes,
    headers: dict[str, str],
    scope: str | None,
    due_at: datetime | None,
) -> Message:
    """Builds a ``Message`` from an ingress request that starts the handler ``target``.

    Where possible, the invocation ID is computed locally, so that it is known before the commit.

    Raises:
        ValueError: The server would reject the request.
    """
    handler, key = target_of(target)
    service = handler.service_name
    name = "/".join(part for part in (service, key, handler.name) if part is not None)
    check_request(name, key, headers, scope)
    check_size(body, f"the arguments of {name}")
    if may_join(handler, headers):
        # The call may join an existing invocation, so its ID can't be computed in advance.
        id, lane = None, _format_lane(key_partition_key(scope or key or service))
    else:
        id = format_invocation_id(_predict_id(service, key, handler.name, headers, scope))
        lane = lane_of(id)
    return Message(
        kind="send",
        target=name,
        id=id,
        lane=lane,
        path=path,
        body=body,
        headers=headers,
        due_at=due_at,
    )


def parse_change(path: str, body: bytes, headers: Mapping[str, str]) -> Message | None:
    """Converts a request to a ``Message``, so that it can be deferred until the commit.

    This applies to requests that signal or cancel an invocation, or that resolve or reject an
    awakeable. Returns None for any other ``path``.

    Raises:
        ValueError: The server would reject the request.
    """
    kind: Any
    if match := _CHANGE.fullmatch(path):
        id = target = unquote(match[1])
        name, kind = match[2] and unquote(match[2]), match[3] or "cancel"
        if name == "":
            raise ValueError("the name of a signal can't be empty")
    elif match := _AWAKEABLE.fullmatch(path):
        target, name, kind = unquote(match[1]), None, match[2]
        if (awakeable := parse_awakeable_id(target)) is None:
            raise ValueError(f"{target!r} is an awakeable ID in an unsupported format")
        id = format_invocation_id(awakeable[0])
    else:
        return None
    check_request(target, None, dict(headers), None)
    check_size(body, f"the value for {target}")
    return Message(
        kind=kind,
        target=target,
        id=id,
        lane=lane_of(id),
        path=path,
        body=body,
        headers=dict(headers),
        name=name,
    )


def lane_of(invocation_id: str) -> str:
    """Returns an invocation's *lane*: the outbox key that keeps its messages in order.

    The lane is derived from the partition key, so all invocations of one object or workflow share
    it.
    """
    return _format_lane(partition_key_of(parse_invocation_id(invocation_id)))


async def post(
    message: Message, client: Client, on_response: OnResponse | None = None
) -> str | None:
    """Sends a message to the ingress, and returns the ID of its invocation."""
    if message.name is not None and "idempotency-key" in message.headers:
        await send_signal(client, message.path, message.body, message.headers)
        return message.id
    path, is_send = message.path, message.kind == "send"
    if message.due_at is not None:
        delay_s = max(0, (message.due_at - client._now()).total_seconds())
        path += f"?delay={round(delay_s * 1000)}ms"
    may_repeat = not _CHANGE.fullmatch(path)  # cancellations and signals without a key
    reply = await client.fetch("POST", path, message.body, message.headers, may_repeat=may_repeat)
    client._observe(message.target.partition("/")[0], message.headers.get("idempotency-key"), reply)
    if on_response is not None:
        on_response(reply)
    options = [name for header, name in OPTION_HEADERS.items() if header in message.headers]
    if options and APPLIED_HEADER not in dict(reply.headers):
        warn_unsupported(f"a call of {message.target}", ", ".join(options))
    return str(msgspec.json.decode(reply.body)["invocationId"]) if is_send else message.id


def _predict_id(
    service: str, key: str | None, handler: str, headers: dict[str, str], scope: str | None
) -> InvocationId:
    """Derives a send's invocation ID from its workflow key or its idempotency key and tenant."""
    if (idempotency_key := find_key(headers)) is None:
        return workflow_invocation_id(service, key or "", scope)
    id = idempotent_invocation_id(service, key, handler, idempotency_key, scope)
    return separate_id(id, idempotency_key, headers)


def _format_lane(partition_key: int) -> str:
    return f"{partition_key:016x}"
