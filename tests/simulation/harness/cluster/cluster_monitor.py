"""Checks invariants of a simulated cluster that no single node can check.

``watching`` patches methods of the product. The context of a call says to which process it belongs.
A broken invariant becomes a ``Violation``, which ends the seed. tests/simulation/harness/README.md
lists the numbers.
"""

from collections import defaultdict
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import msgspec
from tests.simulation.harness.environment.loop import OWNER
from tests.simulation.harness.node.simulated_node import PARTITIONS, Violation

from perdure.cluster.log.group_commit import WalWriter
from perdure.cluster.protocol.log_replica import ReplicaCore
from perdure.cluster.protocol.log_types import SegmentKey, Store
from perdure.cluster.protocol.segment_chain import PartitionMeta, SegmentMeta
from perdure.cluster.protocol.sequencer import SequencerCore
from perdure.core.ids import InvocationId, partition_key_of, partition_of
from perdure.engine.commands.commands import Command, Effects, Invoke, SkipMessages
from perdure.engine.commands.effects import Append
from perdure.engine.state_machine import Origin
from perdure.engine.state_machine import StateMachine as Engine
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.partition.processor import Processor
from perdure.storage.wal_format import Frame

if TYPE_CHECKING:
    from tests.simulation.harness.cluster.cluster_machine import ClusterLife, Machine

Applied = tuple[int, int, Command, Origin | None]


