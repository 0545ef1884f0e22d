"""Leadership confirmation for linearizable reads, similar to Raft's ReadIndex.

All reads of a segment in one event loop iteration share a check. Each peer has at most one request
in flight, which covers all segments, so the number of requests doesn't grow with the number of
reads. An unresponsive replica delays only the checks that need it for a quorum.
"""

import asyncio
from collections.abc import Callable
from functools import partial

from perdure.cluster.protocol.log_messages import ConfirmWriter, WriterConfirmed
from perdure.cluster.protocol.log_types import NodeId, SegmentParams, SegmentRef
from perdure.cluster.protocol.quorum_math import Confirmations, rule_of
from perdure.cluster.transport.interface import Transport
from perdure.core.errors import PerdureError

# How long a read waits for a replica to confirm that this node is still the leader.
PROBE_TIMEOUT_MS = 2_000


OnChecked = Callable[[bool], None]


class _Check:
    """A pending leadership check for one segment. ``probe`` checks the local replica."""

    __slots__ = ("_callbacks", "_confirmations", "is_decided", "params", "probe")

    def __init__(self, params: SegmentParams, probe: Callable[[], bool]) -> None:
        self.params = params
        self.probe = probe
        self.is_decided = False
        self._callbacks: list[OnChecked] = []
        self._confirmations = Confirmations(rule_of(params))

    def join(self, on_checked: OnChecked) -> None:
        self._callbacks.append(on_checked)

    def add(self, node: NodeId, is_confirmed: bool) -> None:
        """Records a replica's response. A failed request counts as not confirmed."""
        if self.is_decided:
            return
        self._confirmations.add(node, is_confirmed)
        if self._confirmations.is_confirmed or self._confirmations.is_refuted:
            self.is_decided = True
            for on_checked in self._callbacks:
                on_checked(self._confirmations.is_confirmed)


class WriterChecks:
    """Batches leadership checks across all the segments that this node writes."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._next: dict[SegmentRef, _Check] = {}  # checks that start in the next loop iteration
        # The checks for each node's next request. A node has an entry while a request is in flight.
        self._waiting: dict[NodeId, list[_Check]] = {}

    def add(self, params: SegmentParams, probe: Callable[[], bool], on_checked: OnChecked) -> None:
        """Schedules a check that a write quorum still accepts the segment's writer.

        The result is passed to ``on_checked``.
        """
        check = self._next.get(params.ref)
        if check is None:
            if not self._next:
                self._loop.call_soon(self._begin)
            check = self._next[params.ref] = _Check(params, probe)
        check.join(on_checked)

    def _begin(self) -> None:
        checks, self._next = self._next, {}
        idle: set[NodeId] = set()
        for check in checks.values():
            for member in check.params.nodeset:
                if member.node == self._transport.me.node:
                    check.add(member.node, check.probe())
                elif (waiting := self._waiting.get(member.node)) is not None:
                    # Don't join the request in flight. The replica may have responded before this
                    # read arrived, and been sealed in between.
                    waiting.append(check)
                else:
                    self._waiting[member.node] = [check]
                    idle.add(member.node)
        for node in sorted(idle):
            self._send_checks(node)

    def _send_checks(self, node: NodeId) -> None:
        """Asks ``node`` to confirm all the leadership checks queued for it, in a single request."""
        checks = [check for check in self._waiting[node] if not check.is_decided]
        if not checks:
            del self._waiting[node]
            return
        self._waiting[node] = []
        refs = tuple({check.params.ref: None for check in checks})
        on_response = partial(self._on_response, node, checks, refs)
        try:
            self._transport.call(node, ConfirmWriter(refs), PROBE_TIMEOUT_MS / 1000, on_response)
        except PerdureError as error:
            on_response(error)

    def _on_response(
        self,
        node: NodeId,
        checks: list[_Check],
        refs: tuple[SegmentRef, ...],
        response: WriterConfirmed | PerdureError,
    ) -> None:
        confirmed: dict[SegmentRef, bool] = {}
        if isinstance(response, WriterConfirmed):
            confirmed = dict(zip(refs, response.confirmed, strict=True))
        for check in checks:
            check.add(node, confirmed.get(check.params.ref, False))
        self._send_checks(node)
