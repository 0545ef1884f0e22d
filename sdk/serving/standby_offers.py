"""Lets the supervisor of ``perdure run --connect`` take part in a rollback."""

import asyncio
from contextlib import suppress
from http import HTTPStatus

import msgspec

from perdure.core.processes.kept_versions import StandbyOffer
from perdure.sdk.serving.server_route import ServerRoute

_PATH = "/perdure/connect/standby"
_RETRY_S = 1.0


async def send_offer(route: ServerRoute, offer: StandbyOffer) -> str:
    """Offers the kept versions to the server. Returns the one to restore, or "" after a while.

    Failures aren't reported, because the workers use the same address and credentials.
    """
    with suppress(OSError, msgspec.DecodeError):
        response = await route.post(_PATH, msgspec.json.encode(offer))
        if response.status == HTTPStatus.OK:
            return msgspec.json.decode(response.body, type=str)
    await asyncio.sleep(_RETRY_S)
    return ""
