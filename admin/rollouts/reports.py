"""A node's running totals for each deployment, and their conversion to the calls of one round."""

from collections import defaultdict
from collections.abc import Iterable

import msgspec

from perdure.admin.rollouts.rates import Tally


class HandlerCalls(msgspec.Struct, frozen=True):
    """The calls of a handler or Django task on a deployment, since the node started."""

    deployment: str
    handler: str
    total: Tally


class NodeCalls(msgspec.Struct, frozen=True, kw_only=True):
    """What one node knows of the deployments.

    `routed` lists those that receive its new calls, and `serving` also includes the others that
    have workers there and aren't withdrawn. `own` lists the routed ones whose workers the node has
    started itself.
    """

    node: int
    started_at_ms: int
    routed: list[str]
    serving: list[str]
    handlers: list[HandlerCalls]
    name: str = ""
    own: list[str] = []


class CallReader:
    """Remembers each node's previous report, in order to find its new calls.

    Args:
        counted_until_ms: When another judge last stored its counts. They include the calls of the
            nodes that were running then, so the first reports of those nodes add nothing.
    """

    def __init__(self, counted_until_ms: int) -> None:
        self._counted_until_ms = counted_until_ms
        self._previous: dict[int, NodeCalls] = {}

    def read(self, reports: Iterable[NodeCalls]) -> list[HandlerCalls]:
        """Returns the calls that have been added since each node's previous report."""
        added: list[HandlerCalls] = []
        for report in reports:
            known = defaultdict[tuple[str, str], Tally](Tally)
            previous, self._previous[report.node] = self._previous.get(report.node), report
            if previous is not None and previous.started_at_ms == report.started_at_ms:
                known.update({(e.deployment, e.handler): e.total for e in previous.handlers})
            elif previous is None and report.started_at_ms < self._counted_until_ms:
                continue
            for each in report.handlers:
                old = known[each.deployment, each.handler]
                new = Tally(each.total.troubled - old.troubled, each.total.calls - old.calls)
                if new.calls > 0 and 0 <= new.troubled <= new.calls:
                    added.append(HandlerCalls(each.deployment, each.handler, new))
        return added
