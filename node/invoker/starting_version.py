"""Tells a check what a handler had declared when one of its invocations began.

That version isn't stored: an invocation is pinned only by its first command, which may come much
later. So this takes the newest version at its start time. A rollback makes that choice too new,
which is corrected by the versions that the invocation has been pinned to, or would run on now.
"""

from perdure.engine.tables.invocations import Completed, Progress, Started
from perdure.node.registry.model import Deployment, Registry
from perdure.node.registry.versions import is_program

_TAKEOVER_MS = 2_000  # after a version is registered, older workers may still start invocations


def list_declared_at_start(
    registry: Registry, row: Started | Completed, routed_to: str, key: str
) -> str:
    """Returns the lines of a metadata entry that all known versions of an invocation share.

    ``routed_to`` is the ID of the deployment that would run its next attempt.
    """
    if row.spec.run is not None:  # a rerun may have retained commands from any version
        return ""
    target, lists = row.spec.target, []
    for version in _find_versions(registry, target.service, row.progress, routed_to):
        # Other deployments are updated in place, and so have no history.
        service = version.services.get(target.service) if version and is_program(version) else None
        if service is None or (handler := service.handlers.get(target.handler)) is None:
            return ""
        lists.append(set(handler.metadata.get(key, "").splitlines()))
    return "\n".join(sorted(set.intersection(*lists)))


def _find_versions(
    registry: Registry, service: str, progress: Progress, routed_to: str
) -> list[Deployment | None]:
    known, pin, move = registry.deployments, progress.pin, progress.code_move
    earlier = (
        each
        for each in known.values()
        if service in each.services and each.created_at_ms + _TAKEOVER_MS < progress.started_at_ms
    )
    later = ([pin.deployment_id] if pin else []) + ([move.from_deployment] if move else [])
    newest = max(earlier, key=lambda each: each.created_at_ms, default=None)
    current = known.get(routed_to)
    if newest and current and current.created_at_ms < newest.created_at_ms:
        later.append(routed_to)
    return [newest, *map(known.get, later)]
