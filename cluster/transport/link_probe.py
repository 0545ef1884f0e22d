"""Watches a broken link, so that its relayed session can return once the link is the better route.

Normally, the link must first prove to be stable. If the relay falls silent, any link that responds
will do, because the two nodes would otherwise declare each other dead.
"""

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from enum import Enum

from perdure.cluster.protocol.routes import CheckLink
from perdure.cluster.transport.session import Session
from perdure.core.errors import PerdureError

# The pause between attempts to connect over a broken link.
FABRIC_PROBE_RETRY_MS = 2_000
# While a probe is connected, the relayed session is checked at this interval.
FABRIC_RELAY_CHECK_MS = 200
# A relay is silent if the probe responds to this many checks while the relayed session receives
# nothing. One isn't enough, because a peer that wakes from a pause responds on the probe first.
# With up to two more intervals to notice the silence, a session returns within 0.8 s. The failure
# detector allows as little as a second once the session has closed (`FD_RESET_TICKS`).
FABRIC_RELAY_MISSED_CHECKS = 2


class ReturnReason(Enum):
    """Why a relayed session should return to the direct link."""

    LINK_IS_STABLE = "the direct link works again"
    RELAY_IS_SILENT = "its relay is silent, and the direct link works"


async def wait_for_return(
    open_probe: Callable[[], AbstractAsyncContextManager[Session]], relayed: Session, stable_s: int
) -> ReturnReason:
    """Returns once a session from ``open_probe`` shows that ``relayed`` should be replaced.

    Either the probe has missed no keep-alive for ``stable_s``, or it responds while ``relayed``
    doesn't.
    """
    while True:
        with suppress(PerdureError):  # The link is still broken.
            async with open_probe() as probe:
                if (reason := await _compare(probe, relayed, stable_s)) is not None:
                    return reason
        await asyncio.sleep(FABRIC_PROBE_RETRY_MS / 1000)


async def _compare(probe: Session, relayed: Session, stable_s: int) -> ReturnReason | None:
    """Watches both sessions for up to ``stable_s``. Returns None if the probe fails."""
    is_silent, missed = False, 0
    for _ in range(stable_s * 1000 // FABRIC_RELAY_CHECK_MS):
        probe_frames, relayed_frames = probe.frames_received, relayed.frames_received
        # Checks don't wait for each other, so a slow relay still responds in every interval.
        relayed.send(CheckLink())
        if is_silent:
            probe.send(CheckLink())
        await asyncio.sleep(FABRIC_RELAY_CHECK_MS / 1000)
        if not probe.is_responsive:
            return None
        if relayed.frames_received > relayed_frames:
            is_silent, missed = False, 0
        elif not is_silent:
            is_silent = True
        elif probe.frames_received > probe_frames:
            missed += 1
            if missed == FABRIC_RELAY_MISSED_CHECKS:
                return ReturnReason.RELAY_IS_SILENT
    return ReturnReason.LINK_IS_STABLE
