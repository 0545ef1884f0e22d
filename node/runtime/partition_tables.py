"""Verifies the identity and format of a partition's tables when they are opened."""

from perdure.core.errors import (
    DataDirectoryForeign,
    DataDirectoryTooNew,
    DataDirectoryTooOld,
    PerdureError,
)
from perdure.core.ids import PartitionId
from perdure.engine.commands.apply_version import check_known
from perdure.engine.tables.meta import (
    STORE_FORMAT_OLDEST,
    STORE_FORMAT_VERSION,
    Meta,
    drop_partial,
    read_meta,
)
from perdure.storage.kv_store import KeyValueStore


def check_tables(
    env: KeyValueStore, fingerprint: bytes, partition: PartitionId, apply_version: int
) -> Meta:
    """Validates the tables in ``env`` and returns their metadata. Closes ``env`` on failure.

    Incomplete tables left by an interrupted copy are deleted first. ``apply_version`` is the latest
    version that this node supports.

    Raises:
        DataDirectoryTooNew, DataDirectoryTooOld: An incompatible release wrote the tables.
        DataDirectoryForeign: The tables belong to another partition or cluster.
        StoreUnreadable: The tables are damaged. They are left as they are.
    """
    try:
        drop_partial(env, partition)
        meta = read_meta(env, fingerprint, partition)
        _check_compatible(meta, partition, fingerprint)
        check_known(partition, meta.apply_version, meta.apply_release, apply_version)
    except PerdureError:
        env.close()
        raise
    return meta


def _check_compatible(meta: Meta, partition: PartitionId, fingerprint: bytes) -> None:
    if meta.format > STORE_FORMAT_VERSION:
        raise DataDirectoryTooNew(
            f"the tables of partition {partition} have format {meta.format}, but this release "
            f"reads up to {STORE_FORMAT_VERSION}: start the release that wrote them"
        )
    if meta.format < STORE_FORMAT_OLDEST:
        raise DataDirectoryTooOld(
            f"the tables of partition {partition} have format {meta.format}, but this release "
            f"reads {STORE_FORMAT_OLDEST} or later: start the release that wrote them, or use an "
            "empty data directory"
        )
    if (meta.fingerprint, meta.partition) != (fingerprint, partition):
        raise DataDirectoryForeign(
            f"the folder of partition {partition} contains the tables of partition "
            f"{meta.partition} of cluster {meta.fingerprint.hex()}, but this is cluster "
            f"{fingerprint.hex()}: restore the correct folder"
        )
