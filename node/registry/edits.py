"""Registry edits: registering, updating and removing deployments, and overriding settings.

Each edit returns a new registry instead of mutating its argument, so it can be reapplied after a
compare-and-set conflict.
"""

import re
from collections.abc import Container
from enum import Enum
from urllib.parse import urlsplit, urlunsplit

import msgspec

from perdure.core.errors import (
    BadRequest,
    DeploymentNotFound,
    IncompatibleUpdate,
    ServiceNotFound,
    ServiceTypeChanged,
)
from perdure.core.http_urls import check_http_url
from perdure.core.secret import redact_refused
from perdure.node.registry.manifest import Discovered
from perdure.node.registry.model import (
    Deployment,
    Function,
    Registry,
    Service,
    ServiceType,
)
from perdure.node.registry.overrides import (
    find_overrides,
    inherit_overrides,
    recover_overrides,
    set_overrides,
)
from perdure.web.request_stream import CONNECTED_DOMAIN

_URI_LENGTH_MAX = 4096
_FUNCTION_ARN = re.compile(
    r"arn:aws[a-z-]{0,30}:lambda:[a-z0-9-]{1,40}:[0-9]{12}:function:[A-Za-z0-9_-]{1,64}"
    r":(\$LATEST(\.PUBLISHED)?|[A-Za-z0-9_-]{1,128})",
    re.ASCII,
)
_ROLE_ARN = re.compile(r"arn:aws[a-z-]{0,30}:iam::[0-9]{12}:role/[\w+=,.@/-]{1,576}", re.ASCII)


class Candidate(msgspec.Struct, frozen=True, kw_only=True):
    """A request to register an endpoint as a deployment, with the manifest fetched from it.

    For an AWS Lambda function, ``function`` is set, and ``uri`` and ``http_version`` are empty.
    """

    id: str
    uri: str
    http_version: str
    discovered: Discovered
    headers: dict[str, str]
    metadata: dict[str, str]
    created_at_ms: int
    allows_breaking: bool
    overwrites: bool
    function: Function | None = None

    @property
    def address(self) -> str:
        """The endpoint's URI, or its ARN if it is a Lambda function."""
        return self.uri if self.function is None else self.function.arn


class Change(Enum):
    """Whether a registration created a deployment, overwrote one, or changed nothing."""

    CREATED = "created"
    UNCHANGED = "unchanged"
    OVERWRITTEN = "overwritten"


class Registered(msgspec.Struct, frozen=True):
    """The result of a registration: the new registry and the affected deployment."""

    registry: Registry
    deployment: Deployment
    change: Change


class Update(msgspec.Struct, frozen=True, kw_only=True):
    """A request to change a deployment's address or headers.

    ``discovered`` holds the manifest that was fetched with the new settings.
    """

    uri: str
    http_version: str
    headers: dict[str, str]
    discovered: Discovered
    # Whether to replace the deployment's services with the discovered ones. Their revision numbers
    # are preserved.
    overwrites: bool
    function: Function | None = None

    @property
    def address(self) -> str:
        """The deployment's new URI, or its new ARN if it is a Lambda function."""
        return self.uri if self.function is None else self.function.arn


class SettingsPatch(msgspec.Struct, frozen=True, kw_only=True):
    """An operator's overrides of a service's settings. None leaves a setting unchanged."""

    public: bool | None = None
    idempotency_retention_ms: int | None = None
    workflow_completion_retention_ms: int | None = None
    journal_retention_ms: int | None = None
    inactivity_timeout_ms: int | None = None
    abort_timeout_ms: int | None = None


