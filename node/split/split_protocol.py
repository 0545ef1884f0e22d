"""Each node's part in ``perdure cluster split``, which increases the partition count in place.

Nodes coordinate only through the ``split`` register in the metadata store. A node reads the
register before joining the cluster, and restarts whenever the phase changes. See
``node/split/DESIGN.md``.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from perdure.cluster.metadata.register_edits import edit_register
from perdure.cluster.metadata.register_store import Registers, Versioned
from perdure.cluster.protocol.membership import CLUSTER_KEY, NODES_PREFIX, ClusterMeta, NodeMeta
from perdure.core.durations import format_duration
from perdure.core.errors import (
    InvalidConfiguration,
    MetadataConflict,
    MetadataUnavailable,
    PerdureError,
)
from perdure.core.limits import REGISTER_REFRESH_MS
from perdure.core.structured_logging import logger
from perdure.core.task_set import cancel_and_wait
from perdure.node.snapshots.formats.saved_registers import SPLIT_KEY
from perdure.node.snapshots.formats.snapshot_format import SnapshotSet
from perdure.node.snapshots.restore.restore import partition_registers
from perdure.node.split import split_state as edits
from perdure.node.split.split_state import Phase, SplitState, Stage, stage_of

log = logger("split")

TakeSet = Callable[[], Awaitable[SnapshotSet]]
Progress = Callable[[str], None]

_POLL_S = 0.25
_BEAT_S = 1.0


class SplitSteps(Protocol):
    """A split's operations on local files and the snapshot destination. All are idempotent."""

    async def split(self, final: SnapshotSet, partitions: int, progress: Progress) -> SnapshotSet:
        """Splits ``final``, the last snapshot set of the old partitions, and returns the new set.

        The new set is stored in a separate generation (a folder at the snapshot destination), which
        stays inactive until ``start_generation`` is called.
        """
        ...

    async def stage(self, id: str, document: SnapshotSet, progress: Progress) -> None:
        """Prepares this node's post-split data in a staging folder, leaving live data untouched."""
        ...

    async def verify(self, document: SnapshotSet, progress: Progress) -> None:
        """Checks that every snapshot in the new set can be read back from the object store."""
        ...

    async def start_generation(self, document: SnapshotSet) -> None:
        """Directs future snapshots to the generation (folder) that holds the new set."""
        ...

    def settle(self, committed_id: str) -> None:
        """Swaps in the data staged for the committed split, and deletes any other staged data."""
        ...


async def read_split(registers: Registers) -> SplitState | None:
    """Returns the state of the latest split, or None if there has never been one."""
    stored = await registers.get(SPLIT_KEY)
    return msgspec.msgpack.decode(stored.value, type=SplitState) if stored is not None else None


async def read_members(registers: Registers) -> list[str]:
    """Returns the names of all nodes that haven't been removed."""
    stored = (await registers.scan(NODES_PREFIX)).values()
    nodes = (msgspec.msgpack.decode(each.value, type=NodeMeta) for each in stored)
    return [node.name for node in nodes if not node.is_removed]


