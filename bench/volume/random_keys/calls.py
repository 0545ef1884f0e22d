"""Applies small three-step calls to one partition's tables, without a server."""

import gc
import sys
from pathlib import Path

from bench.tables import open_store
from bench.volume.history import History
from bench.volume.mix import Mix, Request
from bench.volume.random_keys.runs import Runs, read_runs
from perdure.proto.automatic_keys import make_key
from perdure.storage import lmdb_store
from perdure.storage.lmdb_store import LmdbStore

GAP_MS = 100
"""The simulated time between two calls."""
# Nothing expires unless a benchmark asks for it, so kept tables never go stale.
_RETENTION_MS = 10 * 365 * 86_400_000


class Calls:
    """Opens the tables in ``folder``. It tunes the whole process, so use it only in a child.

    Args:
        is_ordered: Use automatic idempotency keys, whose IDs are ordered by time, instead of
            workflows with random keys.
    """

    def __init__(self, folder: Path, is_ordered: bool) -> None:
        lmdb_store.LMDB_COMMITS_PER_RELEASE = sys.maxsize
        gc.disable()
        self.store = open_store(folder, 0, syncs=False)
        assert isinstance(self.store.kv_store, LmdbStore)
        self.file = self.store.kv_store
        self._history = History(
            self.store, 0, 1, _Keys(is_ordered), "dp_bench", _RETENTION_MS, is_small=True
        )

    def flush(self, count: int, has_expiry: bool) -> None:
        """Adds ``count`` calls in one flush. With ``has_expiry``, as many old ones expire."""
        for _ in range(count):
            self._history.add_call(self.store.time_ms + GAP_MS)
        if has_expiry:
            oldest_ms = int.from_bytes(self.store.expiries.scan(b"", 1)[0][0][:8])
            self._history.expire(self.store.time_ms, due_ms=oldest_ms + count * GAP_MS - 1)
        self.store.flush_inline()

    def read_runs(self) -> Runs:
        return read_runs(self.file._env)

    def close(self) -> None:
        self.store.close()


class _Keys(Mix):
    def __init__(self, is_ordered: bool) -> None:
        super().__init__(0)
        self._is_ordered = is_ordered

    def draw(self, now_ms: int, partition: int = 0, partitions: int = 1) -> Request:
        bits = self._dice.getrandbits
        if self._is_ordered:
            return Request("Bench", "steps", None, make_key(bits, time_ms=now_ms))
        return Request("Flow", "run", f"{bits(128):032x}")
