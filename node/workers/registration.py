"""Programs that connect by themselves: their addresses, and the services that belong to them. Pure.

A version of a program is a deployment. Its address names no place, but leads to the processes that
are connected. A service belongs to the program that was first with it: another one may only import
its handlers, to call them.
"""

import re
from hashlib import sha256
from typing import Annotated

import msgspec
from msgspec.structs import replace

from perdure.core.errors import BadRequest, Conflict
from perdure.core.ids import format_deployment_id
from perdure.node.registry.digests import is_same_declaration, with_digest
from perdure.node.registry.edits import Candidate, Change, Registered, find_by_address, register
from perdure.node.registry.model import Deployment, Registry, Service
from perdure.node.registry.versions import PROGRAM
from perdure.node.workers.ownership import (
    OWNER,
    PROJECT,
    Claimant,
    describe_owner,
    is_other_project,
)
from perdure.web.request_stream import CONNECTED_DOMAIN

_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_VERSION_MAX = 128
_DIGITS = 12
_ID_BYTES = 16


class Announcement(msgspec.Struct, frozen=True, kw_only=True):
    """A program with its manifest.

    ``replaces``: it takes over services of other deployments. ``project`` tells apart programs that
    always have the same name, as Django's do. ``is_beside``: a node has started the worker, so the
    operator has chosen this project, even if it had another name before.
    """

    name: str
    version: str
    sdk: str = ""
    replaces: bool = False
    project: Annotated[str, msgspec.Meta(max_length=255)] = ""
    is_beside: bool = False
    manifest: msgspec.Raw


class Announced(msgspec.Struct, frozen=True):
    """The deployment of a program's version, and what it may serve.

    ``elsewhere``: services that stay with other deployments, and the addresses of these.
    ``supports_sticky`` tells this release from 0.5.0, which would ignore that option.
    """

    deployment: str
    services: tuple[str, ...]
    elsewhere: dict[str, str]
    supports_sticky: bool = True


def uri_of(announcement: Announcement, *variant: str) -> str:
    """Returns the address of a version: a host of its own, as connections are kept by host.

    ``variant`` distinguishes deployments with the same name and version.

    Raises:
        BadRequest: the name or the version can't be used.
    """
    name, version = announcement.name, announcement.version
    if not _NAME.fullmatch(name):
        raise BadRequest(f"name {name!r}: use up to 63 characters from a-z, 0-9 and -")
    if not version or len(version) > _VERSION_MAX or not version.isprintable():
        raise BadRequest(f"version {version!r}: use 1 to {_VERSION_MAX} printable characters")
    digest = sha256("\0".join([version, *variant]).encode()).hexdigest()[:_DIGITS]
    return f"http://{digest}.{name}{CONNECTED_DOMAIN}/"


def id_of(uri: str) -> str:
    """Returns the id of a version. It follows from the address.

    So what is in flight finds a version that was removed and comes back.
    """
    return format_deployment_id(int.from_bytes(sha256(uri.encode()).digest()[:_ID_BYTES]))


def find_owners(
    registry: Registry, announcement: Announcement, claimant: Claimant, names: set[str]
) -> dict[str, str]:
    """Returns the services that belong to others, with the ids of their deployments."""
    if announcement.replaces:
        return {}
    project = "" if announcement.is_beside else announcement.project
    return {
        name: deployment.id
        for name, deployment in _latest(registry, names).items()
        if deployment.metadata.get(PROGRAM) != announcement.name
        or is_other_project(deployment, project)
        or not claimant.may_serve(deployment, [name])
    }


def announce(
    registry: Registry, announcement: Announcement, claimant: Claimant, candidate: Candidate
) -> Registered:
    """Registers a version of a program, with those services that are its own.

    The services of a deployment never change, because any of its workers may receive any of its
    calls. A known name and version with other services, or with other options for them, becomes a
    separate deployment.

    Raises:
        BadRequest: it has no services.
        Conflict: all its services belong to others.
        ServiceTypeChanged: a service would change its type.
    """
    declared = {each.name: with_digest(each) for each in candidate.discovered.services}
    if not declared:
        raise BadRequest(f"the program {announcement.name} declares no services")
    owners = find_owners(registry, announcement, claimant, set(declared))
    own = declared.keys() - owners.keys()
    registry = claimant.claim(registry, announcement.name, own)
    variant = announcement.project, *sorted(own)
    digests = [declared[name].digest for name in sorted(declared)]
    uris = candidate.uri, uri_of(announcement, *variant), uri_of(announcement, *variant, *digests)
    deployments = {uri: find_by_address(registry, uri) for uri in uris}
    for uri, known in deployments.items():
        if known is None or not _has_declarations(known, own, declared):
            continue
        if uri == candidate.uri and (
            is_other_project(known, announcement.project)
            or not claimant.may_serve(known, known.services)
        ):
            continue
        claimant.check(known)
        return _rejoin(registry, known, announcement.project, declared)
    if not own:
        first, owner = min(owners.items())
        raise Conflict(_describe_conflict(announcement, first, registry.deployments[owner]))
    uri = next((uri for uri, known in deployments.items() if known is None), uris[-1])
    services = tuple(service for name, service in declared.items() if name in own)
    candidate = replace(
        candidate,
        id=id_of(uri),
        uri=uri,
        discovered=replace(candidate.discovered, services=services),
        metadata={**candidate.metadata, **_identity(registry, announcement, claimant, own)},
    )
    return register(registry, candidate)


def _has_declarations(known: Deployment, own: set[str], declared: dict[str, Service]) -> bool:
    return own <= known.services.keys() <= declared.keys() and all(
        is_same_declaration(service, declared[name]) for name, service in known.services.items()
    )


def _rejoin(
    registry: Registry, known: Deployment, project: str, declared: dict[str, Service]
) -> Registered:
    """Returns a known deployment, with the project and digests that older releases didn't store."""
    metadata = {PROJECT: project, **known.metadata} if project else known.metadata
    services = {
        name: replace(service, digest=declared[name].digest)
        for name, service in known.services.items()
    }
    updated = replace(known, metadata=metadata, services=services)
    if updated != known:
        registry = replace(registry, deployments={**registry.deployments, known.id: updated})
    return Registered(registry, updated, Change.UNCHANGED)


def _latest(registry: Registry, names: set[str]) -> dict[str, Deployment]:
    known = sorted(names & registry.latest.keys())
    return {name: registry.deployments[registry.latest[name]] for name in known}


def _identity(
    registry: Registry, announcement: Announcement, claimant: Claimant, own: set[str]
) -> dict[str, str]:
    """Returns the owner and project of a new version, which it inherits from the previous one."""
    identity = {OWNER: claimant.name}
    previous = next(iter(_latest(registry, own).values()), None)
    if previous is not None and not announcement.replaces:
        identity = {
            key: value for key, value in previous.metadata.items() if key in (OWNER, PROJECT)
        }
    return {**identity, PROJECT: announcement.project} if announcement.project else identity


def _describe_conflict(announcement: Announcement, service: str, owner: Deployment) -> str:
    if owner.metadata.get(PROGRAM) != announcement.name:
        holder = owner.address
    elif is_other_project(owner, announcement.project):
        holder = f"the project {owner.metadata[PROJECT]}"
    else:
        return describe_owner(service, owner)
    return (
        f"{service} belongs to {holder} ({owner.id}): take it over with --replace, or remove that "
        "deployment"
    )
