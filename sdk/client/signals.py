"""Sends a signal, retrying it only if the server recognizes duplicates.

Servers before 0.8.0 ignore a signal's idempotency key, but they also reject the method PUT. A PUT
is therefore always safe to retry, even if each attempt reaches a different release.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from perdure.proto.automatic_keys import is_automatic
from perdure.sdk.errors import TerminalError
from perdure.sdk.own_log import warn_unsupported

if TYPE_CHECKING:
    from perdure.sdk.client.async_client import Client

_PUT_UNSUPPORTED = (405, 501)
_PUT_BLOCKED = (403, 404)  # typical of a proxy that only routes POST


async def send_signal(client: "Client", path: str, body: bytes, headers: Mapping[str, str]) -> None:
    """Sends a signal whose ``headers`` include an idempotency key."""
    try:
        await client.fetch("PUT", path, body, headers)
        return
    except TerminalError as error:
        if error.code not in _PUT_UNSUPPORTED + _PUT_BLOCKED:
            raise
        if error.code in _PUT_UNSUPPORTED and has_own_key(headers):
            warn_unsupported("a signal", "idempotency_key", "0.8.0")
    await client.fetch("POST", path, body, headers, may_repeat=False)


def has_own_key(headers: Mapping[str, str]) -> bool:
    """Returns whether ``headers`` include an idempotency key that the user chose."""
    key = headers.get("idempotency-key")
    return key is not None and not is_automatic(key)
