"""Counts the handlers that run in pools, as their service sees them."""

from collections import Counter
from collections.abc import Hashable
from dataclasses import dataclass, field


@dataclass
class RunningHandlers:
    """The handlers that a service runs for all nodes.

    A limit counts invocations. After a takeover, the service may still work on an attempt that was
    cut, while a later one runs. So only the latest attempt of an invocation counts.

    - ``limits``: how many may run in a pool. None is checked before it is here.
    - ``most``: how many have run at the same time.
    """

    limits: dict[str, int] = field(default_factory=dict[str, int])
    most: Counter[str] = field(default_factory=Counter[str])
    _latest: dict[Hashable, tuple[object, set[str]]] = field(
        default_factory=dict[Hashable, tuple[object, set[str]]]
    )

    def begin(self, invocation: Hashable, attempt: object, *pools: str) -> None:
        """Counts an attempt in its pools, such as ``acme/growth``, and in those around them."""
        if not pools:
            return
        self._latest[invocation] = attempt, {name for pool in pools for name in _path_of(pool)}
        running = Counter(pool for _, found in self._latest.values() for pool in found)
        self.most |= running
        for pool, count in running.items():
            assert count <= self.limits.get(pool, count), f"{count} handlers run in {pool}"

    def end(self, invocation: Hashable, attempt: object) -> None:
        """Ends an attempt, unless a later one of its invocation runs."""
        if invocation in self._latest and self._latest[invocation][0] is attempt:
            del self._latest[invocation]


def _path_of(pool: str) -> list[str]:
    parts = pool.split("/")
    return ["/".join(parts[:length]) for length in range(1, len(parts) + 1)]
