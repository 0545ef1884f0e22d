"""Asks replicas whether this node still writes its segments, for all reads that need to know.

Reads of one turn of the event loop share a check of their segment. Each other node gets one
question at a time, about all segments, and later checks wait for the next one. So a busy node asks
less often than it reads. A replica that doesn't answer delays only checks that need it.
"""

import asyncio
from collections.abc import Callable
from functools import partial

from perdure.cluster.protocol.log_messages import ConfirmWriter, WriterConfirmed
from perdure.cluster.protocol.log_types import NodeId, SegmentParams, SegmentRef
from perdure.cluster.protocol.quorum_math import Confirmations, rule_of
from perdure.cluster.transport.interface import Transport
from perdure.core.errors import PerdureError

# Timeout for replicas to confirm that this node still leads. Reads wait for that.
PROBE_TIMEOUT_MS = 2_000


OnChecked = Callable[[bool], None]


class _Check:
    """A check of one segment. ``probe``: asks the replica on this node."""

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
        """Adds the response of a replica, or False if there is none."""
        if self.is_decided:
            return
        self._confirmations.add(node, is_confirmed)
        if self._confirmations.is_confirmed or self._confirmations.is_refuted:
            self.is_decided = True
            for on_checked in self._callbacks:
                on_checked(self._confirmations.is_confirmed)


class WriterChecks:
    """The checks of one node."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._next: dict[SegmentRef, _Check] = {}  # those that begin at the end of this turn
        self._waiting: dict[NodeId, list[_Check]] = {}  # by asked node: those for the next question

    def add(self, params: SegmentParams, probe: Callable[[], bool], on_checked: OnChecked) -> None:
        """Reports whether a write quorum accepts the segment's writer after this call."""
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
                    waiting.append(check)
                else:
                    self._waiting[member.node] = [check]
                    idle.add(member.node)
        for node in sorted(idle):
            self._send_checks(node)

    def _send_checks(self, node: NodeId) -> None:
        """Sends the checks that wait for a node, in one question."""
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