class Monitor:
    """Checks the invariants of one cluster.

    ``are_registers_reliable``: False if registers may return old values. Chains are then not
    compared with the log.
    """

    def __init__(self) -> None:
        self.are_registers_reliable = True
        self.found: list[Violation] = []
        self.copies = 0  # copies of tables that were started
        self.applied_invocations: set[InvocationId] = set()
        self._history: dict[int, dict[int, Applied]] = defaultdict(dict)
        self._inbound: dict[tuple[int, int], int] = defaultdict(int)
        self._writers: dict[SegmentKey, tuple[int, int]] = {}
        self._committed: dict[SegmentKey, int] = defaultdict(int)
        self._chained: dict[SegmentKey, SegmentMeta] = {}
        self._readable: dict[int, int] = defaultdict(int)  # LSN, exclusive
        self._durable: dict[tuple[str, int], int] = {}
        self._durable_before_damage: dict[tuple[str, int], int] = defaultdict(int)
        self._metas: dict[int, PartitionMeta] = {}

    def raise_violation(self) -> None:
        """Raises the first violation, if there is one."""
        if self.found:
            raise self.found[0]

    # --- The log ----------------------------------------------------------------------------------

    def on_stored(self, item: Store) -> None:
        """A replica stores records (I-1)."""
        key, writer = (item.partition, item.segment), (item.incarnation, item.epoch)
        if self.are_registers_reliable and self._writers.setdefault(key, writer) != writer:
            self._report(f"I-1: segment {key} has two writers")

    def on_committed(self, core: SequencerCore) -> None:
        """A sequencer reports records as committed (I-8, I-27)."""
        params = core.params
        placed = zip(params.nodeset, params.zones, strict=False)
        zones = {zone for m, zone in placed if core._peers[m.node].acked >= core.committed}
        if params.zones and len(zones - {""}) < 2:
            self._report(f"I-27: partition {params.partition} commits in zones {zones} only")
        key = params.partition, params.index
        self._committed[key] = max(self._committed[key], core.committed)
        tail_lsn = params.base_lsn + core.committed
        self._readable[params.partition] = max(self._readable[params.partition], tail_lsn)
        closed = self._chained.get(key)
        end_lsn = closed.tail_lsn if closed is not None else None
        if self.are_registers_reliable and end_lsn is not None and tail_lsn > end_lsn:
            self._report(f"I-8: segment {key} ends at {end_lsn}, and is committed up to {tail_lsn}")

    def on_written(self, life: "ClusterLife") -> None:
        """A group of frames is reported as durable (I-3)."""
        if life.is_up and life.machine.disk.is_dirty("wal/"):
            self._report(f"I-3: {life.machine.name} acknowledges what it has not synced")

    def on_trimmed(self, core: ReplicaCore, key: SegmentKey, up_to: int) -> None:
        """A replica deletes records (I-24)."""
        segment, meta = self._chained.get(key), self._metas.get(key[0])
        if segment is None or meta is None or not self.are_registers_reliable:
            return
        below = segment.base_lsn + up_to
        for node in meta.replicas.current:
            durable = self._durable.get((f"node-{node}", key[0]))
            # A trim may have been decided before the replica's tables were found damaged.
            former = self._durable_before_damage[f"node-{node}", key[0]]
            if durable is not None and max(durable, former) < below - 1:
                self._report(
                    f"I-24: partition {key[0]} trimmed below {below}, {node} has {durable}"
                )

    # --- Registers --------------------------------------------------------------------------------

    def on_partition(self, partition: int, value: bytes) -> None:
        """A partition's register is written (I-8, I-11, I-13)."""
        after = msgspec.msgpack.decode(value, type=PartitionMeta)
        before = self._metas.get(partition)
        self._metas[partition] = after
        if before is not None and self.are_registers_reliable:
            self._check_growth(partition, before, after)
        for segment in after.chain:
            self._chained[partition, segment.index] = segment
            if segment.tail_lsn is not None:
                readable = max(self._readable[partition], segment.tail_lsn)
                self._readable[partition] = readable

    def _check_growth(self, partition: int, before: PartitionMeta, after: PartitionMeta) -> None:
        if after.epoch < before.epoch or after.trim_lsn < before.trim_lsn:
            self._report(f"I-11: partition {partition} falls from {before} to {after}")
        for one, other in zip(after.chain, after.chain[1:], strict=False):
            if other.index != one.index + 1 or other.epoch <= one.epoch:
                self._report(f"I-11: segments of partition {partition} don't grow: {after.chain}")
            if one.tail_lsn != other.base_lsn:
                self._report(f"I-11: segments of partition {partition} don't meet: {after.chain}")
        for segment in after.chain:
            key = partition, segment.index
            known = self._chained.get(key)
            if known is not None and known.tail_lsn is not None and _differ(known, segment):
                self._report(f"I-11: closed segment {key} changes from {known} to {segment}")
            committed_lsn = segment.base_lsn + self._committed[key]
            if segment.tail_lsn is not None and committed_lsn > segment.tail_lsn:
                self._report(f"I-8: segment {key} is closed below what it has committed")

    # --- Tables -----------------------------------------------------------------------------------

    def on_apply(self, partition: int, lsn: int, applied: Applied) -> None:
        """A replica is about to apply a record (I-2, I-10, I-13, I-16, I-17)."""
        history = self._history[partition]
        known = history.get(lsn)
        if known is None:
            history[lsn] = applied
            self._check_record(partition, lsn, applied)
        elif known != applied:
            self._report(f"I-16: record {lsn} of partition {partition} is {known} and {applied}")
        if lsn >= self._readable[partition]:
            self._report(f"I-10: record {lsn} of partition {partition} is applied, not committed")

    def _check_record(self, partition: int, lsn: int, applied: Applied) -> None:
        epoch, _, command, origin = applied
        before = self._history[partition].get(lsn - 1)
        if before is not None and epoch < before[0]:
            self._report(f"I-13: epochs of partition {partition} fall at {lsn}")
        if isinstance(command, Invoke):
            self.applied_invocations.add(command.id)
        if isinstance(command, Effects):  # a call within the partition needs no record of its own
            calls = [each.call for each in command.effects if isinstance(each, Append)]
            children = [call.child for call in calls if call is not None]
            self.applied_invocations.update(
                child
                for child in children
                if partition_of(partition_key_of(child), PARTITIONS) == partition
            )
        if isinstance(command, SkipMessages):
            self._report(
                f"I-17: {partition} goes over messages although nothing was lost: {command}"
            )
        if origin is not None:
            stream = partition, origin.partition
            if origin.sequence > self._inbound[stream] + 1:
                self._report(f"I-17: messages of {origin.partition} to {partition} have a gap")
            self._inbound[stream] = max(self._inbound[stream], origin.sequence)

    def on_acknowledged(self, invocation: InvocationId) -> None:
        """A client learns that its invocation was accepted (I-15)."""
        if invocation not in self.applied_invocations:
            self._report(f"I-15: {invocation.hex()} is acknowledged before it is applied")

    def on_durable(self, life: "ClusterLife", processor: Processor) -> None:
        """A flush reports the durable LSN of tables."""
        key = life.machine.name, int(processor.partition)
        self._durable[key] = max(self._durable.get(key, 0), processor.store.durable_lsn)

    def on_boot(self, life: "ClusterLife") -> None:
        """A process has opened its tables (I-26)."""
        for number, led in enumerate(life.host.partitions):
            durable_lsn = self._durable.get((life.machine.name, number), 0)
            if led.processor.store.durable_lsn < durable_lsn:
                self._report(f"I-26: {life.machine.name} lost durable records up to {durable_lsn}")
            # The previous process may have died after a flush, but before reporting it.
            self.on_durable(life, led.processor)

    def on_forgotten(self, life: "ClusterLife", partition: int) -> None:
        """A partition's tables are about to be replaced."""
        self.copies += 1
        self._durable.pop((life.machine.name, partition), None)

    def on_damaged(self, life: "ClusterLife", partition: int) -> None:
        """A partition's damaged tables are about to be emptied."""
        key = life.machine.name, partition
        former = self._durable_before_damage
        former[key] = max(former[key], self._durable.get(key, 0))

    def on_reloaded(self, life: "ClusterLife", store: PartitionStore) -> None:
        """A partition's tables were replaced or emptied."""
        self._durable[life.machine.name, store.opened_meta.partition] = store.durable_lsn

    def on_wiped(self, machine: "Machine") -> None:
        """A machine has got an empty disk."""
        for key in [key for key in self._durable if key[0] == machine.name]:
            del self._durable[key]

    def on_split(self) -> None:
        """The partitions are renumbered, and start with new logs."""
        for known in (self._history, self._inbound, self._writers, self._committed):
            known.clear()
        for known in (self._chained, self._readable, self._durable, self._metas):
            known.clear()

    def _report(self, what: str) -> None:
        self.found.append(Violation(what))


