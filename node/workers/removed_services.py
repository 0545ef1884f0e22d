"""Detects services that have been deleted from their program's code.

Such a service stays registered, so that its invocations survive until a rollback, but it loses its
declared schedules. Having no workers proves nothing: the evidence is a later deploy of the same
program, whose complete list of services lacks it.
"""

from collections.abc import Container, Iterable, Mapping

import msgspec
from msgspec.structs import replace

from perdure.node.registry.model import Deployment, Registry
from perdure.node.registry.versions import PROGRAM, code_version, host_of, is_program, is_selection
from perdure.node.workers.ownership import OWNER, PROJECT


class WorkerStart(msgspec.Struct, frozen=True):
    """The most recent start of one of a deployment's workers."""

    at_ms: int
    is_supervised: bool = False  # by a node
    is_restart: bool = False  # of a single worker, by its supervisor


def mark_removed(
    registry: Registry,
    hosts: Container[str],
    starts: Mapping[str, WorkerStart],
    *,
    may_remove: bool,
) -> Registry:
    """Updates ``Deployment.removed_services``. Returns the same object if nothing changed.

    Args:
        registry: The current registry.
        hosts: Identifies the deployments that have workers (see ``host_of``).
        starts: The starts that this node has seen, by deployment ID. They distinguish a
            rollback from an old worker that has merely outlasted the new ones.
        may_remove: If False, services are only restored. See ``follow_workers`` for the reason.
    """
    programs: dict[tuple[str, str | None], list[Deployment]] = {}
    for version in filter(is_program, registry.deployments.values()):
        key = version.metadata[PROGRAM], version.metadata.get(PROJECT)
        programs.setdefault(key, []).append(version)
    changed = dict[str, Deployment]()
    for versions in programs.values():
        running = _with_same_code(versions, (each for each in versions if host_of(each) in hosts))
        served = {name for each in running for name in each.services}
        removed = set[str]()
        for version in versions:
            unserved = {
                name
                for name in version.services.keys() - served
                if registry.latest.get(name) == version.id
            }
            if unserved and may_remove and _is_replaced(version, versions, running, starts):
                removed |= unserved
        # Older versions are marked too, because they take over if the latest one is deleted.
        for version in versions:
            names = (removed.union(version.removed_services) - served) & version.services.keys()
            if names != set(version.removed_services):
                changed[version.id] = replace(version, removed_services=tuple(sorted(names)))
    return replace(registry, deployments=registry.deployments | changed) if changed else registry


def _is_replaced(
    old: Deployment,
    versions: list[Deployment],
    running: list[Deployment],
    starts: Mapping[str, WorkerStart],
) -> bool:
    """Returns whether one of the ``running`` versions was deployed in place of ``old``."""
    services = {name for each in _with_same_code(versions, [old]) for name in each.services}
    old_ms = starts[old.id].at_ms if old.id in starts else old.created_at_ms
    for new in running:
        if is_selection(new) or new.metadata.get(OWNER) != old.metadata.get(OWNER):
            continue
        start = starts.get(new.id, WorkerStart(0))
        is_later = new.created_at_ms > old.created_at_ms or start.at_ms > old_ms
        # Remote workers with no service in common may be unrelated programs called main.py.
        if is_later and (start.is_supervised or not services.isdisjoint(new.services)):
            return True
    return False


def _with_same_code(versions: list[Deployment], chosen: Iterable[Deployment]) -> list[Deployment]:
    """Returns the versions that differ from one in ``chosen`` at most by ``--only`` or settings."""
    codes = set(map(code_version, chosen))
    return [each for each in versions if code_version(each) in codes]
