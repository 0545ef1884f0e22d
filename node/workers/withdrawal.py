"""Rolls a program back to one of its versions, and undoes a rollback.

A rollback *withdraws* the versions that it leaves. The flag is stored rather than derived from the
preferred version, because a withdrawn version would otherwise return while the next one rolls out.
``registry/versions.py`` decides what the flag means for calls.
"""

from collections.abc import Container, Iterable

from msgspec.structs import replace

from perdure.core.errors import DeploymentNotFound
from perdure.node.registry.edits import make_latest
from perdure.node.registry.model import Deployment, Registry
from perdure.node.registry.versions import (
    PROGRAM,
    code_version,
    host_of,
    is_program,
    is_selection,
    preferred_version,
)
from perdure.node.workers.ownership import PROJECT, is_other_project


def versions_beside(registry: Registry, version: Deployment) -> list[Deployment]:
    """Returns all versions of a deployment's program, oldest first.

    A deployment at an address belongs to no program, so it is its own only version.
    """
    if not is_program(version):
        return [version]
    program, project = version.metadata[PROGRAM], version.metadata.get(PROJECT, "")
    versions = (
        each
        for each in registry.deployments.values()
        if each.metadata.get(PROGRAM) == program and not is_other_project(each, project)
    )
    return sorted(versions, key=lambda each: each.created_at_ms)


def with_siblings(registry: Registry, version: Deployment) -> list[Deployment]:
    """Returns a version along with those that differ from it only by ``--only``, oldest first."""
    return [
        each
        for each in versions_beside(registry, version)
        if each.id == version.id
        or (
            code_version(each) == code_version(version)
            and (is_selection(each) or is_selection(version))
        )
    ]


def find_services(registry: Registry, version: Deployment) -> dict[str, str]:
    """Maps each service that a rollback to ``version`` moves to the ID of its new deployment.

    A service that another program has taken over stays there, unless all of them have moved.
    """
    chosen = {name: each.id for each in with_siblings(registry, version) for name in each.services}
    program = {each.id for each in versions_beside(registry, version)}
    known = {name: id for name, id in chosen.items() if name in registry.latest}
    if not is_program(version):
        return known  # Its successor may have replaced only some of its services.
    return {name: id for name, id in known.items() if registry.latest[name] in program} or known


def roll_back(registry: Registry, deployment_id: str, serving: Container[str] = ()) -> Registry:
    """Sends all of a program's calls to one version, and withdraws the newer ones.

    The versions in ``serving`` are withdrawn too. One of them may be older, if a deploy has
    reverted the code, or hasn't reached every node.

    Raises:
        DeploymentNotFound: There is no such deployment.
        ServiceTypeChanged: One of the services had another type in that version.
    """
    if deployment_id not in registry.deployments:
        raise DeploymentNotFound(f"there is no deployment {deployment_id}")
    registry = reinstate(registry, deployment_id)
    chosen = registry.deployments[deployment_id]
    kept = with_siblings(registry, chosen)
    kept_ids = {each.id for each in kept}
    left = [
        sibling
        for each in versions_beside(registry, chosen)
        if each.id not in kept_ids
        and (each.created_at_ms > kept[0].created_at_ms or each.id in serving)
        for sibling in with_siblings(registry, each)
        if sibling.id not in kept_ids
    ]
    return _mark(registry, left, is_withdrawn=True)


def reinstate(registry: Registry, deployment_id: str) -> Registry:
    """Makes a version the first choice for its services' calls, even if it has been withdrawn."""
    version = registry.deployments[deployment_id]
    registry = _mark(registry, with_siblings(registry, version), is_withdrawn=False)
    for name, id in find_services(registry, version).items():
        registry = make_latest(registry, name, id)
    return registry


def inherit_withdrawal(before: Registry, after: Registry, deployment_id: str) -> Registry:
    """Withdraws a new deployment if its code is, because its ``--only`` worker has started late."""
    version = after.deployments[deployment_id]
    if not any(each.is_withdrawn for each in with_siblings(after, version)):
        return after
    after = _mark(after, [version], is_withdrawn=True)
    return replace(after, latest=after.latest | before.latest)


def reinstate_redeployed(
    registry: Registry, redeployed: Iterable[str], hosts: Container[str]
) -> Registry:
    """Reinstates each withdrawn version that has been started again, once it has replaced the rest.

    A start proves less than a reload: a machine with the bad code may merely have rebooted. Returns
    the same object if nothing changed.

    Args:
        registry: The current registry.
        redeployed: The IDs of the versions that were started while they were withdrawn.
        hosts: Identifies the deployments that have workers (see ``host_of``).
    """
    for id in redeployed:
        if (version := registry.deployments.get(id)) is None or not version.is_withdrawn:
            continue
        running = [each for each in versions_beside(registry, version) if host_of(each) in hosts]
        if host_of(version) in hosts and all(each.is_withdrawn for each in running):
            registry = reinstate(registry, id)
    return registry


def choose_replacement(registry: Registry, running: Iterable[str], kept: Iterable[str]) -> str:
    """Returns which of the ``kept`` versions a supervisor should restore, or "" if none.

    Only a rollback's target qualifies, because a node prefers its own workers to any others.
    """
    known = registry.deployments
    if not any(id in known and known[id].is_withdrawn for id in running):
        return ""
    for version in (known[id] for id in kept if id in known and not known[id].is_withdrawn):
        siblings = {each.id for each in with_siblings(registry, version)}
        services = version.services.keys() & registry.latest.keys()
        if any(preferred_version(registry, name).id in siblings for name in services):
            return version.id
    return ""


def _mark(registry: Registry, versions: Iterable[Deployment], *, is_withdrawn: bool) -> Registry:
    changed = {each.id: replace(each, is_withdrawn=is_withdrawn) for each in versions}
    return replace(registry, deployments=registry.deployments | changed)
