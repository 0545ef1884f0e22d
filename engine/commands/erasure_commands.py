"""Commands that erase a person's data."""

import msgspec

from perdure.core.ids import InvocationId


class Erase(msgspec.Struct, frozen=True, array_like=True, tag=61, gc=False):
    """Kills and deletes an invocation if it matches ``selector``, or if ``parent`` has caused it.

    ``selector`` is a hash of a label or an object, so the erased value isn't in the record.
    ``label`` is the label's name, or empty for an object. ``is_joined`` means that other calls
    may share the invocation, which is then erased only with the last of them. ``object`` selects an
    object's invocations in addition to the label, which still protects their descendants.
    """

    id: InvocationId
    selector: bytes
    label: str
    parent: InvocationId | None = None
    is_joined: bool = False
    object: bytes = b""


class EraseState(msgspec.Struct, frozen=True, array_like=True, tag=62, gc=False):
    """Deletes the state and promises of an object. ``service`` includes its scope."""

    service: str
    key: str


class ScheduleScrub(msgspec.Struct, frozen=True, array_like=True, tag=63, gc=False):
    """Asks all nodes to remove deleted rows from their files within ``delay_ms``.

    With None, the record only makes an idle partition eligible for another snapshot.
    """

    delay_ms: int | None


class ErasePool(msgspec.Struct, frozen=True, array_like=True, tag=64, gc=False):
    """Deletes the rate limit state and the hold of a pool, unless the pool is in use."""

    pool: str


ErasureCommand = Erase | EraseState | ErasePool | ScheduleScrub
