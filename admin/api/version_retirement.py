"""Removes versions of programs that nothing needs any longer, on the leader of partition 0."""

import asyncio

import msgspec

from perdure.admin.api.context import Context
from perdure.admin.api.overview import DEPLOYMENTS_AT, DeploymentUses, count_uses
from perdure.core.errors import PartitionUnavailable, PerdureError
from perdure.core.ids import PartitionId
from perdure.core.limits import VERSION_CHECK_MS
from perdure.core.structured_logging import logger
from perdure.node.connected.retirement import find_unserving, retire_versions
from perdure.node.registry.model import Registry

log = logger("admin")


async def follow(context: Context) -> None:
    """Looks for such versions every half an hour."""
    while True:
        await asyncio.sleep(VERSION_CHECK_MS / 1000)
        if not context.forwarder.is_local(PartitionId(0)):
            continue
        try:
            await retire(context)
        except PerdureError as error:  # a node doesn't answer: nothing goes meanwhile
            log.debug("admin.versions.kept", reason=error)


async def retire(context: Context) -> None:
    """Removes the versions that nothing has needed for a day.

    Raises:
        PerdureError: it is unknown what some partition needs, or the registry can't be written.
    """
    store = context.registry
    if not find_unserving(store.registry):
        return
    parts = range(context.gateway.partition_count)
    found = await asyncio.gather(*(_read(context, partition) for partition in parts))
    needed = set[str]().union(*found)

    def edit(registry: Registry) -> Registry:
        present = {each.deployment for each in context.processes()}  # some came meanwhile
        return retire_versions(registry, needed | present, context.clock.now_ms())

    known = store.registry
    if edit(known) is not known:
        changed = await store.change(edit)
        for id in known.deployments.keys() - changed.deployments.keys():
            log.info("admin.deployment.removed", id=id)


async def _read(context: Context, partition: int) -> set[str]:
    """Returns the deployments that a partition needs, and those with processes at its leader."""
    if context.forwarder.is_local(PartitionId(partition)):
        uses = await count_uses(context, partition)
    else:
        part = await context.forwarder.get_part(partition, DEPLOYMENTS_AT, {})
        uses = msgspec.convert(part, DeploymentUses)
        if not uses.is_complete:
            raise PartitionUnavailable(
                f"the leader of partition {partition} is running an older release"
            )
    return {each.id for each in uses.deployments}