def normalize_uri(uri: str) -> str:
    """Returns the canonical form of a deployment URI: absolute, HTTP or HTTPS, and with a path.

    Raises:
        BadRequest: The URI is not a valid deployment address.
    """
    if len(uri) > _URI_LENGTH_MAX or not uri.isascii() or any(c <= " " for c in uri):
        raise BadRequest(
            f"uri: use at most {_URI_LENGTH_MAX} printable ASCII characters, percent-encoded"
        )
    try:
        parts = urlsplit(check_http_url(uri))
    except ValueError as error:
        raise BadRequest(f"uri {redact_refused(uri)!r}: {error}") from error
    if (parts.hostname or "").endswith(CONNECTED_DOMAIN):
        raise BadRequest(
            "uri: this type of address is reserved for programs, which register automatically "
            "when they connect"
        )
    if parts.username is not None:
        raise BadRequest("uri: put credentials in additional_headers (authorization)")
    return urlunsplit((parts.scheme, parts.netloc, parts.path or "/", parts.query, ""))


def check_arn(arn: str) -> str:
    """Validates and returns the ARN of a Lambda function version or alias.

    Raises:
        BadRequest: The ARN is invalid.
    """
    if not _FUNCTION_ARN.fullmatch(arn):
        raise BadRequest(
            f"arn {arn!r}: use arn:aws:lambda:REGION:ACCOUNT:function:NAME:VERSION, where VERSION "
            "may be an alias, $LATEST, or $LATEST.PUBLISHED (in a shell, quote the $)"
        )
    return arn


def check_role_arn(arn: str) -> str:
    """Validates and returns the ARN of an IAM role.

    Raises:
        BadRequest: The ARN is invalid.
    """
    if not _ROLE_ARN.fullmatch(arn):
        raise BadRequest(f"assume_role_arn {arn!r}: use arn:aws:iam::ACCOUNT:role/NAME")
    return arn


def find_by_address(registry: Registry, address: str) -> Deployment | None:
    """Returns the deployment registered at ``address``, or None.

    ARNs must match exactly. URIs are compared by authority and path, ignoring the scheme.
    """
    authority, path = _address(address)
    for deployment in registry.deployments.values():
        known = deployment.address
        # Check substrings first: parsing a thousand addresses would dominate registration time.
        might_match = path in known and authority in known.lower()
        if might_match and _address(known) == (authority, path):
            return deployment
    return None


def register(registry: Registry, candidate: Candidate) -> Registered:
    """Adds a deployment, which then receives new calls to its services.

    If the address is already registered, nothing changes by default. With ``candidate.overwrites``,
    the candidate replaces the existing deployment under the same ID.

    Raises:
        ServiceTypeChanged: A service's type would change without ``candidate.allows_breaking``.
    """
    known = find_by_address(registry, candidate.address)
    if known is not None and not candidate.overwrites:
        return Registered(registry, known, Change.UNCHANGED)
    services: dict[str, Service] = {}
    for service in candidate.discovered.services:
        if not candidate.allows_breaking:
            _check_type(registry.service(service.name), service)
        revision = _next_revision(registry, service.name)
        services[service.name] = msgspec.structs.replace(service, revision=revision)
    deployment = Deployment(
        id=known.id if known is not None else candidate.id,
        uri=candidate.uri,
        http_version=candidate.http_version,
        is_bidirectional=candidate.discovered.is_bidirectional,
        protocol_version_min=candidate.discovered.protocol_version_min,
        protocol_version_max=candidate.discovered.protocol_version_max,
        created_at_ms=candidate.created_at_ms,
        services=services,
        sdk_version=candidate.discovered.sdk_version,
        headers=candidate.headers,
        metadata=candidate.metadata,
        function=_with_compression(candidate.function, candidate.discovered),
    )
    change = Change.CREATED if known is None else Change.OVERWRITTEN
    moved_services = dict.fromkeys(services, deployment.id)
    registry = _install(registry, deployment, moved_services)
    return Registered(registry, registry.deployments[deployment.id], change)


