"""The handlers that have ever opened a saga in a partition.

A saga is reported in its run's Output, which a killed or expired run doesn't have. This set shows
whether such a run may have left work behind. An expired run also hides its calls, so a second set
records which handlers have called which. Both are stored in ``sequences``, and never shrink.
"""

from functools import lru_cache
from hashlib import sha256

from perdure.engine.tables.partition_store import PartitionStore

SAGA_HANDLER_PREFIX = b"saga"
HANDLER_CALL_PREFIX = b"callee"
RUNS_ONCE = "once"
"""Recorded as a further callee of a handler that calls a workflow, or uses an idempotency key."""


@lru_cache(maxsize=4096)
def handler_digest(handler: str) -> str:
    """Returns a short identifier for ``Service/handler``, which may be too long for a key."""
    return sha256(handler.encode()).hexdigest()[:16]


def add_saga_handler(store: PartitionStore, handler: str) -> None:
    store.sequences.put(_key(handler), 1)


def is_saga_handler(store: PartitionStore, handler: str) -> bool:
    return store.sequences.get(_key(handler)) is not None


def list_saga_handlers(store: PartitionStore) -> list[str]:
    """Returns the digest of each handler in the set."""
    return _list(store, SAGA_HANDLER_PREFIX)


def add_handler_call(store: PartitionStore, caller: str, callee: str) -> None:
    key = HANDLER_CALL_PREFIX + f"{handler_digest(caller)}>{handler_digest(callee)}".encode()
    if store.sequences.get(key) is None:
        store.sequences.put(key, 1)


def list_handler_calls(store: PartitionStore) -> list[tuple[str, str]]:
    """Returns the digests of each handler that has made a call, and of the handler it called."""
    pairs = (each.partition(">") for each in _list(store, HANDLER_CALL_PREFIX))
    return [(caller, callee) for caller, _, callee in pairs]


def _list(store: PartitionStore, prefix: bytes) -> list[str]:
    keys = store.sequences.keys_back(prefix, prefix + b"\xff")
    return [key.removeprefix(prefix).decode() for key in keys]


def _key(handler: str) -> bytes:
    return SAGA_HANDLER_PREFIX + handler_digest(handler).encode()
