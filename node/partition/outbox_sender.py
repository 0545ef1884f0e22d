"""The sending side of a partition's transactional outbox.

Messages are sent in order, and trimmed once acknowledged. The receiver deduplicates by sequence
number, so resending is always safe. All unacknowledged messages are resent after a restart, a
rejection or a stall. A stall occurs when the connection or the receiving leader is lost.

Data loss leaves gaps in the sequence numbers (see engine/data_loss_recovery.py). If the sender lost
records, it starts a new range of numbers, called an *era*. If the receiver lost records, it may
request trimmed messages. The sender then replies that those messages no longer exist.
"""

from collections.abc import Callable
from contextlib import suppress

import msgspec

from perdure.core.errors import PerdureError
from perdure.core.invariant import invariant
from perdure.core.limits import OUTBOX_ERA_COUNT
from perdure.core.timer import Timer
from perdure.engine.tables.keys import outbox_key, split_outbox_key
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.timers import Outgoing

# Maximum number of unacknowledged messages per target partition. The rest wait in the table.
OUTBOX_WINDOW_COUNT = 1_024
# Messages are resent after this long without an acknowledgement. Commits are much faster.
OUTBOX_STALL_MS = 1_000
# Acknowledged messages are deleted from the outbox in batches, at this interval.
OUTBOX_TRIM_INTERVAL_MS = 50


_REJECTED_RETRY_SECONDS = 0.05
_SCAN_COUNT = 1024

Deliver = Callable[[int, int, Outgoing], int]
"""Sends an outbox message to the leader of the target partition.

Called as ``(target, sequence, message)``. Returns 0 or, if earlier messages are missing, the
sequence number that the target expects next. May raise PerdureError.
"""


class _Channel(msgspec.Struct):
    """Delivery progress for one target partition."""

    # Sequence numbers. Invariant: acked <= sent <= stored.
    acked: int
    sent: int
    stored: int
    retry: Timer = msgspec.field(default_factory=Timer)
    # The value of ``acked`` at the last stall check, or -1 if nothing was in flight.
    acked_at_check: int = -1
    # True if the receiver has requested a message that was already acknowledged and trimmed.
    requests_trimmed: bool = False


