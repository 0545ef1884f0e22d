"""Reads the result of a listed invocation from the admin API, which also finds archived ones."""

from typing import TYPE_CHECKING
from urllib.parse import quote, urlencode

import msgspec

from perdure.sdk.errors import Failure

if TYPE_CHECKING:
    from datetime import datetime

    from perdure.sdk.client.async_client import Client


class _Failure(msgspec.Struct):
    code: int
    message: str
    metadata: dict[str, str]


class _StoredResult(msgspec.Struct):
    value_base64: bytes | None = None
    failure: _Failure | None = None


async def fetch_stored_result(
    client: "Client", invocation: str, created_at: "datetime", limit_s: float | None
) -> bytes | None:
    """Returns an invocation's encoded value, or raises its error.

    Returns None if only the ingress can supply the result: the invocation is running again, or
    the client lacks the ``read`` permission.
    """
    query = urlencode({"created_at": created_at.isoformat(timespec="milliseconds")})
    path = f"/perdure/invocations/{quote(invocation, safe='')}/result?{query}"
    response = await client._admin().fetch("GET", path, b"", {}, limit_s=limit_s)
    result = msgspec.json.decode(response.body, type=_StoredResult)
    if (failure := result.failure) is not None:
        raise client.payloads.decode_error(Failure(failure.code, failure.message, failure.metadata))
    return result.value_base64
