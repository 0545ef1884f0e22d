"""Builds services, deployments, catalogues and pool memberships for the registry's tests."""

import json

from msgspec.structs import replace
from tests.simulation.harness.services.registered_service import MANIFEST

from perdure.engine.tables.invocations import HandlerKind
from perdure.engine.tables.ruleset import Membership
from perdure.node.registry.catalogue import Catalogue, Defaults
from perdure.node.registry.edits import Candidate, register
from perdure.node.registry.manifest import Discovered, parse_manifest
from perdure.node.registry.model import (
    Deployment,
    Handler,
    InputRules,
    Options,
    OutputRules,
    Registry,
    Service,
    ServiceType,
)
from perdure.node.runtime.service_registration import check_discovered


def _service(name: str, type_: ServiceType, kind: HandlerKind) -> Service:
    handler = Handler(name="run", kind=kind, input=InputRules(), output=OutputRules())
    return Service(
        name=name,
        type=type_,
        handlers={"run": handler},
        options=Options(workflow_completion_retention_ms=7),
        public=False,
    )


def make_catalogue(version: int = 7) -> Catalogue:
    services = (
        _service("Plain", ServiceType.SERVICE, HandlerKind.SERVICE),
        _service("Flow", ServiceType.WORKFLOW, HandlerKind.WORKFLOW_RUN),
    )
    deployment = Deployment(
        id="dp_1",
        uri="http://h:1",
        http_version="HTTP/2.0",
        is_bidirectional=True,
        created_at_ms=0,
        protocol_version_min=version,
        protocol_version_max=version,
        services={service.name: service for service in services},
    )
    latest = {service.name: "dp_1" for service in services}
    return Catalogue(Registry({"dp_1": deployment}, latest), Defaults())


def make_service(
    service: Options,
    handler: Options,
    kind: HandlerKind = HandlerKind.SERVICE,
    public: tuple[bool, bool | None] = (True, None),
) -> tuple[Service, Handler]:
    one = Handler(
        name="run",
        kind=kind,
        input=InputRules(),
        output=OutputRules(),
        options=handler,
        public=public[1],
    )
    whole = Service(
        name="A",
        type=ServiceType.SERVICE,
        handlers={"run": one},
        options=service,
        public=public[0],
    )
    return whole, one


def offers(*names: str, kind: ServiceType = ServiceType.SERVICE, upper: int = 7) -> Discovered:
    """Returns the discovery result of an endpoint with services of these names."""
    handler = Handler(
        name="run",
        kind=HandlerKind.WORKFLOW_RUN if kind is ServiceType.WORKFLOW else HandlerKind.SERVICE,
        input=InputRules(),
        output=OutputRules(),
        options=Options(workflow_completion_retention_ms=5),
    )
    return Discovered(
        services=tuple(Service(name=name, type=kind, handlers={"run": handler}) for name in names),
        is_bidirectional=True,
        protocol_version_min=5,
        protocol_version_max=upper,
        sdk_version="sdk/1",
    )


def candidate(number: int, discovered: Discovered, **fields: object) -> Candidate:
    plain = Candidate(
        id=f"dp_{number}",
        uri=f"http://host:{number}/",
        http_version="HTTP/2.0",
        discovered=discovered,
        headers={},
        metadata={},
        created_at_ms=number,
        allows_breaking=False,
        overwrites=False,
    )
    return replace(plain, **fields)


def member(handlers: str, pool: str, **fields: object) -> Membership:
    return Membership(handlers=handlers, pool=pool, **fields)  # type: ignore[arg-type]


def registered(metadata: dict[str, str]) -> Registry:
    service = {"name": "S", "ty": "SERVICE", "handlers": [{"name": "h", "metadata": metadata}]}
    discovered = parse_manifest(json.dumps({**MANIFEST, "services": [service]}).encode(), None)
    check_discovered(discovered)
    candidate = Candidate(
        id="dp_1",
        uri="http://127.0.0.1:9080/",
        http_version="HTTP/2.0",
        discovered=discovered,
        headers={},
        metadata={},
        created_at_ms=0,
        allows_breaking=False,
        overwrites=False,
    )
    return register(Registry(), candidate).registry
