"""The protocol extension that tells the SDK what an invocation awaited when it last suspended.

Waiting for a signal leaves no journal entry, so a journal doesn't show how far its handler got.
Other waits that the server has recorded, such as one at a pause, are described as suspensions too.
"""

import msgspec


class Awaited(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The leaves of an await tree. This is a MessagePack array, so fields may only be appended."""

    completions: list[int]
    signals: list[int | str]
