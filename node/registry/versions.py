"""Chooses which version of a program receives calls.

A *program* is an application whose workers connect to the server, and each version of its code is a
deployment. Routing depends on which versions currently have workers, so a rollout or rollback needs
no action from an operator.
"""

from collections.abc import Container, Mapping
from urllib.parse import urlsplit

from perdure.node.registry.model import Deployment, Registry

PROGRAM, VERSION = "perdure.program", "perdure.program-version"
"""The deployment metadata keys that hold a program's name and version.

The latter isn't called ``perdure.version``, which could be mistaken for perdure's own version.
"""


def is_program(deployment: Deployment) -> bool:
    """Returns whether a deployment is a program version, served by connected workers."""
    return PROGRAM in deployment.metadata


def host_of(deployment: Deployment) -> str:
    """Returns the host name in a deployment's URI, which is unique to each program version."""
    return urlsplit(deployment.uri).hostname or ""


class Presence:
    """Tracks which program versions have workers, identifying each version by ``host_of``.

    This state is held only in memory, so restarting workers causes no writes.
    """

    def __init__(self) -> None:
        # Versions with workers connected to this node.
        self.connected = set[str]()
        # Versions whose only workers belong to other nodes. These are used as a last resort.
        self.reserve = set[str]()
        # Versions whose workers disconnected recently and may reconnect.
        self.returning = set[str]()


def find_version(registry: Registry, service: str, presence: Presence) -> str | None:
    """Returns the ID of the deployment that receives a service's new calls, if any.

    For a program, this is the preferred version if it has workers, or else the most recently
    created version that does. Restarting a worker with old code therefore doesn't divert calls,
    while a rollback takes effect automatically.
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
    """Returns the deployment that should receive a service's calls whenever it has workers.

    This is the most recently registered deployment, unless an operator has chosen another.
    """
    latest = registry.deployments[registry.latest[service]]
    preferred = registry.deployments.get(latest.services[service].stands_in_for)
    return preferred if preferred is not None and service in preferred.services else latest


def find_former(registry: Registry, service: str, presence: Presence) -> list[str]:
    """Returns the deployment IDs of a service's fallback versions, newest first.

    These are the versions with workers connected to this node, except the one that receives new
    calls.
    """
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
    """Maps each worker-hosted service to the number of workers that receive its new calls.

    ``worker_counts`` maps deployment IDs to worker counts.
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
    """Returns the deployment that takes over a program version's in-flight invocations, if any.

    Invocations stay on their version as long as one of its workers is connected or may reconnect.
    Deployments in ``incompatible`` are skipped, because their code doesn't match the journal.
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
    """Returns whether the service's program has workers, but none runs code with this handler.

    This happens after the handler or its service has been renamed or removed.
    """
    latest = registry.deployments.get(registry.latest.get(service, ""))
    if latest is None or not is_program(latest):
        return False
    program = latest.metadata[PROGRAM]
    versions = [e for e in registry.deployments.values() if e.metadata.get(PROGRAM) == program]
    hosts = presence.connected | presence.reserve
    present = [each for each in versions if host_of(each) in hosts]
    # A worker started with `--only` has a version such as 1a2b+Gpu, but its code includes every
    # handler of version 1a2b.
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
    """Picks a version that has workers and returns its ID, or None if there is no such version.

    Prefers versions with workers on this node, then ``deployment`` itself, and then the newest.
    """
    for hosts in (presence.connected, presence.reserve):
        if connected := [each for each in versions if host_of(each) in hosts]:
            return max(connected, key=lambda each: (each is deployment, each.created_at_ms)).id
    return None


def _versions(registry: Registry, service: str, deployment: Deployment) -> list[Deployment]:
    """Returns the versions of a deployment's program that contain the service."""
    return [
        version
        for version in registry.deployments.values()
        if service in version.services
        and version.metadata.get(PROGRAM) == deployment.metadata[PROGRAM]
    ]
