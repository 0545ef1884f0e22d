"""Versions of programs whose processes connect by themselves: which one gets new calls. Pure."""

from collections.abc import Container, Mapping
from urllib.parse import urlsplit

from perdure.node.registry.model import Deployment, Registry

PROGRAM, VERSION = "perdure.program", "perdure.program-version"
"""Metadata of their deployments. ``perdure.version`` would read as the release of perdure."""


def is_program(deployment: Deployment) -> bool:
    """Returns whether the processes of a deployment connect by themselves."""
    return PROGRAM in deployment.metadata


def host_of(deployment: Deployment) -> str:
    """Returns the host of a deployment's address, which a version of a program has for itself."""
    return urlsplit(deployment.uri).hostname or ""


class Presence:
    """The hosts whose processes are connected to this node, and those that were a moment ago.

    ``reserve``: only processes that belong to other nodes. They count if nothing else is connected.
    None of it is stored: a restart of handlers writes nothing.
    """

    def __init__(self) -> None:
        self.connected = set[str]()
        self.reserve = set[str]()
        self.returning = set[str]()


def find_version(registry: Registry, service: str, presence: Presence) -> str | None:
    """Returns the deployment that gets new calls of a service, or None if there is none.

    Of a program's versions that have a process, it is the one that was first seen last. So a
    replica with old code that starts again takes nothing back, and after a rollback the old version
    takes over by itself.
    """
    latest = registry.latest.get(service)
    if latest is None:
        return None
    deployment = registry.deployments[latest]
    if not is_program(deployment):
        return latest
    preferred = preferred_version(registry, service)
    return _newest(_versions(registry, service, deployment), preferred, presence) or latest


def preferred_version(registry: Registry, service: str) -> Deployment:
    """Returns the deployment of a service that was last registered, or chosen by an operator."""
    latest = registry.deployments[registry.latest[service]]
    preferred = registry.deployments.get(latest.services[service].stands_in_for)
    return preferred if preferred is not None and service in preferred.services else latest


def find_former(registry: Registry, service: str, presence: Presence) -> list[str]:
    """Returns the versions beside that of ``find_version`` that have a process, newest first."""
    newest = find_version(registry, service, presence)
    if newest is None or not is_program(registry.deployments[newest]):
        return []
    versions = _versions(registry, service, registry.deployments[newest])
    present = [
        each for each in versions if each.id != newest and host_of(each) in presence.connected
    ]
    return [each.id for each in sorted(present, key=lambda each: -each.created_at_ms)]


def count_workers(
    registry: Registry, presence: Presence, worker_counts: Mapping[str, int]
) -> dict[str, int]:
    """Returns how many processes get new calls of each service, if they connect by themselves.

    ``worker_counts``: their number by deployment.
    """
    counts = dict[str, int]()
    for service, latest in registry.latest.items():
        if is_program(registry.deployments[latest]):
            version = find_version(registry, service, presence)
            counts[service] = worker_counts.get(version or latest, 0)
    return counts


def find_successor(
    registry: Registry,
    deployment_id: str,
    service: str,
    handler: str,
    presence: Presence,
    incompatible: Container[str],
) -> str | None:
    """Returns the deployment that continues what a version of a program has begun, or None.

    What is in flight stays with its version while a process of it is connected, or may come back.
    ``incompatible``: deployments whose code doesn't fit.
    """
    deployment = registry.deployments.get(deployment_id)
    if deployment is None or not is_program(deployment):
        return None
    host = host_of(deployment)
    if any(host in each for each in (presence.connected, presence.reserve, presence.returning)):
        return None
    versions = _versions(registry, service, deployment)
    fitting = [e for e in versions if e.id not in incompatible and _serves(e, service, handler)]
    return _newest(fitting, deployment, presence)


def is_handler_missing(registry: Registry, service: str, handler: str, presence: Presence) -> bool:
    """Returns whether a service's program is connected, but only in versions without a handler.

    That happens after the handler or its service has been renamed or removed.
    """
    latest = registry.deployments.get(registry.latest.get(service, ""))
    if latest is None or not is_program(latest):
        return False
    program = latest.metadata[PROGRAM]
    versions = [e for e in registry.deployments.values() if e.metadata.get(PROGRAM) == program]
    hosts = presence.connected | presence.reserve
    present = [each for each in versions if host_of(each) in hosts]
    # Workers with `--only` have a version such as 1a2b+Gpu. Their code is all of 1a2b.
    whole = {each.metadata.get(VERSION, "").rpartition("+")[0] for each in present} - {""}
    hosts |= presence.returning
    return bool(present) and not any(
        _serves(version, service, handler)
        for version in versions
        if host_of(version) in hosts or version.metadata.get(VERSION) in whole
    )


def _serves(deployment: Deployment, service: str, handler: str) -> bool:
    return service in deployment.services and handler in deployment.services[service].handlers


def _newest(versions: list[Deployment], deployment: Deployment, presence: Presence) -> str | None:
    """Returns the deployment itself if it is connected, or the newest of the versions that is."""
    for hosts in (presence.connected, presence.reserve):
        if connected := [each for each in versions if host_of(each) in hosts]:
            return max(connected, key=lambda each: (each is deployment, each.created_at_ms)).id
    return None


def _versions(registry: Registry, service: str, deployment: Deployment) -> list[Deployment]:
    """Returns all versions of a deployment's program that have a service."""
    return [
        version
        for version in registry.deployments.values()
        if service in version.services
        and version.metadata.get(PROGRAM) == deployment.metadata[PROGRAM]
    ]
