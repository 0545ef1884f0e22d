"""Finds the revisions of a service whose code may read a value that an operator supplies."""

from collections.abc import Iterable

from perdure.admin.api.http.context import Context
from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import Started
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.registry.model import Service


def find_readers(
    context: Context, store: PartitionStore, service: str, invocations: Iterable[InvocationId]
) -> list[Service]:
    """Returns a service's latest revision, followed by those that ``invocations`` are pinned to."""
    registry = context.registry.registry
    revisions = [registry.service(service)]
    for id in invocations:
        row = store.invocations.get(id)
        if isinstance(row, Started) and (pinned := row.progress.pin) is not None:
            deployment = registry.deployments.get(pinned.deployment_id)
            revisions.append(deployment.services.get(service) if deployment else None)
    return [each for each in revisions if each is not None]
