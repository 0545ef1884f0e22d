"""Stops a node from rejoining the cluster when its data directory is empty or outdated.

Joining would permanently fence off the node's old disk, which would cost a copy of the data, and
possibly a vote. The disk may merely be unmounted, so the node waits for an operator to confirm the
replacement.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from perdure.cluster.control.membership import IsRunning, Joined, decode_nodes
from perdure.cluster.metadata.register_store import Registers
from perdure.cluster.protocol.membership import NODES_PREFIX, find
from perdure.cluster.protocol.node_start import NodeProfile
from perdure.core.errors import DataDirectoryDamaged, MetadataUnavailable
from perdure.core.limits import FORMATION_RETRY_MS
from perdure.core.structured_logging import logger

log = logger("cluster")

_LOG_INTERVAL_MS = 60_000


async def wait_until_replaced(
    store: Registers,
    profile: NodeProfile,
    is_running: IsRunning,
    show_progress: Callable[[str], None],
) -> None:
    """Waits until this node may join the cluster with an empty data directory.

    The node waits as long as the cluster still needs the old disk. Meanwhile, an error is logged
    every minute, asking an operator to mount the disk or run ``perdure nodes replace``. The same
    message is passed to ``show_progress``.
    """
    loop = asyncio.get_running_loop()
    log_at = loop.time()
    while True:
        with contextlib.suppress(MetadataUnavailable):
            if not await _is_old_disk_needed(store, profile.name, is_running):
                show_progress("")
                return
            show_progress(_refusal(profile.name).message)
            if loop.time() >= log_at:
                log_at = loop.time() + _LOG_INTERVAL_MS / 1000
                log.error("cluster.replacement.awaited", reason=_refusal(profile.name))
        await asyncio.sleep(FORMATION_RETRY_MS / 1000)


async def join_unless_outdated(
    join: Callable[[], Awaitable[Joined]], show_progress: Callable[[str], None]
) -> Joined:
    """Calls ``join``, and waits for as long as it rejects the directory as an outdated copy.

    Exiting would be unsafe. Each automatic restart would raise the start counter of the copy's
    metadata member, until the other members trusted it again.
    """
    while True:
        try:
            return await join()
        except DataDirectoryDamaged as refusal:
            show_progress(refusal.message)
            log.error("cluster.replacement.awaited", reason=refusal)
        await asyncio.sleep(_LOG_INTERVAL_MS / 1000)


async def _is_old_disk_needed(store: Registers, name: str, is_running: IsRunning) -> bool:
    nodes = decode_nodes(await store.scan(NODES_PREFIX))
    node = find(nodes, name)
    if node is None:
        return False
    # If another process runs under this name, joining fails with a message that says so.
    return nodes[node].has_log and not await is_running(node, nodes[node])


def _refusal(name: str) -> DataDirectoryDamaged:
    return DataDirectoryDamaged(
        f"{name} is a cluster member, but its data directory is empty. If the disk is lost, run "
        f"`perdure nodes replace {name}` against another node, and this one will join. Otherwise, "
        "stop this node and mount its disk"
    )
