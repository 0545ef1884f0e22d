"""Sends a signal with PUT, which is safe to retry, or with POST if a proxy blocks that."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from perdure.proto.automatic_keys import is_automatic
from perdure.sdk.errors import TerminalError

if TYPE_CHECKING:
    from perdure.sdk.client.async_client import Client

_PUT_BLOCKED = (403, 404, 405, 501)  # typical of a proxy that only routes POST


async def send_signal(client: "Client", path: str, body: bytes, headers: Mapping[str, str]) -> None:
    """Sends a signal whose ``headers`` include an idempotency key."""
    try:
        await client.fetch("PUT", path, body, headers)
        return
    except TerminalError as error:
        if error.code not in _PUT_BLOCKED:
            raise
    await client.fetch("POST", path, body, headers, may_repeat=False)


def has_own_key(headers: Mapping[str, str]) -> bool:
    """Returns whether ``headers`` include an idempotency key that the user chose."""
    key = headers.get("idempotency-key")
    return key is not None and not is_automatic(key)
