"""Implements ``RetryLater(hold=...)``, which temporarily stops new work in a shared pool."""

from perdure.core.limits import POOL_HOLD_MS_MAX
from perdure.proto.frames import MessageType
from perdure.proto.pool_holds import Hold, encode_hold
from perdure.sdk.errors import RetryLater
from perdure.sdk.mistakes import log_warning
from perdure.sdk.protocol.journal import Journal
from perdure.sdk.runtime.causes import find_fault


def hold_pool(journal: Journal, error: BaseException) -> bool:
    """Asks the server to put a pool on hold if ``error`` is a ``RetryLater(hold=...)``.

    Returns True if a request was added to the journal's output. Logs a warning if the handler
    doesn't belong to the pool, or if the server doesn't support holds.
    """
    primary, start = find_fault(error), journal.start
    if not isinstance(primary, RetryLater) or not primary.hold or start is None or journal.is_ended:
        return False
    wanted = primary.hold.split("/")
    for pool in start.holdable_pools.decode().split():
        parts = pool.split("/")[: len(wanted)]
        pairs = zip(parts, wanted, strict=False)
        if len(parts) == len(wanted) and all(each in (part, "*") for part, each in pairs):
            duration_ms = round(min(primary.seconds * 1000, POOL_HOLD_MS_MAX))
            journal.send(MessageType.HOLD, encode_hold(Hold("/".join(parts), duration_ms)))
            return True
    log_warning(
        "unknown-hold",
        "%s can't put the pool %s on hold. Either the pool isn't in its handler's `pools`, or a "
        "server isn't perdure's",
        start.name,
        primary.hold,
    )
    return False