def update_deployment(
    registry: Registry, deployment_id: str, update: Update
) -> tuple[Registry, Deployment]:
    """Updates a deployment's address or headers, preserving its ID, creation time and metadata.

    If ``update.overwrites`` is set, its services are also replaced with the discovered ones.

    Raises:
        DeploymentNotFound: There is no deployment with this ID.
        IncompatibleUpdate: The endpoint supports a different range of protocol versions.
        ServiceTypeChanged: Overwriting would change a service's type.
        BadRequest: Another deployment is registered at the new address.
    """
    known = registry.deployments.get(deployment_id)
    if known is None:
        raise DeploymentNotFound(f"there is no deployment {deployment_id}")
    other = find_by_address(registry, update.address)
    if other is not None and other.id != deployment_id:
        raise BadRequest(f"deployment {other.id} is already registered at {update.address}")
    discovered = update.discovered
    offered = (discovered.protocol_version_min, discovered.protocol_version_max)
    expected = (known.protocol_version_min, known.protocol_version_max)
    if offered != expected:
        raise IncompatibleUpdate(
            f"{update.address} speaks protocol versions {offered[0]} to {offered[1]}, but "
            f"deployment {deployment_id} speaks {expected[0]} to {expected[1]}: register a new "
            "deployment instead"
        )
    services, moved_services = known.services, dict[str, str]()
    if update.overwrites:
        services, moved_services = _overwrite_services(registry, known, discovered)
    deployment = msgspec.structs.replace(
        known,
        uri=update.uri,
        http_version=update.http_version,
        is_bidirectional=discovered.is_bidirectional,
        headers=update.headers,
        sdk_version=discovered.sdk_version,
        services=services,
        function=_with_compression(update.function, discovered),
    )
    return _install(registry, deployment, moved_services), deployment


def remove_deployment(registry: Registry, deployment_id: str) -> Registry:
    """Returns a copy of the registry without the given deployment.

    Its services fall back to their newest revisions in other deployments. A service that has no
    other revision is removed.

    Raises:
        DeploymentNotFound: There is no deployment with this ID.
    """
    if deployment_id not in registry.deployments:
        raise DeploymentNotFound(f"there is no deployment {deployment_id}")
    deployments = {k: d for k, d in registry.deployments.items() if k != deployment_id}
    return _with_fallback(deployments, registry.latest)


def patch_service(registry: Registry, name: str, patch: SettingsPatch) -> tuple[Registry, Service]:
    """Overrides a service's settings, without creating a new revision.

    Raises:
        ServiceNotFound: There is no such service.
        BadRequest: The patch sets a workflow retention period, but the service isn't a workflow.
    """
    service = registry.service(name)
    if service is None:
        raise ServiceNotFound(f"there is no service {name!r}")
    retention = patch.workflow_completion_retention_ms
    if retention is not None and service.type is not ServiceType.WORKFLOW:
        raise BadRequest(f"{name!r} is not a workflow: workflow_completion_retention doesn't apply")
    registry = recover_overrides(registry, name)
    changes = {k: v for k, v in msgspec.structs.asdict(patch).items() if v is not None}
    registry = set_overrides(registry, name, find_overrides(registry, name) | changes)
    return registry, registry.deployments[registry.latest[name]].services[name]


def reset_service(registry: Registry, name: str, settings: Container[str]) -> Registry:
    """Removes any overrides of ``settings``, so that the service's code determines them again.

    Raises:
        ServiceNotFound: There is no such service.
    """
    if name not in registry.latest:
        raise ServiceNotFound(f"there is no service {name!r}")
    registry = recover_overrides(registry, name)
    kept = {k: v for k, v in find_overrides(registry, name).items() if k not in settings}
    return set_overrides(registry, name, kept)


