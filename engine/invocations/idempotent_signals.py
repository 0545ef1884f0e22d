"""Deduplicates an invocation's incoming signals by idempotency key.

A key is remembered across runs and for as long as the invocation is retained, with two exceptions:

- A rerun that discards a signal forgets its key. Otherwise, sending the signal again would succeed
  without reaching the handler.
- A key that a client generated only has to outlast that client's retries. It expires, so that an
  invocation that continues as new forever doesn't accumulate a row for every signal.
"""

from collections import Counter
from hashlib import blake2b

from perdure.core.ids import InvocationId
from perdure.core.limits import SIGNAL_AUTOMATIC_KEY_MS
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import KEPT_IDENTITY, SIGNAL_KEY_LIFETIMES
from perdure.engine.commands.commands import SignalOnce
from perdure.engine.invocations.transition_types import RerunHandover
from perdure.engine.tables.calls import (
    SIGNAL,
    SIGNAL_QUEUE,
    ExpiringKey,
    Mark,
    SignalQueue,
    SignalReceipt,
)
from perdure.engine.tables.journal import Entry
from perdure.engine.tables.keys import sequence_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto.frames import MessageType

# Each new key removes up to this many expired ones, so a backlog shrinks without needing timers.
_EXPIRED_KEYS_MAX = 2
_FINGERPRINT_BYTES = 16


def is_duplicate(store: PartitionStore, command: SignalOnce) -> bool:
    """Returns whether the invocation has already received a signal with this key."""
    return store.calls.get(command.signal.id, SIGNAL + command.key_digest) is not None


def remember_key(context: ApplyContext, command: SignalOnce) -> None:
    """Stores the key of a signal that is being delivered."""
    receipt: Mark | SignalReceipt = Mark()
    if context.store.apply_version >= SIGNAL_KEY_LIFETIMES:
        if command.is_automatic:
            _queue_for_expiry(context, command.signal.id, command.key_digest)
        else:
            fingerprint = _fingerprint(command.signal.payload, context.now_ms)
            receipt = SignalReceipt(fingerprint, context.lsn)
    context.store.calls.put(command.signal.id, SIGNAL + command.key_digest, receipt)


def forget_discarded(rerun: RerunHandover) -> None:
    """Forgets the keys of the signals that a rerun discards, so that they can be sent again."""
    if not rerun.has_attachers:  # The rerun has a new ID, or there are no keys.
        return
    calls = rerun.context.store.calls
    discarded = _count_signals(rerun.journal) - _count_signals(rerun.entries)
    renewed = _renew_fingerprints(rerun)
    if not (discarded or renewed):
        return
    receipts = [
        (row.lsn, row.fingerprint, suffix)
        for suffix, row in calls.scan(rerun.id)
        if isinstance(row, SignalReceipt)
    ]
    # Equal signals can arrive in the same millisecond, and a rerun discards the later ones.
    for lsn, fingerprint, suffix in sorted(receipts, reverse=True):
        if discarded[fingerprint]:
            discarded[fingerprint] -= 1
            calls.delete(rerun.id, suffix)
        elif fingerprint in renewed:
            calls.put(rerun.id, suffix, SignalReceipt(renewed[fingerprint], lsn))


def _renew_fingerprints(rerun: RerunHandover) -> dict[bytes, bytes]:
    """Maps each retained signal's fingerprint to that of its copy, which a later rerun may drop."""
    context = rerun.context
    return {
        _fingerprint(each.payload, each.appended_at_ms): _fingerprint(each.payload, context.now_ms)
        for each in (rerun.entries if context.store.apply_version >= KEPT_IDENTITY else ())
        if each.type == MessageType.SIGNAL_NOTIFICATION
    }


def _queue_for_expiry(context: ApplyContext, target: InvocationId, digest: bytes) -> None:
    calls = context.store.calls
    queue = calls.get(target, SIGNAL_QUEUE)
    head, tail = (queue.head, queue.tail) if isinstance(queue, SignalQueue) else (0, 0)
    for _ in range(_EXPIRED_KEYS_MAX):
        suffix = SIGNAL_QUEUE + sequence_suffix(head)
        oldest = calls.get(target, suffix)
        if not isinstance(oldest, ExpiringKey) or oldest.expires_at_ms > context.now_ms:
            break
        calls.delete(target, SIGNAL + oldest.digest)
        calls.delete(target, suffix)
        head += 1
    key = ExpiringKey(digest, context.now_ms + SIGNAL_AUTOMATIC_KEY_MS)
    calls.put(target, SIGNAL_QUEUE + sequence_suffix(tail), key)
    calls.put(target, SIGNAL_QUEUE, SignalQueue(head, tail + 1))


def _count_signals(entries: list[Entry]) -> Counter[bytes]:
    return Counter(
        _fingerprint(entry.payload, entry.appended_at_ms)
        for entry in entries
        if entry.type == MessageType.SIGNAL_NOTIFICATION
    )


def _fingerprint(payload: bytes, at_ms: int) -> bytes:
    return blake2b(payload, digest_size=_FINGERPRINT_BYTES, salt=at_ms.to_bytes(8)).digest()