@contextmanager
def watching(monitor: Monitor) -> Generator[None]:
    """Patches the product, so that the monitor sees the simulated nodes while the block runs."""
    with ExitStack() as stack:
        for owner, name, make in _SEEN:
            plain = getattr(owner, name)
            watched = _in_a_life(make(monitor, plain), plain)
            stack.enter_context(patch.object(owner, name, watched))
        yield


def _in_a_life(watched: Callable[..., Any], plain: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a function that ignores real nodes of other tests, which run in threads of this
    process."""

    def either(*args: Any, **kwargs: Any) -> Any:
        life = OWNER.get()
        return plain(*args, **kwargs) if life is None else watched(life, *args, **kwargs)

    return either


def _see_store(monitor: Monitor, store: Callable[..., Any]) -> Callable[..., Any]:
    def seen(_: "ClusterLife", core: ReplicaCore, item: Store) -> Any:
        result = store(core, item)
        if isinstance(result, Frame):
            monitor.on_stored(item)
        return result

    return seen


def _see_commit(monitor: Monitor, commit: Callable[..., Any]) -> Callable[..., Any]:
    def seen(_: "ClusterLife", core: SequencerCore, now: float) -> Any:
        result = commit(core, now)
        if result is not None:
            monitor.on_committed(core)
        return result

    return seen


def _see_written(monitor: Monitor, written: Callable[..., Any]) -> Callable[..., Any]:
    def seen(life: "ClusterLife", writer: WalWriter, group: Any, elapsed_ms: float) -> None:
        monitor.on_written(life)
        written(writer, group, elapsed_ms)

    return seen


def _see_trim(monitor: Monitor, trim: Callable[..., Any]) -> Callable[..., Any]:
    def seen(_: "ClusterLife", core: ReplicaCore, key: SegmentKey, up_to: int) -> Any:
        result = trim(core, key, up_to)
        if result is not None:
            monitor.on_trimmed(core, key, up_to)
        return result

    return seen


def _see_apply(monitor: Monitor, apply: Callable[..., Any]) -> Callable[..., Any]:
    def seen(
        _: "ClusterLife",
        engine: Engine,
        lsn: int,
        epoch: int,
        now_ms: int,
        command: Command,
        origin: Origin | None = None,
    ) -> Any:
        monitor.on_apply(int(engine._partition), lsn, (epoch, now_ms, command, origin))
        return apply(engine, lsn, epoch, now_ms, command, origin)

    return seen


def _see_flush(monitor: Monitor, done: Callable[..., Any]) -> Callable[..., Any]:
    def seen(life: "ClusterLife", processor: Processor, flush: Any) -> None:
        done(processor, flush)
        if life.is_up:
            monitor.on_durable(life, processor)

    return seen


def _see_forget(monitor: Monitor, forget: Callable[..., Any]) -> Callable[..., Any]:
    def seen(life: "ClusterLife", store: PartitionStore) -> None:
        monitor.on_forgotten(life, store.opened_meta.partition)
        forget(store)

    return seen


def _see_reload(monitor: Monitor, reload: Callable[..., Any]) -> Callable[..., Any]:
    def seen(life: "ClusterLife", store: PartitionStore) -> None:
        reload(store)
        if life.is_up:
            monitor.on_reloaded(life, store)

    return seen


_SEEN: tuple[tuple[type, str, Callable[[Monitor, Callable[..., Any]], Callable[..., Any]]], ...] = (
    (ReplicaCore, "store", _see_store),
    (ReplicaCore, "trim", _see_trim),
    (SequencerCore, "_commit", _see_commit),
    (WalWriter, "_on_written", _see_written),
    (Engine, "apply", _see_apply),
    (Processor, "_flush_done", _see_flush),
    (PartitionStore, "reset", _see_forget),
    (PartitionStore, "reload", _see_reload),
)


def _differ(one: SegmentMeta, other: SegmentMeta) -> bool:
    """Compares everything but the replicas, which change when a closed segment is copied."""
    fields = ("base_lsn", "tail_lsn", "epoch", "writer")
    return any(getattr(one, name) != getattr(other, name) for name in fields)
