"""The doors of a node's ports, with the keys that open them."""

from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from perdure.node.access.authenticator import Authenticator, PortStatistics
from perdure.node.access.last_used import KeyUse
from perdure.node.access.lazy_identities import LazyIdentities
from perdure.node.access.recorded_headers import RecordedHeaders
from perdure.node.access.store import AccessStore

if TYPE_CHECKING:  # imported with the first issuer
    from perdure.node.access.issuers import Issuers

# So many requests with wrong credentials from one address are a finding, for this time after the
# last one: a client with an old key, or an attack.
REJECTED_NOTED = 100
REJECTED_NOTED_MS = 3_600_000


class PortAuthenticators(msgspec.Struct, frozen=True):
    """The doors and keys of a cluster, and the gates of this node's ports.

    ``use``: when keys were last used. ``headers``: those of calls that are recorded. ``metrics``:
    None if clients need no API key for them.
    """

    store: AccessStore
    use: KeyUse
    ingress: Authenticator
    admin: Authenticator
    identities: LazyIdentities
    headers: RecordedHeaders
    metrics: Authenticator | None = None

    @property
    def issuers(self) -> "Issuers | None":
        """The issuers of accepted tokens; None if there were none yet."""
        return self.identities.issuers

    def rejected_addresses(self, now_ms: int) -> dict[str, int]:
        """Returns addresses that keep sending wrong credentials, and how often they did."""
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