class SplitParticipant:
    """Performs this node's part of a partition split.

    Call ``before_joining`` during startup, and ``run`` once the node is up. ``run`` returns when a
    split begins or changes phase, and the node must then restart.
    """

    def __init__(self, name: str, registers: Registers, steps: SplitSteps) -> None:
        self._name = name
        self._registers = registers
        self._steps = steps
        self._started_in: Stage | None = None
        self._seen: tuple[SplitState, float] | None = None

    @property
    def is_paused(self) -> bool:
        """True if the node started in a split's pausing phase, and so must run read-only."""
        return self._started_in is not None

    async def before_joining(self, show: Progress) -> None:
        """Performs this node's pending split steps, and returns once the node may open its data.

        This may wait for other nodes. ``show`` receives status messages in the meantime.
        """
        while True:
            try:
                if await self._step_before_joining(show):
                    return show("")
            except PerdureError as error:
                if not error.retriable and not isinstance(error, MetadataConflict):
                    raise
                show(f"waiting to continue a split: {error.message}")
            await asyncio.sleep(_POLL_S)

    async def run(self, take_set: TakeSet | None) -> None:
        """Waits until the node must restart for a split.

        A restart is needed whenever a split begins or changes phase. During the pausing phase, the
        coordinator also snapshots the old partitions with ``take_set``, and splits those snapshots.
        """
        changed = asyncio.Event()
        unwatch = self._registers.watch(SPLIT_KEY, lambda _: changed.set())
        try:
            while True:
                changed.clear()
                with suppress(MetadataUnavailable, MetadataConflict):
                    state = await read_split(self._registers)
                    if stage_of(state) != self._started_in:
                        return
                    if state is not None and self.is_paused:
                        await self._advance(state, partial(self._split, state, take_set))
                with suppress(TimeoutError):
                    async with asyncio.timeout(
                        _POLL_S if self.is_paused else REGISTER_REFRESH_MS / 1000
                    ):
                        await changed.wait()
        finally:
            unwatch()

    async def _step_before_joining(self, show: Progress) -> bool:
        state = await read_split(self._registers)
        if state is None or stage_of(state) is None:
            self._steps.settle(state.committed_id if state is not None else "")
            return True
        if state.phase is Phase.PAUSING:
            self._steps.settle(state.committed_id)
            if await self._edit(state, partial(edits.mark_ready, node=self._name)):
                self._started_in = stage_of(state)
            return self.is_paused
        show(f"switching to {state.partitions} partitions")
        if state.phase is Phase.COMMITTED:
            await self._finish(state)
        elif self._name not in state.ready:
            await self._work(state, partial(self._stage, state))
        else:
            await self._advance(state, partial(self._commit, state))
        return False

    async def _advance(
        self, state: SplitState, step: Callable[[Progress], Coroutine[Any, Any, None]]
    ) -> None:
        """Advances the split by running ``step``, or cancels a stalled split.

        Only the coordinator runs ``step``, once all nodes are ready. A split is stalled if no node
        has made progress within the timeout.
        """
        awaited = edits.awaited_nodes(state, await read_members(self._registers))
        if not awaited and state.coordinator == self._name:
            await self._work(state, step)
            return
        now = asyncio.get_running_loop().time()
        if self._seen is None or self._seen[0] != state:
            self._seen = state, now
        elif now - self._seen[1] > state.timeout_ms / 1000:
            names = ", ".join(awaited or [state.coordinator])
            reason = f"{names} made no progress for {format_duration(state.timeout_ms)}"
            await self._edit(state, lambda now: edits.cancel(now, reason) if now == state else None)

    async def _work(
        self, state: SplitState, step: Callable[[Progress], Coroutine[Any, Any, None]]
    ) -> None:
        """Runs ``step``, reporting its progress in the ``split`` register once a second.

        The step is abandoned if the split leaves its current phase. A ``PerdureError`` cancels the
        split, except for metadata store errors, which propagate so that the caller can retry.
        """
        latest = [""]
        task = asyncio.create_task(step(partial(latest.__setitem__, 0)))
        try:
            while not (await asyncio.wait((task,), timeout=_BEAT_S))[0]:
                with suppress(MetadataUnavailable, MetadataConflict):
                    if not await self._edit(state, partial(edits.report, progress=latest[0])):
                        return
            task.result()
        except (MetadataUnavailable, MetadataConflict):
            raise
        except PerdureError as error:
            reason = f"{self._name} failed: {error.message}"
            await self._edit(state, partial(edits.cancel, reason=reason))
        finally:
            await cancel_and_wait(task)

    async def _split(self, state: SplitState, take_set: TakeSet | None, progress: Progress) -> None:
        if take_set is None:
            raise InvalidConfiguration("a split needs snapshots.destination on every node")
        progress("taking the final snapshot")
        final = await _take_final_set(take_set, state.timeout_ms)
        document = await self._steps.split(final, state.partitions, progress)
        await self._edit(state, partial(edits.switch, document=document))

    async def _stage(self, state: SplitState, progress: Progress) -> None:
        assert state.document is not None
        await self._steps.stage(state.id, state.document, progress)
        await self._edit(state, partial(edits.mark_ready, node=self._name))

    async def _commit(self, state: SplitState, progress: Progress) -> None:
        assert state.document is not None
        await self._steps.verify(state.document, progress)
        await self._edit(state, edits.commit)

    async def _finish(self, state: SplitState) -> None:
        """Completes a committed split by writing the new partitions to the cluster's metadata.

        All nodes do this concurrently, so the split completes even if one of them fails.
        """
        assert state.document is not None
        registers = self._registers
        stored = await registers.scan("p/")
        # Recheck the stage after reading the versions, so that a node that was frozen can't
        # overwrite the register of a running partition.
        if stage_of(await read_split(registers)) != stage_of(state):
            return
        await self._steps.start_generation(state.document)
        for key, value in partition_registers(state.document).items():
            known = stored.get(key)
            if known is None or known.value != value:
                outcome = await registers.cas(key, known.version if known else None, value)
                if not isinstance(outcome, Versioned):
                    return

        def grow(cluster: ClusterMeta | None) -> ClusterMeta | None:
            if cluster is None or cluster.partition_count >= state.partitions:
                return None
            return replace(cluster, partition_count=state.partitions)

        await edit_register(registers, CLUSTER_KEY, ClusterMeta, grow)
        await self._edit(state, edits.finish)

    async def _edit(
        self, state: SplitState, change: Callable[[SplitState], SplitState | None]
    ) -> bool:
        """Applies ``change`` to the stored split state, unless ``state`` is outdated.

        ``state`` is outdated if the stored split has another ID or phase. Returns False in that
        case, or if ``change`` itself ends the phase.
        """
        stage = stage_of(state)
        edited = await edit_register(
            self._registers,
            SPLIT_KEY,
            SplitState,
            lambda known: change(known) if known and stage_of(known) == stage else None,
        )
        assert edited is not None
        value = edited.value
        if edited.is_changed and value.phase is not state.phase:
            log.info("split.phase.changed", phase=value.phase.value, reason=value.progress)
        return stage_of(value) == stage


async def _take_final_set(take_set: TakeSet, timeout_ms: int) -> SnapshotSet:
    """Takes the final snapshot set, retrying while leaders are elected after the restarts."""
    loop = asyncio.get_running_loop()
    ends_at = loop.time() + timeout_ms / 1000
    while True:
        try:
            return await take_set()
        except PerdureError as error:
            if not error.retriable or loop.time() > ends_at:
                raise
        await asyncio.sleep(_POLL_S)
