"""One run per key."""

from collections.abc import Mapping
from typing import TYPE_CHECKING
from urllib.parse import quote

import msgspec

from perdure.sdk.own_log import log as _log

if TYPE_CHECKING:
    from perdure.sdk.runtime.invocation import Invocation

METADATA = "perdure.unique"
HEADER = "x-perdure-unique"

_warned = set[str]()


class Unique(msgspec.Struct, frozen=True):
    """Allows only one unfinished invocation of a handler for each key.

        @accounts.handler(unique=Unique("{input:/account}"))
        async def sync(account: str, full: bool) -> int: ...

        await client.using(unique=Unique(post.id, replace=True), delay=3600).send(publish, post)

    Args:
        key: A template in a handler's options, and a literal key in ``using``. Without a key, all
            calls of the handler conflict, or all calls for the same object.
        replace: Cancel the unfinished invocation, and start when it has ended. By default, the
            call joins that invocation instead and receives its result.
    """

    key: str = ""
    replace: bool = False

    def __post_init__(self) -> None:
        key: object = self.key
        if not isinstance(key, str):
            raise TypeError(f"a unique key must be a string, not {key!r}")


def unique_text(unique: Unique | str) -> str:
    """Returns the value of the metadata field. A plain string is a key that calls join."""
    found = unique if isinstance(unique, Unique) else Unique(unique)
    return f"{'replace' if found.replace else 'join'}:{found.key}"


def with_unique(headers: Mapping[str, str] | None, unique: Unique | str) -> dict[str, str]:
    """Returns the headers of a call with a unique key."""
    return {**(headers or {}), HEADER: quote(unique_text(unique), safe=":")}


def warn_unenforced(invocation: "Invocation", handler: str) -> None:
    """Warns, once for each handler, that the server runs it without a unique key."""
    if invocation.runs_steps and handler not in _warned:
        _warned.add(handler)
        _log.warning(
            "%s declares `unique`, but %s runs without a key and may overlap other calls. Unique "
            "keys need perdure 0.6.0 or later on every node",
            handler,
            invocation.start.name,
        )
