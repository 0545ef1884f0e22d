"""Backup handling for a standalone node that starts with no data.

If ``cluster.restore-from`` is set, the node restores that backup. Otherwise, it refuses to start
empty if its snapshot destination already holds a backup.
"""

import os
from collections.abc import Callable
from functools import partial
from itertools import count

from perdure.core.entropy import SystemEntropy
from perdure.core.structured_logging import logger
from perdure.node.config.model import Config
from perdure.storage.data_directory import MARKER

log = logger("node")


def has_data(config: Config) -> bool:
    """Returns whether the node's data directory has been initialized."""
    return os.path.exists(config.base_dir / config.node_name / MARKER)


def needs_preparation(config: Config) -> bool:
    """Returns whether ``prepare_single_node`` has to run before the node starts.

    It does if the node is standalone, has no data yet, and has a snapshot store configured.
    """
    has_store = config.cluster.restore_from is not None or config.snapshots.destination is not None
    return has_store and not config.is_clustered and not has_data(config)


async def prepare_single_node(config: Config, on_progress: Callable[[str], None]) -> None:
    """Restores a backup for a standalone node with no data, or checks that it may start empty.

    If ``cluster.restore-from`` is set, the data directory is restored atomically. Otherwise, the
    snapshot destination must not hold a backup. The work runs in a separate thread, so
    ``on_progress`` must be thread-safe. Cancellation doesn't wait for that thread.

    Raises:
        PerdureError: The node must not start, the snapshots can't be read, or the directory can't
            be written.
    """
    from perdure.node.runtime.restore_setup import check_first_start
    from perdure.node.runtime.snapshot_setup import wait_for_store

    source = config.cluster.restore_from
    url = source or config.snapshots.destination
    on_progress(f"looking for snapshots in {url}")
    if source is None:
        await wait_for_store(partial(check_first_start, config), url)
    else:
        await wait_for_store(partial(_restore, config, on_progress), url)


def _restore(config: Config, on_progress: Callable[[str], None]) -> None:
    from perdure.node.runtime.restore_setup import SelectedIncrements, plan_restore
    from perdure.node.snapshots.restore.restore import Target, restore

    backup, takeover = plan_restore(config)
    document, folder = backup.document, config.base_dir / config.node_name
    counter, total = count(), len(document.members)

    def report(_: object = None) -> None:
        done = next(counter)
        log.report("node.restoring", set=document.name, done=done, partitions=total)
        on_progress(f"restoring {document.name}: {done} of {total} partitions done")

    report()
    target = Target(
        folder=folder, cluster=config.cluster_name, node=config.node_name, takeover=takeover
    )
    increments = SelectedIncrements(config, backup)
    restore(backup.store, document, target, SystemEntropy(), report, increments.read(on_progress))
    increments.report()
