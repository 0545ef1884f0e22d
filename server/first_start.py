"""Restores a single node from ``cluster.restore-from`` before its first start."""

import os
from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import count

from msgspec.structs import replace

from perdure.core.entropy import SystemEntropy
from perdure.core.executor import PoolExecutor, run_in_executor
from perdure.core.structured_logging import logger
from perdure.node.config.model import Config
from perdure.storage.data_directory import MARKER

log = logger("node")


def has_data(config: Config) -> bool:
    """Returns whether the node's data directory has been created."""
    return os.path.exists(config.base_dir / config.node_name / MARKER)


def needs_restore(config: Config) -> bool:
    """Returns whether this is a single node that has to be restored before it can start."""
    is_wanted = config.cluster.restore_from is not None and not config.is_clustered
    return is_wanted and not has_data(config)


async def restore_single_node(config: Config, on_progress: Callable[[str], None]) -> None:
    """Creates the data directory from a set of snapshots, completely or not at all.

    The work runs in a thread, which also calls ``on_progress``. A cancellation doesn't wait for it.

    Raises:
        PerdureError: the snapshots can't be read, or the directory can't be written.
    """
    with closing(PoolExecutor("restore", 1)) as thread:
        await run_in_executor(thread, partial(_restore, config, on_progress))


def _restore(config: Config, on_progress: Callable[[str], None]) -> None:
    from perdure.node.runtime.snapshot_setup import open_store
    from perdure.node.snapshots.restore import Target, find_set, restore
    from perdure.node.snapshots.restored_cluster import check_destinations
    from perdure.node.snapshots.saved_registers import PORTS_CLOSED

    source = config.cluster.restore_from
    assert source is not None
    check_destinations(source, config.snapshots.destination)
    store = open_store(replace(config.snapshots, destination=source))
    assert store is not None
    document = find_set(store, config.cluster.restore_set)
    folder = config.base_dir / config.node_name
    counter, total = count(), len(document.members)

    def report(_: object = None) -> None:
        done = next(counter)
        log.report("node.restoring", set=document.name, done=done, partitions=total)
        on_progress(f"restoring {document.name}: {done} of {total} partitions done")

    report()
    target = Target(folder=folder, cluster=config.cluster_name, node=config.node_name)
    restore(store, document, target, SystemEntropy(), report)
    if document.registers is None:
        log.warning("cluster.restored.closed", reason=PORTS_CLOSED)
