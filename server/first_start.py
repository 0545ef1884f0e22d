"""Restores a single node from ``cluster.restore-from`` before its first start."""

import os

from msgspec.structs import replace

from perdure.core.entropy import SystemEntropy
from perdure.core.structured_logging import logger
from perdure.node.config.model import Config
from perdure.storage.data_directory import MARKER

log = logger("node")


def has_data(config: Config) -> bool:
    """Returns whether the node's data directory has been created."""
    return os.path.exists(config.base_dir / config.node_name / MARKER)


def restore_single_node(config: Config, source: str) -> None:
    """Creates the data directory from a set of snapshots, completely or not at all.

    Raises:
        PerdureError: the snapshots can't be read, or the directory can't be written.
    """
    from perdure.node.runtime.snapshot_setup import open_store
    from perdure.node.snapshots.restore import Target, find_set, restore
    from perdure.node.snapshots.restored_cluster import check_destinations
    from perdure.node.snapshots.saved_registers import PORTS_CLOSED

    check_destinations(source, config.snapshots.destination)
    store = open_store(replace(config.snapshots, destination=source))
    assert store is not None
    document = find_set(store, config.cluster.restore_set)
    folder = config.base_dir / config.node_name
    log.report("node.restoring", set=document.name)
    target = Target(folder=folder, cluster=config.cluster_name, node=config.node_name)
    restore(store, document, target, SystemEntropy(), lambda _: None)
    if document.registers is None:
        log.warning("cluster.restored.closed", reason=PORTS_CLOSED)