class OutboxSender:
    """Sends a partition's outbox messages during one leader term.

    Args:
        deliver: Sends one message.
        trim: Proposes the deletion of acknowledged messages.
        give_up: Tells a partition that the messages up to a sequence number no longer exist.
        delay_factor: Multiplies the delay before each trim.
    """

    def __init__(
        self,
        store: PartitionStore,
        deliver: Deliver,
        trim: Callable[[int, int], None],
        give_up: Callable[[int, int], None],
        delay_factor: float = 1,
    ) -> None:
        self._store = store
        self._deliver = deliver
        self._trim = trim
        self._report_dropped = give_up
        self._trim_delay_s = delay_factor * OUTBOX_TRIM_INTERVAL_MS / 1000
        self._channels: dict[int, _Channel] = {}
        self._untrimmed: dict[int, int] = {}
        self._trim_timer = Timer()
        self._stall_timer = Timer()
        self._is_stopped = False
        self.sent_count = 0

    def start(self) -> None:
        """Starts sending everything that is in the outbox."""
        lower = b""
        while rows := self._store.outbox.scan(lower, _SCAN_COUNT):
            for key, _ in rows:
                partition, sequence = split_outbox_key(key)
                channel = self._channels.get(partition)
                if channel is None:
                    channel = self._channels[partition] = _Channel(
                        sequence - 1, sequence - 1, sequence
                    )
                channel.stored = max(channel.stored, sequence)
            lower = self._store.outbox.after(rows[-1][0])
        for partition in list(self._channels):
            self._send_next(partition)

    def on_stored(self, partition: int, sequence: int) -> None:
        """Queues a newly stored outbox message for delivery to ``partition``."""
        channel = self._channels.get(partition)
        if channel is None:
            channel = self._channels[partition] = _Channel(sequence - 1, sequence - 1, sequence)
        channel.stored = max(channel.stored, sequence)
        self._send_next(partition)

    def on_applied(self, partition: int, sequence: int) -> None:
        """Records that ``partition`` has acknowledged all messages up to ``sequence``.

        The acknowledged messages are scheduled for trimming, and the next ones are sent.
        """
        channel = self._channels.get(partition)
        if channel is None or self._is_stopped:
            return
        if (
            sequence > channel.sent
            and self._store.outbox.get(outbox_key(partition, sequence)) is None
        ):
            sequence = channel.sent  # The acknowledgement covers messages that we lost.
        if sequence <= channel.acked:
            return
        channel.acked = sequence
        # An earlier copy may be acknowledged while messages are being resent.
        channel.sent = max(channel.sent, sequence)
        self._untrimmed[partition] = sequence
        if not self._trim_timer.is_pending:
            self._trim_timer.start(self._trim_delay_s, self._trim_applied)
        self._send_next(partition)

    def resend_later(self, partition: int, expected: int = 0) -> None:
        """Resends the messages that ``partition`` hasn't acknowledged, after a short delay.

        ``expected`` is the sequence number that the receiver expects next, or 0 if unknown.
        """
        channel = self._channels.get(partition)
        if channel is None:
            return
        channel.requests_trimmed |= 0 < expected <= channel.acked
        if channel.retry.is_pending or self._is_stopped:
            return
        channel.sent = channel.acked
        channel.retry.start(_REJECTED_RETRY_SECONDS, self._retry, partition)

    def in_flight(self) -> int:
        """Returns the number of messages that were sent and not acknowledged."""
        return sum(channel.sent - channel.acked for channel in self._channels.values())

    def stop(self) -> None:
        self._is_stopped = True
        self._trim_timer.cancel()
        self._stall_timer.cancel()
        for channel in self._channels.values():
            channel.retry.cancel()

    def _send_next(self, partition: int) -> None:
        channel = self._channels[partition]
        if channel.retry.is_pending or self._is_stopped:
            return
        while channel.sent < channel.stored and channel.sent - channel.acked < OUTBOX_WINDOW_COUNT:
            sequence = channel.sent + 1
            message = self._store.outbox.get(outbox_key(partition, sequence))
            if message is None:
                if channel.sent == channel.acked:
                    self._skip_gap(partition, channel)
                    continue
                return  # a new era begins only after all earlier messages are acknowledged
            try:
                expected = self._deliver(partition, sequence, message)
            except PerdureError:
                expected = sequence
            if expected:
                if expected != sequence:  # messages sent to the previous leader were lost
                    channel.sent = channel.acked
                channel.requests_trimmed |= expected <= channel.acked
                channel.retry.start(_REJECTED_RETRY_SECONDS, self._retry, partition)
                return
            channel.sent = sequence
            self.sent_count += 1
            if not self._stall_timer.is_pending:
                self._stall_timer.start(OUTBOX_STALL_MS / 1000, self._resend_stalled)

    def _skip_gap(self, partition: int, channel: _Channel) -> None:
        """Advances ``channel`` to the next stored message, skipping unused sequence numbers.

        Such a gap appears only after data loss, when numbering restarts in a new range (an *era*).
        """
        rows = self._store.outbox.scan(outbox_key(partition, channel.sent + 1), 1)
        to, first = split_outbox_key(rows[0][0]) if rows else (partition, 0)
        invariant(
            to == partition and first % OUTBOX_ERA_COUNT == 1,
            "the outbox holds all untrimmed messages",
            to=partition,
            seq=channel.sent + 1,
        )
        channel.acked = channel.sent = first - 1

    def _resend_stalled(self) -> None:
        """Schedules a resend to each partition whose acknowledgements have stalled."""
        for partition, channel in self._channels.items():
            if channel.sent == channel.acked:
                channel.acked_at_check = -1
            elif channel.acked_at_check == channel.acked:
                self.resend_later(partition)
            else:
                channel.acked_at_check = channel.acked
        if any(channel.acked < channel.stored for channel in self._channels.values()):
            self._stall_timer.start(OUTBOX_STALL_MS / 1000, self._resend_stalled)

    def _retry(self, partition: int) -> None:
        channel = self._channels[partition]
        if channel.requests_trimmed:
            channel.requests_trimmed = False
            with suppress(PerdureError):  # The receiver will repeat its request.
                self._report_dropped(partition, channel.acked)
        self._send_next(partition)

    def _trim_applied(self) -> None:
        untrimmed, self._untrimmed = self._untrimmed, {}
        for partition, sequence in untrimmed.items():
            try:
                self._trim(partition, sequence)
            except PerdureError:
                newest = max(sequence, self._untrimmed.get(partition, 0))
                self._untrimmed[partition] = newest
        if self._untrimmed and not self._is_stopped:
            self._trim_timer.start(self._trim_delay_s, self._trim_applied)
