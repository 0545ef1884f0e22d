"""One run per key."""

import msgspec

METADATA = "perdure.unique"
HEADER = "x-perdure-unique"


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