def make_latest(
    registry: Registry,
    name: str,
    deployment_id: str,
    *,
    stands_in_for: str = "",
    allows_breaking: bool = False,
) -> Registry:
    """Makes a deployment receive new calls to the service ``name``.

    The switch can be temporary, to cover for a deployment that has lost its workers. In that case,
    pass the unavailable deployment's ID as ``stands_in_for``. Calls switch back when the workers
    return.

    Raises:
        ServiceNotFound: There is no such service.
        DeploymentNotFound: The deployment doesn't exist, or doesn't contain the service.
        ServiceTypeChanged: The service has a different type there, without ``allows_breaking``.
    """
    latest, deployment = registry.service(name), registry.deployments.get(deployment_id)
    if latest is None:
        raise ServiceNotFound(f"there is no service {name!r}")
    if deployment is None or name not in deployment.services:
        raise DeploymentNotFound(f"there is no deployment {deployment_id} with service {name!r}")
    if not allows_breaking:
        _check_type(latest, deployment.services[name])
    service = msgspec.structs.replace(deployment.services[name], stands_in_for=stands_in_for)
    services = {**deployment.services, name: service}
    return _install(
        registry, msgspec.structs.replace(deployment, services=services), {name: deployment_id}
    )


def _next_revision(registry: Registry, name: str) -> int:
    """Returns a revision number that is higher than any of the service's existing ones.

    All deployments are searched, because after a rollback the active revision isn't the highest.
    """
    known = (each.services.get(name) for each in registry.deployments.values())
    return 1 + max((service.revision for service in known if service is not None), default=0)


def _check_type(latest: Service | None, service: Service) -> None:
    if latest is not None and latest.type is not service.type:
        raise ServiceTypeChanged(
            f"service {service.name!r} is a {latest.type.value} and would become a "
            f"{service.type.value}: choose another name, or register with breaking=true"
        )


def _install(
    registry: Registry, deployment: Deployment, moved_services: dict[str, str]
) -> Registry:
    """Returns a copy of the registry with ``deployment`` added or replaced.

    ``moved_services`` maps service names to the IDs of their new latest deployments. If the
    replacement drops a service, calls fall back to the newest revision in another deployment.
    """
    deployments = {**registry.deployments, deployment.id: deployment}
    latest = {**registry.latest, **moved_services}
    return inherit_overrides(registry, _with_fallback(deployments, latest))


def _overwrite_services(
    registry: Registry, known: Deployment, discovered: Discovered
) -> tuple[dict[str, Service], dict[str, str]]:
    services: dict[str, Service] = {}
    moved_services: dict[str, str] = {}
    for service in discovered.services:
        latest = registry.service(service.name)
        own = known.services.get(service.name)
        # A pinned older revision keeps its own type, even if the latest one differs.
        _check_type(own or latest, service)
        if own is not None:
            revision = own.revision
        else:
            revision = _next_revision(registry, service.name)
            moved_services[service.name] = known.id
        services[service.name] = msgspec.structs.replace(service, revision=revision)
    return services, moved_services


def _with_fallback(deployments: dict[str, Deployment], latest: dict[str, str]) -> Registry:
    """Builds a registry in which a service that has lost its latest revision uses its newest."""
    deployments, latest_after = dict(deployments), dict[str, str]()
    for name, at in latest.items():
        if at in deployments and name in deployments[at].services:
            latest_after[name] = at
        elif carriers := [each for each in deployments.values() if name in each.services]:
            newest = max(carriers, key=lambda each: each.services[name].revision)
            service = msgspec.structs.replace(newest.services[name], stands_in_for="")
            services = {**newest.services, name: service}
            deployments[newest.id] = msgspec.structs.replace(newest, services=services)
            latest_after[name] = newest.id
    return Registry(deployments, latest_after)


def _with_compression(function: Function | None, discovered: Discovered) -> Function | None:
    if function is None:
        return None
    return msgspec.structs.replace(function, compression=discovered.lambda_compression)


def _address(uri: str) -> tuple[str, str]:
    if uri.startswith("arn:"):
        return "", uri
    parts = urlsplit(uri)
    return parts.netloc.lower(), parts.path.rstrip("/")
