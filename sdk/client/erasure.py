"""Erases invocations and objects through the admin API."""

from collections.abc import Iterable
from datetime import datetime
from typing import TYPE_CHECKING

import msgspec

from perdure.sdk.api.handlers import Object
from perdure.sdk.api.labels import LabelValues, to_label_filter
from perdure.sdk.serialization.custom_types import decode_custom

if TYPE_CHECKING:
    from perdure.sdk.client.async_client import Client

_PATH = "/perdure/erasure"
_JSON = {"content-type": "application/json"}


class Erasure(msgspec.Struct, frozen=True, kw_only=True):
    """The report returned by ``Client.erase``.

    Attributes:
        invocations: The number of matching invocations, not counting their descendants.
        kept_objects: Objects whose state or promises the erased invocations could have changed, as
            (service, key, scope) tuples. These objects are retained, because they may be shared.
        kept_callers: The IDs of remaining invocations whose journals contain an erased call.
        kept_shared: The IDs of remaining shared invocations, such as batches, that may hold
            the input or headers of an erased call.
        not_searched: The kinds of data that an erasure can't find.
        warnings: Descriptions of other data that may remain.
        failures: The reasons why the erasure is incomplete. If there are any, repeat it later.
        pending: Where the data may still be on disk, as reported by ``Client.pending_erasure``.
    """

    invocations: int
    kept_objects: list[tuple[str, str, str]]
    kept_callers: list[str]
    warnings: list[str]
    failures: list[str]
    pending: dict[str, datetime | None]
    kept_shared: list[str] = []
    not_searched: list[str] = []


class _Files(msgspec.Struct):
    pending: dict[str, datetime | None]


async def erase(
    admin: "Client",
    labels: LabelValues | None,
    objects: Iterable[Object | str],
    scope: str,
    **options: bool,
) -> Erasure:
    """Sends the admin API request for ``Client.erase``, and returns the server's report."""
    label = None
    if labels is not None:
        if len(labels) != 1:
            raise ValueError(f"erase() takes exactly one label, not {labels!r}")
        label = "=".join(*to_label_filter(labels).items())
    named = [{**_name_of(each), "scope": scope} for each in objects]
    body = msgspec.json.encode({"label": label, "objects": named, **options})
    found = msgspec.json.decode(await admin.request("POST", _PATH, body, _JSON, wait_s=None))
    found["kept_objects"] = [(o["service"], o["key"], o["scope"]) for o in found["kept_objects"]]
    return msgspec.convert({**found, **found["files"]}, Erasure, dec_hook=decode_custom)


async def read_pending(admin: "Client") -> dict[str, datetime | None]:
    """Asks the server where erased data may still be on disk, for ``Client.pending_erasure``."""
    content = await admin.request("GET", _PATH, b"", {})
    return msgspec.json.decode(content, type=_Files, dec_hook=decode_custom).pending


def _name_of(named: Object | str) -> dict[str, str]:
    if isinstance(named, Object):
        return {"service": named.service_name, "key": named.key}
    service, slash, key = named.partition("/")
    if not slash:
        raise ValueError("objects must be a list of objects, such as [Cart('c1')] or ['Cart/c1']")
    return {"service": service, "key": key}
