"""Tells a check what a handler had declared when one of its invocations began.

That version isn't stored: an invocation is pinned only by its first command, which may come much
later. So this takes the newest version at its start time. A rollback makes that choice too new,
which is corrected by the versions that the invocation is known to have run on, or would run on now.
"""

from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import Completed, Progress, Started
from perdure.engine.tables.journal import EventKind
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.registry.model import Deployment, Registry
from perdure.node.registry.versions import is_program

_TAKEOVER_MS = 2_000  # after a version is registered, older workers may still start invocations


def find_starting_versions(
    store: PartitionStore,
    registry: Registry,
    id: InvocationId,
    row: Started | Completed,
    routed_to: str,
) -> list[Deployment | None]:
    """Returns the versions on which an invocation may have begun. None is an unknown version.

    ``routed_to`` is the ID of the deployment that would run its next attempt.
    """
    if row.spec.run is not None:  # a rerun may have retained commands from any version
        return [None]
    known, service, progress = registry.deployments, row.spec.target.service, row.progress
    earlier = (
        each
        for each in known.values()
        if service in each.services and each.created_at_ms + _TAKEOVER_MS < progress.started_at_ms
    )
    newest = max(earlier, key=lambda each: each.created_at_ms, default=None)
    used = _list_used_deployments(store, id, progress)
    current = known.get(routed_to)
    if newest and current and current.created_at_ms < newest.created_at_ms:
        used.append(routed_to)
    return [newest, *map(known.get, used)]


def list_declared(versions: list[Deployment | None], row: Started | Completed, key: str) -> str:
    """Returns the lines of a metadata entry that an invocation's handler has in all versions."""
    target, lists = row.spec.target, []
    for version in versions:
        # Other deployments are updated in place, and so have no history.
        service = version.services.get(target.service) if version and is_program(version) else None
        if service is None or (handler := service.handlers.get(target.handler)) is None:
            return ""
        lists.append(set(handler.metadata.get(key, "").splitlines()))
    return "\n".join(sorted(set.intersection(*lists)))


def _list_used_deployments(
    store: PartitionStore, id: InvocationId, progress: Progress
) -> list[str]:
    pin, move = progress.pin, progress.code_move
    used = ([pin.deployment_id] if pin else []) + ([move.from_deployment] if move else [])
    for index in range(progress.event_count):
        event = store.events.get(id, index_suffix(index))
        if event is None:  # the oldest events are no longer retained
            break
        if event.kind == EventKind.SUSPENDED:
            return [*used, event.deployment_id] if event.deployment_id else used
    return used
