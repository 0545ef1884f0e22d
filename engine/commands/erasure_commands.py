"""Commands that erase a person's data. They need apply version 6."""

import msgspec

from perdure.core.ids import InvocationId


class Erase(msgspec.Struct, frozen=True, array_like=True, tag=61, gc=False):
    """Kills and deletes an invocation if it matches ``selector``, or if ``parent`` has called it.

    ``selector`` is a hash of a label or an object, so the erased value isn't in the record.
    ``label`` is the label's name, or empty for an object. ``is_joined``: ``parent`` has
    joined a gathered run, which is erased only if it has no other callers. ``object`` selects an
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


ErasureCommand = Erase | EraseState | ScheduleScrub
