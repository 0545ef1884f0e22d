"""Replaces a cluster's snapshots so that they no longer contain erased data.

This happens when an operator forces a *scrub*, which removes erased data from storage. Every node
scrubs its own files. A snapshot set, however, covers all partitions, and only one set can be taken
at a time. The nodes therefore leave the snapshots to the controller, the node that also takes the
scheduled sets.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress

from perdure.cluster.control.control_plane import ControlPlane
from perdure.cluster.control.controller import view
from perdure.cluster.protocol.controller import controller
from perdure.cluster.transport.deferred_responses import DeferredResponses
from perdure.core.errors import PerdureError
from perdure.core.task_set import cancel_and_wait
from perdure.node.snapshots.sets.cluster_snapshot import SNAPSHOT_STORE_MS
from perdure.node.snapshots.sets.messages import ReplaceSnapshots, SnapshotsReplaced


class ForcedSnapshots:
    """Lets any node ask the cluster's controller to replace the retained snapshots.

    The node that handles a request calls ``replace_here`` to take the new snapshots. Concurrent
    requests share a single call.
    """

    def __init__(
        self, plane: ControlPlane, replace_here: Callable[[], Coroutine[None, None, None]]
    ) -> None:
        self._plane = plane
        self._replace_here = replace_here
        self._round: asyncio.Task[None] | None = None
        self._replies = DeferredResponses()
        plane.transport.serve(
            ReplaceSnapshots, lambda _peer, _, respond: self._replies.start(self._join(), respond)
        )

    async def replace(self) -> None:
        """Has the controller replace the retained snapshots, and waits for the result.

        If a replacement is already in progress, this waits for it instead of starting another. If
        the controller is unknown or runs a different release, this node takes the snapshots itself.

        Raises:
            PerdureError: The controller is unreachable, or a snapshot failed.
        """
        plane = self._plane
        seen, me = view(plane.membership, plane.detector), plane.membership.me.node
        node = (controller(seen) if seen is not None else None) or me
        nodes = plane.membership.nodes
        # A controller on a different release may not support the request.
        if node == me or nodes[node].software != nodes[me].software:
            await self._join()
        else:
            await plane.transport.request(node, ReplaceSnapshots(), SNAPSHOT_STORE_MS / 1000)

    async def aclose(self) -> None:
        """Cancels the snapshot replacement in progress, if any."""
        self._replies.close()
        if self._round is not None and not self._round.done():
            with suppress(PerdureError):
                await cancel_and_wait(self._round)

    async def _join(self) -> SnapshotsReplaced:
        if self._round is None or self._round.done():
            self._round = asyncio.create_task(self._replace_here(), name="scrub.round")
        # The round is shared, so cancelling one caller must not cancel it.
        await asyncio.shield(self._round)
        return SnapshotsReplaced()
