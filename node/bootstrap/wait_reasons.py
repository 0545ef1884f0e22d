"""Diagnoses and logs why a starting node is waiting for other nodes.

The metadata client only knows that no member is responding. This module finds out whether the
members are down, or are running but rejecting this node's connections.
"""

import asyncio
from collections.abc import Callable, Iterable

from perdure.cluster.control.membership import Identify
from perdure.cluster.transport.authentication import TlsFiles
from perdure.cluster.transport.interface import Transport
from perdure.core.clock import Clock
from perdure.core.errors import MetadataUnavailable, PerdureError, ResponseLost, Unreachable
from perdure.core.limits import FORMATION_LOG_INTERVAL_MS
from perdure.core.retry import Backoff
from perdure.core.structured_logging import logger
from perdure.node.bootstrap.own_certificate import find_certificate_fault
from perdure.node.config.model import Config

# The interval at which a waiting node logs its reason doubles up to this value.
FORMATION_LOG_INTERVAL_MS_MAX = 60_000


_PROBE_S = 2.0
_TLS_WORDS = ("ssl", "certificate", "encryption")

log = logger("cluster")


class WaitReporter:
    """Logs a warning at growing intervals while a wait continues. Short waits are not logged.

    Each reason that is logged is also passed to ``show_progress``.
    """

    def __init__(self, clock: Clock, show_progress: Callable[[str], None]) -> None:
        self._show_progress = show_progress
        self._clock = clock
        self._logged_at = clock.monotonic()
        self._backoff = Backoff(FORMATION_LOG_INTERVAL_MS, FORMATION_LOG_INTERVAL_MS_MAX)

    @property
    def is_due(self) -> bool:
        """True if it is time to log another warning.

        Check this before diagnosing a wait, because ``report`` discards the reason otherwise.
        """
        return self._clock.monotonic() - self._logged_at >= self._backoff.delay_ms / 1000

    def report(self, address: str, reason: str) -> None:
        """Logs the reason if a warning is due. Call this on every retry."""
        if self.is_due:
            self._logged_at = self._clock.monotonic()
            self._backoff.next_delay_ms()
            log.warning("cluster.members.awaited", address=address, reason=reason)
            self._show_progress(f"waiting for {address}: {reason}")


class WaitReasons:
    """Probes other nodes to explain why this node is waiting."""

    def __init__(self, config: Config, tls: TlsFiles | None, clock: Clock) -> None:
        self._members = dict(config.cluster.members)
        self._others = {
            name: address for name, address in self._members.items() if name != config.node_name
        }
        self._tls = tls
        self._clock = clock

    async def of_storage_wait(self, transport: Transport, usual: str) -> str:
        """Explains why this node is still waiting for Raft storage.

        If connections to other members are being rejected, the result describes that problem.
        Otherwise, the result is the default explanation, ``usual``.
        """
        return await self.find_rejection(transport) or usual

    async def of_metadata_wait(
        self,
        transport: Transport,
        failure: PerdureError,
        quorum: Iterable[str] | None,
        *,
        is_new: bool,
    ) -> str:
        """Explains why the metadata can't be read.

        Args:
            quorum: The names of the current members, if this node knows them.
            is_new: Whether this node has never joined the cluster.
        """
        if not isinstance(failure, MetadataUnavailable) or not self._members:
            return str(failure)
        names = self._members if quorum is None else quorum
        return await self.find_rejection(transport) or describe_missing(names, is_new=is_new)

    async def find_rejection(self, transport: Transport) -> str | None:
        """Explains why this node's connections are being rejected, or returns None if they aren't.

        This checks the local TLS certificate, and then probes the other members.
        """
        if self._tls is not None:
            fault = find_certificate_fault(self._tls, self._clock.now_ms())
            if fault is not None:
                return fault
        probes = (_probe(transport, name, address) for name, address in self._others.items())
        return next(filter(None, await asyncio.gather(*probes)), None)


def describe_missing(members: Iterable[str], *, is_new: bool) -> str:
    """Returns advice on which nodes to start when the metadata members don't respond.

    ``is_new`` means that this node has never joined, so the cluster may not exist yet.
    """
    names = list(members)
    if is_new:
        return f"{names[0]} creates the cluster once {', '.join(names)} are all up: see its log"
    return f"more than half of these nodes must be up: {', '.join(names)}"


async def _probe(transport: Transport, name: str, address: str) -> str | None:
    try:
        await transport.request_at(address, Identify(), _PROBE_S)
    except PerdureError as failure:
        is_silent = isinstance(failure, Unreachable | ResponseLost)
        if is_silent and not any(word in failure.message.lower() for word in _TLS_WORDS):
            return None
        return (
            f"{name} at {address} and this node reject each other ({failure}): run `perdure "
            "doctor` for advice"
        )
    return None
