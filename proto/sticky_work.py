"""How a stopping worker and the nodes agree on the sticky invocations that still need it."""

from enum import StrEnum

import msgspec

STICKY_PATH = "/sticky"
"""``GET`` returns the worker's ``StickyWork``, or 409 unless the worker is stopping for good.

``POST`` a list of ``(invocation ID, Outlook)`` pairs to tell it what has become of them.
"""

# A stopping worker doesn't stay for a longer wait. This is the default inactivity timeout, after
# which an invocation suspends anyway.
LONG_WAIT_MS = 60_000


class Outlook(StrEnum):
    """When an invocation will next need a worker on its host."""

    NEVER = "never"  # it has ended, or another worker has taken it over
    SOON = "soon"  # it is running, or is due within ``LONG_WAIT_MS``
    UNKNOWN = "unknown"  # it is waiting for something like a call or a signal
    LATER = "later"  # it is paused, or in a long wait


class StickyWork(msgspec.Struct, frozen=True):
    """The sticky invocations that have run on a worker, and haven't ended there."""

    invocations: list[bytes]
    # True if the worker accepts further attempts of these invocations.
    is_finishing: bool


decode_work = msgspec.json.Decoder(StickyWork).decode
decode_outlooks = msgspec.json.Decoder(list[tuple[bytes, Outlook]]).decode
