"""Unique invocations: at most one unfinished invocation per key."""

import msgspec

METADATA = "perdure.unique"
HEADER = "x-perdure-unique"


class Unique(msgspec.Struct, frozen=True):
    """Allows only one unfinished invocation of a handler per key.

        @accounts.handler(unique=Unique("{input:/account}"))
        async def sync(account: str, full: bool) -> int: ...

        await client.using(unique=Unique(post.id, replace=True), delay=3600).send(publish, post)

    Args:
        key: The unique key. This is a template in a handler's declaration, and a literal value in
            ``using``. By default, all calls to the handler share one key, or one key per object.
        replace: If True, a new call cancels the unfinished invocation, waits for it to end, and
            then starts. By default, the call joins the unfinished invocation and shares the result.
    """

    key: str = ""
    replace: bool = False

    def __post_init__(self) -> None:
        key: object = self.key
        if not isinstance(key, str):
            raise TypeError(f"a unique key must be a string, not {key!r}")


def unique_text(unique: Unique | str) -> str:
    """Encodes a ``unique`` option for the server, as ``join:KEY`` or ``replace:KEY``.

    A plain string is treated as ``Unique(key)``.
    """
    found = unique if isinstance(unique, Unique) else Unique(unique)
    return f"{'replace' if found.replace else 'join'}:{found.key}"
