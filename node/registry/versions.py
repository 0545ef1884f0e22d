"""Chooses which version of a program receives calls.

A *program* is an application whose workers connect to the server, and each version of its code is a
deployment. Routing depends on which versions currently have workers, so a rollout or rollback needs
no action from an operator. Invocations follow their service if another program takes it over. A
*withdrawn* version serves only as a last resort (see ``node/workers/withdrawal.py``).
"""

import re
from collections.abc import Container, Mapping
from enum import Enum
from urllib.parse import urlsplit

from perdure.node.registry.model import Deployment, Registry

PROGRAM, VERSION = "perdure.program", "perdure.program-version"
"""The deployment metadata keys that hold a program's name and version.

The latter isn't called ``perdure.version``, which could be mistaken for perdure's own version.
"""
SOURCE = "perdure.program-source"
"""The deployment metadata key for the file or module that `perdure debug` should load."""
# A worker shortens its version like this if it selects many services with ``--only``.
_TRUNCATED = re.compile(r".{115}~[0-9a-f]{12}")


class Succession(Enum):
    """Where an unfinished invocation continues after a deploy."""

    FOLLOWS = "follows"  # on whichever program serves its service
    STAYS = "stays"  # at the address where it started
    REMOVED = "removed"  # nowhere, until an operator resumes it on another deployment


def is_program(deployment: Deployment) -> bool:
    """Returns whether a deployment is a program version, served by connected workers."""
    return PROGRAM in deployment.metadata


def is_selection(deployment: Deployment) -> bool:
    """Returns whether a version comes from ``--only``, like ``1a2b+Gpu`` but not ``1.2+build7``."""
    version = deployment.metadata.get(VERSION, "")
    selected = set(version.rpartition("+")[2].split(","))
    return deployment.services.keys() <= selected or _TRUNCATED.fullmatch(version) is not None


def code_version(deployment: Deployment) -> str:
    """Returns a deployment's version without the services that ``--only`` has selected."""
    version = deployment.metadata.get(VERSION, "")
    return version.rsplit("+", 1)[0] if is_selection(deployment) else version


def program_of(registry: Registry, service: str) -> str | None:
    """Returns the name of the program that serves a service, or None if no program does."""
    latest = registry.latest.get(service)
    return registry.deployments[latest].metadata.get(PROGRAM) if latest is not None else None


def succession_of(
    registry: Registry, deployment_id: str | None, service: str, handler: str
) -> Succession:
    """Predicts where an invocation will continue. ``deployment_id`` is None if it isn't pinned."""
    if deployment_id is None:
        return Succession.FOLLOWS
    deployment = registry.deployments.get(deployment_id)
    if deployment is None or not _serves(deployment, service, handler):
        return Succession.REMOVED
    return Succession.FOLLOWS if is_program(deployment) else Succession.STAYS


def host_of(deployment: Deployment) -> str:
    """Returns the host name in a deployment's URI, or an empty string if there is none.

    Each version of a program has its own host name.
    """
    return urlsplit(deployment.uri).hostname or ""


class Presence:
    """Tracks which program versions have workers.

    Versions are identified by host name (see ``host_of``). This state is held only in memory, so a
    worker's restart causes no writes.
    """

    def __init__(self) -> None:
        # Versions with workers connected to this node.
        self.connected = set[str]()
        # Versions whose only workers belong to other nodes. These are used as a last resort.
        self.reserve = set[str]()
        # Versions whose workers disconnected recently and may reconnect.
        self.returning = set[str]()

    def has_workers(self, version: Deployment) -> bool:
        """Returns whether this node can send calls to a version now."""
        host = host_of(version)
        return host in self.connected or host in self.reserve


def find_version(registry: Registry, service: str, presence: Presence) -> str | None:
    """Returns the ID of the deployment that receives a service's new calls.

    Returns None if the service isn't registered.

    A program's preferred version receives the calls as long as it has workers. Restarting a worker
    with old code therefore doesn't divert any calls. Otherwise, the calls go to the newest version
    with workers, so a rollback takes effect automatically. If no version has workers, the service's
    latest deployment is returned.
    """
    latest = registry.latest.get(service)
    if latest is None:
        return None
    deployment = registry.deployments[latest]
    if not is_program(deployment):
        return latest
    preferred = preferred_version(registry, service)
    return _newest(_versions(registry, service, deployment), preferred, presence) or latest


