"""Keeps each service's settings in step with the deployment that receives its calls.

Pools, limits, batching and schedules are read from the deployment that the registry marks as
latest. After a rollback of code or settings, that deployment has no workers. An older deployment is
then marked as latest, and *stands in* for the newer one. This also rolls back the renaming of a
program, whose former name counts as an older version.
"""

from collections.abc import Container

from perdure.node.registry.edits import make_latest
from perdure.node.registry.model import Deployment, Registry
from perdure.node.registry.overrides import inherit_overrides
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
    # Nodes of older releases register new versions without their overrides.
    return inherit_overrides(registry, registry)


def _follow(
    registry: Registry, name: str, present: list[Deployment], may_fall_back: bool
) -> Registry:
    latest = registry.deployments[registry.latest[name]]
    if not is_program(latest):
        return registry
    preferred = preferred_version(registry, name)

    def rank(version: Deployment) -> tuple[bool, bool, int]:
        return not version.is_withdrawn, version.id == preferred.id, version.created_at_ms

    best = max(
        (v for v in present if _can_replace(registry, v, preferred, name)), key=rank, default=latest
    )
    if best.id == latest.id or (rank(best) <= rank(latest) and not may_fall_back):
        return registry
    if best.id == preferred.id:
        return make_latest(registry, name, best.id)
    digest = best.services[name].digest
    if digest and digest == latest.services[name].digest and _program(best) == _program(latest):
        return registry  # only the code differs, and routing doesn't need a write
    return make_latest(registry, name, best.id, stands_in_for=preferred.id)


def _can_replace(registry: Registry, version: Deployment, preferred: Deployment, name: str) -> bool:
    """Returns whether the deployment ``version`` can stand in for ``preferred``.

    Both must have the same owner, and define the service ``name`` with the same type. They must
    also belong to the same program and project, unless ``version`` has a former name.
    """
    return (
        name in version.services
        and version.services[name].type is preferred.services[name].type
        and version.metadata.get(OWNER) == preferred.metadata.get(OWNER)
        and (_program(version) == _program(preferred) or _is_renamed(registry, version))
    )


def _is_renamed(registry: Registry, version: Deployment) -> bool:
    """Returns whether other programs have taken over all of a version's services.

    A program that retains a service may run for months with outdated code for the others.
    """
    served = version.services.keys() & registry.latest.keys()
    return all(_program(preferred_version(registry, name)) != _program(version) for name in served)


def _program(version: Deployment) -> tuple[str | None, str | None]:
    return version.metadata.get(PROGRAM), version.metadata.get(PROJECT)
