"""The dependencies of a node's log and tables, which recovery and upkeep share."""

from collections.abc import Callable

import msgspec

from perdure.cluster.metadata.register_store import MetadataStore
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.executor import Executor
from perdure.core.ids import PartitionId
from perdure.node.upkeep.compactor import CompactionPorts
from perdure.storage.disk import Disk
from perdure.storage.kv_store import KeyValueStore
from perdure.storage.wal import WalSizes


class StoragePorts(msgspec.Struct, frozen=True, kw_only=True):
    """The dependencies of the log and the tables."""

    disk: Disk
    # Opens a partition's tables.
    open_env: Callable[[PartitionId], KeyValueStore]
    metadata: MetadataStore
    clock: Clock
    entropy: Entropy
    log_thread: Executor
    housekeeping_thread: Executor
    storage_thread: Executor
    on_failure: Callable[[BaseException], None]
    wal_sizes: WalSizes | None = None
    # None for in-memory tables, which need neither compaction nor a disk reserve.
    compaction: CompactionPorts | None = None
