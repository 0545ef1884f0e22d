"""Decides which versions need a check, and which work each one must be able to continue."""

from collections.abc import Iterable, Set

import msgspec

from perdure.node.registry.model import Deployment, Registry
from perdure.node.registry.versions import (
    PROGRAM,
    Presence,
    find_version,
    host_of,
    is_handler_missing,
    is_program,
    preferred_version,
)


class Scope(msgspec.Struct, frozen=True, kw_only=True):
    """What a node checks against one version. If it changes, the check starts over."""

    deployment: str
    services: frozenset[str]
    partitions: tuple[int, ...]
    # While other versions have workers, they keep adding to the journals.
    has_rivals: bool = False
    # For a check of the code on disk, its ID and the worker that can read that disk.
    trial: str = ""
    worker: str = ""


def find_scopes(
    registry: Registry, presence: Presence, partitions: tuple[int, ...]
) -> dict[str, Scope]:
    """Returns a scope for each version that has taken over a service, by deployment ID."""
    hosts = presence.connected | presence.reserve
    present = {id: each for id, each in registry.deployments.items() if host_of(each) in hosts}
    services: dict[str, set[str]] = {}
    for service, latest in registry.latest.items():
        if not is_program(registry.deployments[latest]):
            continue
        # Other nodes' workers count, so the first node of a rolling update reveals every problem.
        version = preferred_version(registry, service)
        if version.id not in present:
            version = registry.deployments[find_version(registry, service, presence) or latest]
        if version.id not in present and _is_removed(registry, version, service, presence):
            version = _newest_of_program(version, present.values())
        services.setdefault(version.id, set()).add(service)
    return {
        id: Scope(
            deployment=id,
            services=frozenset(names),
            partitions=partitions,
            has_rivals=has_other_versions(id, names, present.values()),
        )
        for id, names in services.items()
    }


def has_other_versions(id: str, services: Set[str], deployments: Iterable[Deployment]) -> bool:
    return any(each.id != id and not services.isdisjoint(each.services) for each in deployments)


def _is_removed(registry: Registry, version: Deployment, service: str, presence: Presence) -> bool:
    handlers = version.services[service].handlers
    return all(is_handler_missing(registry, service, each, presence) for each in handlers)


def _newest_of_program(version: Deployment, present: Iterable[Deployment]) -> Deployment:
    program = version.metadata.get(PROGRAM)
    siblings = (each for each in present if each.metadata.get(PROGRAM) == program)
    return max(siblings, key=lambda each: each.created_at_ms, default=version)
