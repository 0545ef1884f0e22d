"""Operators' overrides of a service's settings, and how they survive deploys.

An override is written into the revision's own settings, where nodes of any release find it, and
``Service.declared`` retains the value that it replaced. All revisions that run on workers share the
same overrides, because any of them may receive calls during a rollout or rollback.
"""

from collections.abc import Mapping
from itertools import product

from msgspec.structs import replace

from perdure.engine.tables.invocations import HandlerKind
from perdure.node.registry.catalogue import EMBEDDED_HOST
from perdure.node.registry.digests import with_digest
from perdure.node.registry.model import Deployment, Registry, Service, ServiceType, SettingValue
from perdure.node.registry.versions import host_of, is_program

_PUBLIC, _WORKFLOW_RETENTION = "public", "workflow_completion_retention_ms"
SETTINGS = (
    _PUBLIC,
    "idempotency_retention_ms",
    _WORKFLOW_RETENTION,
    "journal_retention_ms",
    "inactivity_timeout_ms",
    "abort_timeout_ms",
)
"""The settings that an operator can override."""

Settings = Mapping[str, SettingValue]


def find_overrides(registry: Registry, name: str) -> dict[str, SettingValue]:
    """Returns the overrides of a registered service.

    Revisions disagree only after a node of an older release has edited the registry. The more
    recent revision then takes precedence.
    """
    overrides = dict[str, SettingValue]()
    for deployment in _sharing(registry, name):
        overrides |= _overrides_of(deployment.services[name])
    return overrides


def set_overrides(registry: Registry, name: str, overrides: Settings) -> Registry:
    """Replaces all overrides of a service. Returns the same object if nothing changed."""
    revisions = {
        each.id: _override(each.services[name], overrides) for each in _sharing(registry, name)
    }
    return _with_revisions(registry, revisions)


def inherit_overrides(before: Registry, after: Registry) -> Registry:
    """Applies the overrides in ``before`` to the services that run on workers in ``after``.

    A service at an address inherits only its privacy, so that a deploy doesn't expose it. Returns
    ``after`` itself if nothing changed.
    """
    revisions = (each for at in before.deployments.values() for each in at.services.values())
    overridden = {each.name for each in revisions if each.declared}
    for name in sorted(overridden & before.latest.keys() & after.latest.keys()):
        overrides = find_overrides(before, name)
        if _runs_on_workers(after.deployments[after.latest[name]]):
            after = set_overrides(after, name, overrides)
        elif overrides.get(_PUBLIC) is False:
            after = set_overrides(after, name, find_overrides(after, name) | {_PUBLIC: False})
    return after


def recover_overrides(registry: Registry, name: str, announced: Service | None = None) -> Registry:
    """Identifies the overrides that release 0.7.0 has written into a service's latest revision.

    That release doesn't record what it replaces, but the revision's digest confirms the right
    combination of candidates. ``announced`` is a worker's declaration, which supplies more of them.
    Even if none matches, a private service stays private. Returns the same object if nothing
    changed.
    """
    service = registry.service(name)
    if service is None or not service.digest:
        return registry
    presumed = {key: service.declared.get(key, _read(service, key)) for key in SETTINGS}
    declared = _find_declared(service, presumed, announced)
    if declared is None:
        is_opening = announced is not None and announced.public
        declared = {**presumed, _PUBLIC: presumed[_PUBLIC] or is_opening}
    replaced = {key: value for key, value in declared.items() if value != presumed[key]}
    recovered = replace(service, declared=service.declared | replaced)
    return _with_revisions(registry, {registry.latest[name]: recovered})


def _find_declared(
    service: Service, presumed: Settings, announced: Service | None
) -> Settings | None:
    def candidates(key: str) -> list[SettingValue]:
        other = not presumed[key] if key == _PUBLIC else None
        return [*dict.fromkeys([presumed[key], other, _read(announced or service, key)])]

    for values in product(*map(candidates, SETTINGS)):
        settings = dict(zip(SETTINGS, values, strict=True))
        if with_digest(_declare(service, settings)).digest == service.digest:
            return settings
    return None


def _runs_on_workers(deployment: Deployment) -> bool:
    """Returns whether a deployment runs on workers or in the server, rather than at an address."""
    return is_program(deployment) or host_of(deployment) == EMBEDDED_HOST


def _sharing(registry: Registry, name: str) -> list[Deployment]:
    """Returns the deployments that share a service's overrides, ending with the latest one."""
    latest = registry.deployments[registry.latest[name]]
    if not _runs_on_workers(latest):
        return [latest]
    sharing = (
        e for e in registry.deployments.values() if name in e.services and _runs_on_workers(e)
    )
    return sorted(sharing, key=lambda each: (each is latest, each.services[name].revision))


def _with_revisions(registry: Registry, revisions: Mapping[str, Service]) -> Registry:
    changed = {
        id: replace(known, services={**known.services, service.name: service})
        for id, service in revisions.items()
        if (known := registry.deployments[id]).services[service.name] != service
    }
    return replace(registry, deployments=registry.deployments | changed) if changed else registry


def _overrides_of(service: Service) -> dict[str, SettingValue]:
    return {key: _read(service, key) for key in service.declared}


def _override(service: Service, overrides: Settings) -> Service:
    if service.type is not ServiceType.WORKFLOW:
        overrides = {key: value for key, value in overrides.items() if key != _WORKFLOW_RETENTION}
    if _overrides_of(service) == overrides:
        return service
    service = _declare(service, service.declared)
    declared = {key: _read(service, key) for key in overrides}
    if _WORKFLOW_RETENTION in overrides:
        service = _with_run_retention(service, None)
    return replace(_write(service, overrides), declared=declared)


def _declare(service: Service, settings: Settings) -> Service:
    """Returns a service as it would be if its manifest had these settings."""
    if _WORKFLOW_RETENTION in settings:
        service = _with_run_retention(service, settings[_WORKFLOW_RETENTION])
        settings = {**settings, _WORKFLOW_RETENTION: None}
    return replace(_write(service, settings), declared={})


def _read(service: Service, key: str) -> SettingValue:
    if key == _PUBLIC:
        return service.public
    layers = [service.options]
    if key == _WORKFLOW_RETENTION:  # Manifests declare it on the run handler.
        layers += [handler.options for handler in service.handlers.values()]
    return next((value for each in layers if (value := getattr(each, key)) is not None), None)


def _write(service: Service, settings: Settings) -> Service:
    options = dict(settings)
    public = options.pop(_PUBLIC, service.public)
    return replace(service, public=public, options=replace(service.options, **options))


def _with_run_retention(service: Service, retention_ms: int | None) -> Service:
    runs = {
        name: replace(each, options=replace(each.options, **{_WORKFLOW_RETENTION: retention_ms}))
        for name, each in service.handlers.items()
        if each.kind == HandlerKind.WORKFLOW_RUN
    }
    return replace(service, handlers=service.handlers | runs)
