"""Garbage collection of the deployments that workers registered for old versions of their code.

Only the leader of partition 0 runs it.
"""

import asyncio
from functools import partial

from perdure.admin.api.deployments.usage import DEPLOYMENTS_AT, DeploymentUsage, count_uses
from perdure.admin.api.http.context import Context
from perdure.admin.api.http.scatter import query_partitions
from perdure.core.errors import PerdureError
from perdure.core.ids import PartitionId
from perdure.core.structured_logging import logger
from perdure.node.registry.model import Registry
from perdure.node.workers.retirement import find_unserving, retire_versions

log = logger("admin")

# How often a node checks for unused versions.
VERSION_CHECK_MS = 1_800_000


async def poll_forever(context: Context) -> None:
    """Removes the deployments of unused code versions every half hour, until cancelled."""
    while True:
        await asyncio.sleep(VERSION_CHECK_MS / 1000)
        if not context.forwarder.is_local(PartitionId(0)):
            continue
        try:
            await retire(context)
        except PerdureError as error:  # keep all versions while a node isn't responding
            log.debug("admin.versions.kept", reason=error)


async def retire(context: Context) -> None:
    """Removes the deployments of code versions that no worker or invocation has used for a day.

    Raises:
        PerdureError: A partition's usage is unknown, or the registry can't be written.
    """
    store = context.registry
    if not find_unserving(store.registry):
        return
    needed = await _deployments_in_use(context)

    def edit(registry: Registry) -> Registry:
        # Workers may have connected while the partitions were being queried.
        present = {each.deployment for each in context.processes()}
        return retire_versions(registry, needed | present, context.clock.now_ms())

    known = store.registry
    if edit(known) is not known:
        changed = await store.change(edit)
        for id in known.deployments.keys() - changed.deployments.keys():
            log.info("admin.deployment.removed", id=id)


async def _deployments_in_use(context: Context) -> set[str]:
    """Returns the IDs of the deployments that are still in use.

    A deployment is in use if an unfinished invocation needs it, or if one of its workers is
    connected to a partition's leader.
    """
    count_local = partial(count_uses, context)
    parts = await query_partitions(
        context, DEPLOYMENTS_AT, DeploymentUsage, {}, read_local=count_local, wait_for_leader=True
    )
    parts.raise_if_missing()
    return {use.id for uses in parts.results.values() for use in uses.deployments}
