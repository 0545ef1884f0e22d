"""Delivers a snapshot's pending messages before its partitions are split.

An outbox can't be split, because a message doesn't record the partition key of its sender. If a
message and its sender ended up in different partitions, the sender's later messages could overtake
it. For example, a slot could be released before it was requested.

The outboxes are therefore drained first, by applying each message as an ordinary record. One
message can trigger others, but the chain always ends, because no handlers are running.
"""

from collections.abc import Callable, Iterator, Sequence

from perdure.core.errors import SnapshotDamaged
from perdure.core.ids import PartitionId
from perdure.engine.commands.actions import SetTimer
from perdure.engine.commands.apply_version import APPLY_VERSION, check_known
from perdure.engine.commands.commands import (
    Command,
    FireTimers,
    RaiseApplyVersion,
    SkipMessages,
    TrimOutbox,
    decode_command,
)
from perdure.engine.data_loss_recovery import may_skip
from perdure.engine.state_machine import Origin, StateMachine
from perdure.engine.tables.keys import split_outbox_key, split_timer_key
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.timers import TimerKind, inbound_counter

_MESSAGES_PER_SCAN = 16  # messages may be large
_TIMERS_PER_SCAN = 1024


def deliver_messages(
    stores: Sequence[PartitionStore], now_ms: int, on_applied: Callable[[PartitionStore], None]
) -> int:
    """Delivers messages between partitions until every outbox is empty.

    First brings all partitions to the same apply version, and finishes any renewal of slot requests
    (see ``pools/ticket_renewal.py``). Renewals must finish before the split, because their timers
    refer to the old partition numbers.

    Returns the number of messages delivered, excluding duplicates. The outcome depends only on the
    tables and on ``now_ms``.

    Args:
        stores: The tables of all partitions, in partition order and from a consistent cut.
        now_ms: The timestamp for the records that this function applies.
        on_applied: Called after each record, so that the caller can flush the store.

    Raises:
        DataDirectoryTooNew: The tables were written by a newer release.
        SnapshotDamaged: There is a gap in the messages between two partitions.
    """
    partitions = _Partitions(stores, now_ms, on_applied)
    partitions.align_versions()
    for number, store in enumerate(stores):
        for key in _renewal_timers(store):
            partitions.apply(number, FireTimers([key]))
    while any(store.outbox.scan(b"", 1) for store in stores):
        for source in range(len(stores)):
            partitions.empty_outbox(source)
    return partitions.delivered_count


class _Partitions:
    def __init__(
        self,
        stores: Sequence[PartitionStore],
        now_ms: int,
        on_applied: Callable[[PartitionStore], None],
    ) -> None:
        self._stores = stores
        self._now_ms = now_ms
        self._on_applied = on_applied
        self._machines = [
            StateMachine(store, PartitionId(number), len(stores))
            for number, store in enumerate(stores)
        ]
        self.delivered_count = 0

    def align_versions(self) -> None:
        """Upgrades all partitions to the highest apply version among them.

        Otherwise, a partition could receive a message that is too new for it to apply.
        """
        latest = max(self._stores, key=lambda store: store.apply_version)
        version, release = latest.apply_version, latest.apply_release
        check_known(latest.opened_meta.partition, version, release, APPLY_VERSION)
        for number, store in enumerate(self._stores):
            if store.apply_version < version:
                self.apply(number, RaiseApplyVersion(version, release))

    def empty_outbox(self, source: int) -> None:
        outbox, lower = self._stores[source].outbox, b""
        while rows := outbox.scan(lower, _MESSAGES_PER_SCAN):
            for key, message in rows:
                target, sequence = split_outbox_key(key)
                self._deliver(Origin(source, sequence), target, message.payload)
                self.apply(source, TrimOutbox(target, sequence))
            lower = outbox.after(rows[-1][0])

    def apply(self, number: int, command: Command, origin: Origin | None = None) -> None:
        """Applies a command to partition ``number`` as the next log record.

        Also fires any ``RENEW_TICKETS`` timers that result, because there is no leader to do so.
        """
        store, machine = self._stores[number], self._machines[number]
        while True:
            lsn = store.applied_lsn + 1
            _, actions = machine.apply(lsn, store.applied_epoch, self._now_ms, command, origin)
            self._on_applied(store)
            timers = (action.key for action in actions if isinstance(action, SetTimer))
            renewals = [key for key in timers if _is_renewal(key)]
            if not renewals:
                return
            command, origin = FireTimers(renewals), None

    def _deliver(self, origin: Origin, target: int, payload: bytes) -> None:
        store, source = self._stores[target], origin.partition
        received = store.sequences.get(inbound_counter(source)) or 0
        if origin.sequence <= received:
            return  # the sender hadn't trimmed it yet
        if origin.sequence > received + 1:
            if not may_skip(store, source, origin.sequence - 1):
                raise SnapshotDamaged(
                    f"the snapshots are not from the same moment: partition {target} has received "
                    f"{received} messages from {source}, whose outbox starts at {origin.sequence}"
                )
            self.apply(target, SkipMessages(source, origin.sequence - 1))
        self.apply(target, decode_command(payload), origin)
        self.delivered_count += 1


def _renewal_timers(store: PartitionStore) -> Iterator[bytes]:
    lower = b""
    while rows := store.timers.shared.scan(lower, _TIMERS_PER_SCAN):
        yield from (key for key, _ in rows if _is_renewal(key))
        lower = store.timers.shared.after(rows[-1][0])


def _is_renewal(timer: bytes) -> bool:
    return split_timer_key(timer)[1] == TimerKind.RENEW_TICKETS