def find_serving(registry: Registry, presence: Presence) -> dict[str, str]:
    """Maps each service that has a worker to the ID of the version that receives its new calls."""
    chosen = {name: find_version(registry, name, presence) for name in registry.latest}
    return {
        name: id
        for name, id in chosen.items()
        if id and presence.has_workers(registry.deployments[id])
    }


def find_reserve(registry: Registry, service: str, handler: str, presence: Presence) -> str | None:
    """Returns the ID of the best version with a handler, among those that only other nodes run.

    Nodes run different versions during a rolling update, and a call that one of them accepts may
    belong to any other's partition. Returns None if no such version has the handler.
    """
    latest = registry.deployments.get(registry.latest.get(service, ""))
    if latest is None or not is_program(latest):
        return None
    versions = [
        each
        for each in _versions(registry, service, latest)
        if host_of(each) in presence.reserve and _serves(each, service, handler)
    ]
    return _newest(versions, preferred_version(registry, service), presence)


def preferred_version(registry: Registry, service: str) -> Deployment:
    """Returns the deployment that is the first choice for a service's calls.

    This is the most recently registered deployment, unless an operator has chosen another. The
    result doesn't depend on which deployments currently have workers.
    """
    latest = registry.deployments[registry.latest[service]]
    preferred = registry.deployments.get(latest.services[service].stands_in_for)
    return preferred if preferred is not None and service in preferred.services else latest


def find_former(registry: Registry, service: str, presence: Presence) -> list[str]:
    """Returns the deployment IDs of a service's fallback versions, newest first.

    A fallback version has workers connected to this node, but isn't the one chosen for new calls.
    """
    newest = find_version(registry, service, presence)
    if newest is None or not is_program(registry.deployments[newest]):
        return []
    versions = _versions(registry, service, registry.deployments[newest])
    present = [
        each
        for each in versions
        if each.id != newest and host_of(each) in presence.connected and not each.is_withdrawn
    ]
    return [each.id for each in sorted(present, key=lambda each: -each.created_at_ms)]


def count_workers(
    registry: Registry, presence: Presence, worker_counts: Mapping[str, int]
) -> dict[str, int]:
    """Counts the workers that can receive each service's new calls.

    Only services that run on connected workers are included. ``worker_counts`` maps deployment IDs
    to worker counts.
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
    """Returns the ID of the deployment that should take over a version's in-flight invocations.

    The program that now serves the service is preferred over the version's own program.

    Returns None if there is no suitable successor, or while a worker of the original version is
    connected or may reconnect, unless that version is withdrawn. Deployments in ``incompatible``
    are skipped, because their code doesn't match the journal.
    """
    deployment = registry.deployments.get(deployment_id)
    if deployment is None or not is_program(deployment):
        return None
    host = host_of(deployment)
    is_present = (
        host in presence.connected or host in presence.reserve or host in presence.returning
    )
    if is_present and not deployment.is_withdrawn:
        return None
    latest = registry.deployments[registry.latest.get(service, deployment_id)]
    for program in filter(is_program, (latest, deployment)):
        versions = _versions(registry, service, program)
        fitting = [e for e in versions if e.id not in incompatible and _serves(e, service, handler)]
        if is_present:
            fitting = [each for each in fitting if not each.is_withdrawn]
        if (successor := _newest(fitting, deployment, presence)) is not None:
            return successor
    return None


def is_handler_missing(registry: Registry, service: str, handler: str, presence: Presence) -> bool:
    """Returns whether a handler is missing from every running version of its program.

    This happens after the handler or its service has been renamed or removed. Returns False if the
    program has no workers.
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
    """Returns the ID of the best version that has workers, or None if none has any.

    Withdrawn versions rank lowest. After that, versions with workers on this node rank highest.
    Ties go to ``deployment``, or else to the newest version.
    """

    def rank(version: Deployment) -> tuple[bool, bool, bool, int]:
        is_here = host_of(version) in presence.connected
        return not version.is_withdrawn, is_here, version is deployment, version.created_at_ms

    present = [each for each in versions if presence.has_workers(each)]
    return max(present, key=rank).id if present else None


def _versions(registry: Registry, service: str, deployment: Deployment) -> list[Deployment]:
    """Returns the deployments that contain ``service``, from the same program as ``deployment``."""
    return [
        version
        for version in registry.deployments.values()
        if service in version.services
        and version.metadata.get(PROGRAM) == deployment.metadata[PROGRAM]
    ]
