"""Decides how a node or cluster starts when it has no data.

The outcome is to start empty, restore a backup, or refuse to start. These functions make blocking
requests to the object store.
"""

import shlex

from msgspec.structs import replace

from perdure.core.errors import DataDirectoryEmpty
from perdure.core.structured_logging import logger
from perdure.node.config.model import Config
from perdure.node.runtime.snapshot_setup import open_store
from perdure.node.snapshots.restore import Backup, check_members, find_backup
from perdure.node.snapshots.saved_registers import PORTS_CLOSED
from perdure.node.snapshots.takeover import Takeover, check_nothing_newer, plan_takeover, survey

log = logger("cluster")


def check_first_start(config: Config) -> None:
    """Prevents a node from starting empty when there is a backup to restore.

    Raises:
        DataDirectoryEmpty: The snapshot destination already contains a snapshot set.
    """
    destination = open_store(config.snapshots)
    newest = survey(destination).newest if destination is not None else None
    if newest is None:
        return
    url = config.snapshots.destination
    if config.is_clustered:
        subject, advice = "the cluster has", f"start all nodes with cluster.restore-from={url}"
    else:
        subject, advice = f"{config.base_dir / config.node_name} has", f"run `{_command(config)}`"
    raise DataDirectoryEmpty(
        f"{subject} no data, but {url} holds snapshots (the newest set is {newest.name}). Check "
        f"that the disk is mounted. If the data is lost, {advice}. To start empty instead, set a "
        "new snapshots.destination"
    )


def plan_restore(config: Config) -> tuple[Backup, Takeover]:
    """Finds and validates the backup named by the ``cluster.restore-from`` setting.

    Returns the backup and a takeover plan. The restored cluster later uses the plan to claim its
    predecessor's snapshot destination.

    Raises:
        NewerSnapshotsExist: The node's destination holds a newer snapshot set.
        SnapshotNotFound, SnapshotDamaged, SnapshotForeign: The snapshot set is unusable.
    """
    cluster, url = config.cluster, config.snapshots.destination
    source = open_store(replace(config.snapshots, destination=cluster.restore_from))
    assert source is not None
    backup = find_backup(source, cluster.restore_set)
    document = backup.document
    check_members(document)
    # Without a destination, survey the source, which may be configured as the destination later.
    found = survey(open_store(config.snapshots) or source)
    newer = found.newer_than(document)
    if newer is None or newer.name == cluster.restore_discard:
        replaced = [found]
    else:
        replaced = []
        if url is not None:
            advice = (
                f"To restore the newer set, use cluster.restore-from={url} without "
                "cluster.restore-set. To accept the loss, set cluster.restore-discard={newer}"
            )
            check_nothing_newer(document, found, url, advice)
    if document.registers is None:
        log.warning("cluster.restored.closed", reason=PORTS_CLOSED)
    return backup, plan_takeover(document, replaced)


def _command(config: Config) -> str:
    """Returns a ``perdure snapshots restore`` command to suggest in an error message.

    The command includes the relevant settings, so it works without the node's configuration file.
    """
    snapshots = config.snapshots
    settings = {
        "cluster-name": config.cluster_name != Config().cluster_name and config.cluster_name,
        "snapshots.endpoint-url": snapshots.endpoint_url,
        "snapshots.region": snapshots.region,
        "snapshots.aws-profile": snapshots.aws_profile,
        "snapshots.path-style": snapshots.path_style and "true",
        "snapshots.key-file": snapshots.key_file and snapshots.key_file.absolute(),
    }
    words = ["perdure", "snapshots", "restore", "--destination", str(snapshots.destination)]
    words += ["--base-dir", str(config.base_dir.absolute()), "--node-name", config.node_name]
    for key, value in settings.items():
        if value:
            words += ["--set", f"{key}={value}"]
    return shlex.join(words)
