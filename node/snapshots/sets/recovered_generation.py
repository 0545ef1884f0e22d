"""Moves a cluster's snapshots to a new generation after it has accepted the loss of records.

After an unsafe close, a log reuses LSNs that existing snapshots may contain. The two histories must
not share a generation. The partitions' registers list all unsafe closes, so every node can derive
the right generation from their number, and a recovery never has to wait for the object store.
"""

from collections.abc import Callable, Mapping

from perdure.cluster.protocol.segment_chain import PartitionMeta
from perdure.core.errors import SnapshotForeign
from perdure.node.snapshots.backup_position import count_unsafe_closes
from perdure.node.snapshots.destination.generations import Generation, OwnGeneration
from perdure.node.snapshots.sets.writer import SnapshotWriter


class RecoveredGeneration:
    """Keeps one node's generation in step with the cluster's unsafe closes.

    Args:
        metas: Returns the partitions' registers.
        can_switch: Returns whether the cluster is ready to leave its current generation.
    """

    def __init__(
        self,
        store: OwnGeneration,
        writer: SnapshotWriter,
        metas: Callable[[], Mapping[int, PartitionMeta]],
        can_switch: Callable[[], bool],
    ) -> None:
        self._store = store
        self._writer = writer
        self._metas = metas
        self._can_switch = can_switch

    def is_due(self) -> bool:
        """Returns whether this node must switch generations before it takes another snapshot."""
        known = self._store.known
        return known is not None and known.unsafe_closes < self._count() and self._can_switch()

    async def switch_if_due(self) -> Generation | None:
        """Starts or joins the next generation if that is due, and returns it.

        Raises:
            SnapshotForeign: The cluster was recovered without this node, or has been replaced.
            PerdureError: The object store is unusable.
        """
        store, writer = self._store, self._writer
        repository = writer.ports.repository
        current = store.known or await repository.call(lambda _: store.find())
        if current.unsafe_closes > self._count():
            raise SnapshotForeign(
                f"the cluster was recovered without this node, and has started generation "
                f"{current.number} of this destination: stop this node"
            )
        if writer.is_busy or not self.is_due():  # An upload must not span two generations.
            return None
        count, now_ms = self._count(), writer.ports.clock.now_ms()
        shared = tuple(_shared_lsn(meta) for _, meta in sorted(self._metas().items()))
        writer.is_busy = True
        try:
            store.known = await repository.call(lambda _: store.fork(count, shared, now_ms))
        finally:
            writer.is_busy = False
        writer.start_over()
        return store.known

    def _count(self) -> int:
        return count_unsafe_closes(self._metas().values())


def _shared_lsn(meta: PartitionMeta) -> int:
    """Returns an LSN up to which all snapshots are known to agree with the partition's log."""
    return min((close.tail_lsn for close in meta.unsafe), default=meta.chain[-1].base_lsn) - 1
