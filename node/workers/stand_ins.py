"""Keeps each service's settings in step with the deployment that receives its calls.

Pools, limits, batching and schedules are read from the deployment that the registry marks as
latest. After a rollback of code or settings, that deployment has no workers. An older deployment is
then marked as latest, and *stands in* for the newer one.
"""

from collections.abc import Container

from perdure.node.registry.edits import make_latest
from perdure.node.registry.model import Deployment, Registry
from perdure.node.registry.versions import PROGRAM, host_of, is_program, preferred_version
from perdure.node.workers.ownership import OWNER, PROJECT


def follow_workers(registry: Registry, hosts: Container[str], *, may_fall_back: bool) -> Registry:
    """Updates each service's latest deployment to one that has connected workers.

    An older deployment isn't marked as latest if only its code differs, because calls are routed to
    it anyway. Returns the updated registry, or the same object if nothing changed.

    Args:
        registry: The current registry.
        hosts: Identifies the deployments that have workers, by the synthetic host names in their
            URIs (see ``uri_of``).
        may_fall_back: Whether an older deployment may take over. Pass False when reacting to
            another node's change. Nodes can see different workers, so two nodes could otherwise
            keep undoing each other's updates.
    """
    present = [each for each in registry.deployments.values() if host_of(each) in hosts]
    for name in registry.latest:
        registry = _follow(registry, name, present, may_fall_back)
    return registry


def _follow(
    registry: Registry, name: str, present: list[Deployment], may_fall_back: bool
) -> Registry:
    latest = registry.deployments[registry.latest[name]]
    if not is_program(latest):
        return registry
    preferred = preferred_version(registry, name)

    def rank(version: Deployment) -> tuple[bool, int]:
        return version.id == preferred.id, version.created_at_ms

    best = max((v for v in present if _can_replace(v, latest, name)), key=rank, default=latest)
    if best.id == latest.id or (rank(best) <= rank(latest) and not may_fall_back):
        return registry
    if best.id == preferred.id:
        return make_latest(registry, name, best.id)
    digest = best.services[name].digest
    if digest and digest == latest.services[name].digest:
        return registry  # only the code differs, and routing doesn't need a write
    return make_latest(registry, name, best.id, stands_in_for=preferred.id)


def _can_replace(version: Deployment, latest: Deployment, name: str) -> bool:
    """Returns whether the deployment ``version`` can stand in for ``latest``.

    Both deployments must have the same program, owner and project. They must also define the
    service ``name`` with the same type.
    """
    return (
        name in version.services
        and version.services[name].type is latest.services[name].type
        and all(
            version.metadata.get(key) == latest.metadata.get(key)
            for key in (PROGRAM, OWNER, PROJECT)
        )
    )
