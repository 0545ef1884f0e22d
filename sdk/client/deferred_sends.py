"""Builds and validates sends that reach the server only after a database transaction commits.

By then it is too late to raise an error, so these checks anticipate the server's.
"""

import re
import sys
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any

from perdure.core.entropy import SystemEntropy
from perdure.core.labels import APPLIED_HEADER
from perdure.core.limits import DELAY_MS_MAX, KEY_BYTES_MAX
from perdure.proto.automatic_keys import make_key
from perdure.sdk.api.calls import target_of
from perdure.sdk.client.async_client import Client
from perdure.sdk.client.client_call import ClientCall
from perdure.sdk.options import Duration, check_delay
from perdure.sdk.runtime import tracing

_NAME = r"[A-Za-z0-9_.-]{1,36}"
_HEADER_NAME = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")


class Accepted:
    """A placeholder response for a request that will be delivered later."""

    body = b""
    headers = ((APPLIED_HEADER, b""),)


async def record_send(
    call: ClientCall,
    target: Any,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    automatic_key: str | None = None,
) -> tuple[str, bytes, dict[str, str]]:
    """Returns the path, body and headers that ``call.send`` would post, apart from the delay.

    This coroutine never suspends.

    Raises:
        ValueError: The handler doesn't accept such a call.
    """
    handler = target_of(target)[0]
    if handler.options.gather and (call._idempotency_key or call._delay):
        raise ValueError(
            f"{handler!r} debounces or batches its calls, so they can't have a delay or an "
            "idempotency key"
        )
    is_private = handler.options.private
    if is_private or (is_private is None and handler.service.service_options.private):
        raise ValueError(f"{handler!r} is private, so only other handlers can call it")
    recorder = _Recorder(codec=call._client.payloads)
    key = call._idempotency_key or automatic_key
    undelayed = ClientCall(recorder, key, call._with_context()._headers, 0, call._scope)
    await undelayed._request(target, args, kwargs, is_send=True)
    return recorder.recorded


def make_stored_key() -> str:
    """Generates an automatic idempotency key without a timestamp, which suits every release."""
    return make_key(SystemEntropy().bits)


def find_due_time(delay: Duration | datetime, now: datetime) -> datetime | None:
    """Converts a delay to an absolute start time, or returns None if there is no delay.

    This way, time spent in the outbox counts towards the delay.
    """
    if not delay:
        return None
    due = check_delay(delay)
    delay_s = max(0, (due - now).total_seconds()) if isinstance(due, datetime) else due
    if not 0 <= delay_s * 1000 < DELAY_MS_MAX:
        raise ValueError(f"delay must be between 0 and 100 years, not {delay!r}")
    return now + timedelta(seconds=delay_s)


def check_request(name: str, key: str | None, headers: dict[str, str], scope: str | None) -> None:
    """Raises ``ValueError`` if a request has an invalid key, scope, limit key or header."""
    for what, text in (("key", key), ("idempotency key", headers.get("idempotency-key"))):
        if text is not None and len(text.encode()) > KEY_BYTES_MAX:
            raise ValueError(f"the {what} of {name[:100]} exceeds {KEY_BYTES_MAX} bytes")
    if scope is not None and not re.fullmatch(_NAME, scope):
        raise ValueError(
            f"scope {scope!r} is invalid: use 1 to 36 letters, digits, underscores, dots or hyphens"
        )
    limit_key = headers.get("x-restate-limit-key")
    if limit_key and not (scope and re.fullmatch(f"{_NAME}(/{_NAME})?/?", limit_key)):
        raise ValueError(
            f"limit_key {limit_key!r} is invalid: it needs a scope, and must be one name, or two "
            "separated by a slash. Each name must be 1 to 36 letters, digits, underscores, dots "
            "or hyphens"
        )
    for header, value in headers.items():
        if not _HEADER_NAME.fullmatch(header) or _CONTROL_CHARACTER.search(value):
            raise ValueError(f"the header {header!r} of {name} has an invalid name or value")


class _Recorder(Client):
    """A client that builds an HTTP request without sending it, so that it can be sent on commit.

    The request's path, body and headers are saved in ``recorded``.
    """

    recorded: tuple[str, bytes, dict[str, str]]

    async def fetch(
        self, method: str, path: str, body: bytes, headers: Mapping[str, str], **_: Any
    ) -> Any:
        fields = tracing.add_current(headers) if tracing.API in sys.modules else headers
        self.recorded = path, body, dict(fields)
        return Accepted
