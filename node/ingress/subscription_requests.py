"""Parsing and validation of requests to create stream subscriptions."""

from collections.abc import Callable, Iterable
from typing import Literal

import msgspec

from perdure.core.errors import BadRequest
from perdure.core.limits import (
    STREAM_NAME_BYTES_MAX,
    SUBSCRIPTION_LEASE_MS,
    SUBSCRIPTION_LEASE_MS_MAX,
    SUBSCRIPTION_LEASE_MS_MIN,
)
from perdure.engine.tables.streams import split_stream_name
from perdure.node.streams.subscription_messages import reject
from perdure.node.streams.subscription_state import PULL_WAKE, WEBHOOK, SubscriptionSpec

INVALID = "INVALID_REQUEST"

Check = Callable[[str, str], None]
"""A permission check, called with ``"read"`` or ``"write"`` and a stream name.

It raises if the client doesn't have that kind of access to the stream.
"""


class WebhookBody(msgspec.Struct):
    url: str


class SubscriptionBody(msgspec.Struct):
    """The request body that defines a stream subscription."""

    type: Literal["webhook", "pull-wake"]
    pattern: str | None = None
    streams: list[str] = []
    webhook: WebhookBody | None = None
    wake_stream: str | None = None
    lease_ttl_ms: int = SUBSCRIPTION_LEASE_MS
    description: str | None = None


class Rejection(Exception):
    """Raised to reject a request with a Durable Streams error code, such as ``INVALID_REQUEST``.

    ``answer`` is the HTTP response to send to the client.
    """

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.answer = reject(BadRequest.http_status, code, message)


def read_spec(
    given: SubscriptionBody, root: str, find_problem: Callable[[str], str | None], check: Check
) -> SubscriptionSpec:
    """Validates a request body and returns the subscription that it defines.

    Stream names are relative to ``root``. ``find_problem`` returns the reason why a webhook URL
    isn't allowed, or None.

    Raises:
        Rejection: The request is invalid.
        PerdureError: The caller lacks a required permission.
    """
    pattern = (given.pattern or "").strip("/")
    if not pattern and not given.streams:
        raise Rejection(INVALID, "specify either a list of streams or a pattern")
    if len(pattern.encode()) > STREAM_NAME_BYTES_MAX:
        raise Rejection(INVALID, f"pattern: exceeds {STREAM_NAME_BYTES_MAX} bytes")
    if not SUBSCRIPTION_LEASE_MS_MIN <= given.lease_ttl_ms <= SUBSCRIPTION_LEASE_MS_MAX:
        bounds = f"{SUBSCRIPTION_LEASE_MS_MIN} to {SUBSCRIPTION_LEASE_MS_MAX}"
        raise Rejection(INVALID, f"lease_ttl_ms: expected {bounds}")
    if pattern:
        check("read", root + pattern.partition("*")[0])
    url, wake_stream = "", ""
    if given.type == WEBHOOK:
        url = given.webhook.url if given.webhook is not None else ""
        if not url:
            raise Rejection(INVALID, "webhook.url: specify the URL to call")
        problem = find_problem(url)
        if problem is not None:
            raise Rejection("WEBHOOK_URL_REJECTED", problem)
    else:
        assert given.type == PULL_WAKE
        if not given.wake_stream:
            raise Rejection(INVALID, "wake_stream: specify the stream that consumers read")
        wake_stream = check_path(root, given.wake_stream)
        check("write", root + wake_stream)
    return SubscriptionSpec(
        type=given.type,
        root=root,
        pattern=pattern,
        streams=tuple(sorted(set(check_paths(root, given.streams, check)))),
        url=url,
        wake_stream=wake_stream,
        lease_ttl_ms=given.lease_ttl_ms,
        description=given.description,
    )


def check_paths(root: str, paths: Iterable[str], check: Check) -> list[str]:
    """Normalizes stream names relative to ``root``, and checks that the caller may read them.

    Raises:
        Rejection: A stream name is invalid.
        PerdureError: The caller lacks permission to read a stream.
    """
    checked = [check_path(root, path) for path in paths]
    for path in checked:
        check("read", root + path)
    return checked


def check_path(root: str, path: str) -> str:
    """Validates a stream name relative to ``root``, and strips surrounding slashes.

    Raises:
        Rejection: The stream name is invalid.
    """
    path = path.strip("/")
    name = root + path
    if not path or "__ds" in path.split("/") or "\0" in path:
        raise Rejection(INVALID, f"{path!r} is not a valid stream name")
    if len(name.encode()) > STREAM_NAME_BYTES_MAX:
        raise Rejection(INVALID, f"a stream name exceeds {STREAM_NAME_BYTES_MAX} bytes")
    if split_stream_name(name) is not None:
        raise Rejection(
            INVALID, f"{path} belongs to an invocation: attach to the invocation instead"
        )
    return path
