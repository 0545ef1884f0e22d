"""The authentication components for all of a node's ports."""

from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from perdure.access.authenticator import Authenticator, PortStatistics
from perdure.access.last_used import KeyUse
from perdure.access.lazy_identities import LazyIdentities
from perdure.access.recorded_headers import RecordedHeaders
from perdure.access.store import AccessStore

if TYPE_CHECKING:  # imported with the first issuer
    from perdure.access.issuers import Issuers

# An address is reported after this many requests with invalid credentials, which suggest an
# outdated key or an attack. The report expires this long after the last such request.
REJECTED_NOTED = 100
REJECTED_NOTED_MS = 3_600_000


class PortAuthenticators(msgspec.Struct, frozen=True):
    """The authenticator for each port, and the state that they share."""

    store: AccessStore
    use: KeyUse
    ingress: Authenticator
    admin: Authenticator
    identities: LazyIdentities
    headers: RecordedHeaders
    # None if the metrics port doesn't require an API key.
    metrics: Authenticator | None = None

    @property
    def issuers(self) -> "Issuers | None":
        """The trusted token issuers, or None if no identity rules have been loaded yet."""
        return self.identities.issuers

    def rejected_addresses(self, now_ms: int) -> dict[str, int]:
        """Returns the rejection count of each address that keeps sending invalid credentials."""
        counts = Counter[str]()
        for gate in self.gates:
            for caller in gate.refused.all():
                if now_ms - caller.last_at_ms < REJECTED_NOTED_MS:
                    counts[caller.address] += caller.times
        return {address: times for address, times in counts.items() if times >= REJECTED_NOTED}

    def statistics(self) -> tuple[PortStatistics, ...]:
        others = () if self.metrics is None else (self.metrics,)
        return tuple(gate.statistics() for gate in (*self.gates, *others))

    @property
    def gates(self) -> Sequence[Authenticator]:
        return (self.ingress, self.admin)
