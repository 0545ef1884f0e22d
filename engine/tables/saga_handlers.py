"""The handlers that have ever opened a saga in a partition.

A saga is reported in its run's Output, which a killed or expired run doesn't have. This set shows
whether such a run may have left work behind. It is stored in ``sequences``, and never shrinks.
"""

from hashlib import sha256

from perdure.engine.tables.partition_store import PartitionStore

SAGA_HANDLER_PREFIX = b"saga"
_END = SAGA_HANDLER_PREFIX + b"\xff"


def handler_digest(handler: str) -> str:
    """Returns a short identifier for ``Service/handler``, which may be too long for a key."""
    return sha256(handler.encode()).hexdigest()[:16]


def add_saga_handler(store: PartitionStore, handler: str) -> None:
    store.sequences.put(_key(handler), 1)


def is_saga_handler(store: PartitionStore, handler: str) -> bool:
    return store.sequences.get(_key(handler)) is not None


def list_saga_handlers(store: PartitionStore) -> list[str]:
    """Returns the digest of each handler in the set."""
    keys = store.sequences.keys_back(SAGA_HANDLER_PREFIX, _END)
    return [key.removeprefix(SAGA_HANDLER_PREFIX).decode() for key in keys]


def _key(handler: str) -> bytes:
    return SAGA_HANDLER_PREFIX + handler_digest(handler).encode()
