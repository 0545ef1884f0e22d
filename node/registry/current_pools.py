"""Finds the invocations whose shared pools are no longer those of their handler.

A call gets its pools when it is accepted, and a deploy or an operator can change them later. The
invoker checks each invocation before an attempt, which enforces the new limits. The leader also
scans the waiting ones (``partition/pool_change_scan.py``), so that an old pool doesn't delay them.
"""

from collections.abc import Callable, Container, Mapping
from hashlib import blake2b

from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import FlowControl, Spec
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.registry.model import Registry
from perdure.node.registry.pool_members import HandlerPools
from perdure.node.registry.recorded_pools import recorded_values, resolve_again

# For this long after a change, a call may have been resolved by a node that didn't know of it.
_SPREAD_MS = 60_000
_NO_POOLS = HandlerPools([])


class CurrentPools:
    """The shared pools of every handler, for one version of the registry and the rules.

    Attributes:
        digest: Identifies the handlers' pools. It is 0 if there are none, and otherwise even.
        trusted_after_ms: Calls that were created later got these pools when they were accepted.
        has_limits: Returns whether the pools' limits are in force in a partition, given the version
            of its rules. An invocation that moved earlier would find its new pool unlimited.
    """

    def __init__(
        self,
        registry: Registry,
        pools: Mapping[str, HandlerPools],
        batched: Container[str] = (),
        has_limits: Callable[[int], bool] = lambda _: True,
    ) -> None:
        self._registry = registry
        self._pools = pools
        self._batched = batched
        self.trusted_after_ms = 0
        self.has_limits = has_limits
        text = repr(sorted((handler, each.describe()) for handler, each in pools.items()))
        digest = int.from_bytes(blake2b(text.encode(), digest_size=7).digest())
        self.digest = 2 * digest + 2 if pools else 0

    def succeed(self, former: "CurrentPools | None", now_ms: int) -> None:
        """Records since when the pools have been the same, given those known before."""
        if former is None:
            self.trusted_after_ms = now_ms
        elif former.digest == self.digest or not former._registry.latest:  # or no earlier code
            self.trusted_after_ms = former.trusted_after_ms
        else:
            self.trusted_after_ms = now_ms + _SPREAD_MS

    def find_change(
        self, store: PartitionStore, id: InvocationId, spec: Spec, handler: str
    ) -> FlowControl | None:
        """Returns an invocation's new pools and priority, or None if its pools are up to date.

        ``handler`` is the qualified name of its handler. If the latest code lacks that handler, the
        invocation keeps its pools.
        """
        old, pools = spec.flow, self._pools.get(handler)
        if pools is None and (old is None or not old.pools or not self._is_deployed(spec)):
            return None
        pools = (pools or _NO_POOLS).for_key(spec.target.key)
        names = old.pools if old is not None else ()
        # This avoids reading the input. Only a change of placeholders leaves the names plausible.
        if pools.fits(names) and (pools.is_constant or spec.created_at_ms > self.trusted_after_ms):
            return None
        entry = store.journal.get(id, index_suffix(0))
        assert entry is not None, "an unfinished invocation has its input"
        values = recorded_values(spec, entry.payload)
        new = resolve_again(old, pools, values, is_batch=handler in self._batched)
        new = new or FlowControl("")
        return None if set(new.pools) == set(names) else new

    def _is_deployed(self, spec: Spec) -> bool:
        service = self._registry.service(spec.target.service)
        return service is not None and spec.target.handler in service.handlers
