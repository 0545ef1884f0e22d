"""Response bodies for deployments, services and handlers.

Unset fields are omitted, except for a few that clients expect to be present even when null.
"""

from collections.abc import Mapping
from typing import Any, Literal, cast

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Count, Duration, Given, Time, format_time, given
from perdure.core.durations import format_duration
from perdure.engine.tables.invocations import HandlerKind
from perdure.engine.tables.ruleset import ServicePause
from perdure.node.registry import model
from perdure.node.registry.catalogue import Defaults, effective
from perdure.node.registry.overrides import SETTINGS

HandlerType = Literal["Exclusive", "Shared", "Workflow"]

OVERRIDABLE = {key.removesuffix("_ms"): key for key in SETTINGS}
"""Maps each field that an operator can override to its name in the registry."""
_HANDLER_TYPES: dict[int, HandlerType] = {
    HandlerKind.EXCLUSIVE: "Exclusive",
    HandlerKind.SHARED: "Shared",
    HandlerKind.WORKFLOW_RUN: "Workflow",
    HandlerKind.WORKFLOW_SHARED: "Shared",
}
# A placeholder handler with no overrides, used to resolve a service's effective settings.
_PLAIN = model.Handler(
    name="plain",
    kind=HandlerKind.SERVICE,
    input=model.InputRules(is_open=True),
    output=model.OutputRules(),
)
_INACTIVITY_IGNORED = "RT0021"
_RETENTION_CLAMPED = "RT0022"


class SettingWarning(msgspec.Struct):
    """A warning about a setting that doesn't take effect as specified."""

    message: str
    code: str


class PartialState(msgspec.Struct, rename="pascal"):
    """A preload policy that sends only the listed state keys at the start of an attempt."""

    partial: list[str]


StatePreloadPolicy = Literal["All"] | PartialState


class RetryPolicy(msgspec.Struct, kw_only=True):
    """How failed invocation attempts are retried. `max_attempts` is null if there is no limit."""

    max_attempts: Count | None
    initial_interval: Given[Duration] = UNSET
    exponentiation_factor: Given[float] = UNSET
    max_interval: Given[Duration | None] = UNSET
    on_max_attempts: Given[model.OnMaxAttempts] = UNSET


class Handler(msgspec.Struct, kw_only=True):
    """A handler, with the settings that it overrides. It inherits the rest from its service."""

    name: str
    public: bool
    input_description: str
    output_description: str
    retry_policy: RetryPolicy
    ty: Given[HandlerType] = UNSET
    documentation: Given[str] = UNSET
    metadata: Given[dict[str, str]] = UNSET
    idempotency_retention: Given[Duration] = UNSET
    journal_retention: Given[Duration] = UNSET
    inactivity_timeout: Given[Duration] = UNSET
    abort_timeout: Given[Duration] = UNSET
    enable_lazy_state: Given[bool] = UNSET
    state_preload_policy: Given[StatePreloadPolicy] = UNSET
    has_default_input: Given[bool] = UNSET
    input_json_schema: Given[msgspec.Raw] = UNSET
    output_json_schema: Given[msgspec.Raw] = UNSET
    info: Given[list[SettingWarning]] = UNSET


class Handlers(msgspec.Struct):
    """The handlers of a service."""

    handlers: list[Handler]


class Pause(msgspec.Struct):
    """A pause of all calls to `target`, which is `Service` or `Service/handler`."""

    target: str
    since: Time


class Service(msgspec.Struct, kw_only=True):
    """One revision of a service, with its effective settings.

    `overrides` lists the settings that come from an operator rather than from the code.
    `pauses` lists the pauses of the service and its handlers. Deployment routes omit it.
    """

    name: str
    ty: model.ServiceType
    handlers: list[Handler]
    deployment_id: str
    revision: Count
    public: bool
    idempotency_retention: Duration
    journal_retention: Duration
    inactivity_timeout: Duration
    abort_timeout: Duration
    enable_lazy_state: bool
    state_preload_policy: StatePreloadPolicy
    retry_policy: RetryPolicy
    documentation: Given[str] = UNSET
    metadata: Given[dict[str, str]] = UNSET
    workflow_completion_retention: Given[Duration] = UNSET
    overrides: Given[list[str]] = UNSET
    pauses: Given[list[Pause]] = UNSET
    info: Given[list[SettingWarning]] = UNSET


class Services(msgspec.Struct):
    """Services, sorted by name."""

    services: list[Service]


class ServiceRevision(msgspec.Struct):
    """A service's name and revision number."""

    name: str
    revision: Count


class _DeploymentFields(msgspec.Struct, kw_only=True):
    type: Literal["http", "lambda"]
    id: str
    created_at: Time
    min_protocol_version: Count
    max_protocol_version: Count
    uri: Given[str] = UNSET
    protocol_type: Given[Literal["BidiStream", "RequestResponse"]] = UNSET
    http_version: Given[str] = UNSET
    arn: Given[str] = UNSET
    assume_role_arn: Given[str] = UNSET
    compression: Given[str] = UNSET
    additional_headers: Given[dict[str, str]] = UNSET
    metadata: Given[dict[str, str]] = UNSET
    sdk_version: Given[str] = UNSET


class Deployment(_DeploymentFields, kw_only=True):
    """A deployment, with the names and revisions of its services."""

    services: list[ServiceRevision]


class Deployments(msgspec.Struct):
    """All deployments, oldest first."""

    deployments: list[Deployment]


class DeploymentDetail(_DeploymentFields, kw_only=True):
    """A deployment with its services."""

    services: list[Service]


class Registered(msgspec.Struct, kw_only=True):
    """The response to a registration request: the deployment's ID, services and versions."""

    id: str
    services: list[Service]
    min_protocol_version: Count
    max_protocol_version: Count
    sdk_version: Given[str] = UNSET


class DeploymentTotal(msgspec.Struct, kw_only=True):
    """Counts of the in-flight invocations that are pinned to a deployment or last ran on it."""

    id: str
    unfinished: Count = 0
    failing: Count = 0
    oldest_at: Given[Time] = UNSET
    oldest: Given[str] = UNSET


def deployment_item(deployment: model.Deployment) -> Deployment:
    """Returns a deployment's summary, as shown in deployment lists."""
    services = [
        ServiceRevision(service.name, service.revision) for service in deployment.services.values()
    ]
    return Deployment(**msgspec.structs.asdict(_fields(deployment)), services=services)


def deployment_detail(deployment: model.Deployment, defaults: Defaults) -> DeploymentDetail:
    """Returns a deployment with full details of the service revisions that it serves."""
    return DeploymentDetail(
        **msgspec.structs.asdict(_fields(deployment)), services=_services(deployment, defaults)
    )


def registration(deployment: model.Deployment, defaults: Defaults) -> Registered:
    """Builds the response body for a registration request."""
    return Registered(
        id=deployment.id,
        services=_services(deployment, defaults),
        min_protocol_version=deployment.protocol_version_min,
        max_protocol_version=deployment.protocol_version_max,
        sdk_version=given(deployment.sdk_version),
    )


def service_json(
    service: model.Service, deployment: model.Deployment, defaults: Defaults
) -> Service:
    """Returns a service's effective settings, using defaults for any that it doesn't declare."""
    settings = effective(defaults, service, _PLAIN)
    inactivity_ms = settings.inactivity_timeout_ms if deployment.is_bidirectional else 0
    is_workflow = service.type is model.ServiceType.WORKFLOW
    return Service(
        name=service.name,
        ty=service.type,
        handlers=[
            handler_json(handler, service, deployment) for handler in service.handlers.values()
        ],
        documentation=given(service.documentation),
        metadata=service.metadata or UNSET,
        deployment_id=deployment.id,
        revision=service.revision,
        public=service.public,
        idempotency_retention=format_duration(settings.completion_retention_ms),
        workflow_completion_retention=(
            format_duration(_workflow_retention(service, defaults)) if is_workflow else UNSET
        ),
        journal_retention=format_duration(settings.journal_retention_ms),
        inactivity_timeout=format_duration(inactivity_ms),
        abort_timeout=format_duration(settings.abort_timeout_ms),
        enable_lazy_state=bool(service.options.lazy_state),
        state_preload_policy=_preload(service.options.state_preload or model.StatePreload()),
        retry_policy=_retry_in_effect(settings.retry),
        overrides=[field for field, key in OVERRIDABLE.items() if key in service.declared] or UNSET,
        info=_remarks(service, deployment, defaults) or UNSET,
    )


def pauses_json(pauses: Mapping[str, ServicePause]) -> list[Pause]:
    return [Pause(target, format_time(pauses[target].since_ms)) for target in sorted(pauses)]


def handler_json(
    handler: model.Handler, service: model.Service, deployment: model.Deployment
) -> Handler:
    """Converts a handler to its API representation.

    Settings inherited from the service are omitted, except for ``public``.
    """
    options = handler.options
    has_timeout = options.inactivity_timeout_ms is not None
    is_ignored = has_timeout and not deployment.is_bidirectional
    return Handler(
        name=handler.name,
        ty=given(_HANDLER_TYPES.get(handler.kind)),
        documentation=given(handler.documentation),
        metadata=handler.metadata or UNSET,
        idempotency_retention=_duration(options.idempotency_retention_ms),
        journal_retention=_duration(options.journal_retention_ms),
        inactivity_timeout=UNSET if is_ignored else _duration(options.inactivity_timeout_ms),
        abort_timeout=_duration(options.abort_timeout_ms),
        enable_lazy_state=given(options.lazy_state),
        state_preload_policy=(
            UNSET if options.state_preload is None else _preload(options.state_preload)
        ),
        public=service.public and handler.public is not False,
        input_description=describe_input(handler),
        output_description=describe_output(handler),
        has_default_input=_has_default_input(handler) or UNSET,
        input_json_schema=_schema(handler.input.json_schema),
        output_json_schema=_schema(handler.output.json_schema),
        retry_policy=_retry_as_stated(options.retry),
        info=[_inactivity_remark(options.inactivity_timeout_ms)] if is_ignored else UNSET,
    )


def _has_default_input(handler: model.Handler) -> bool:
    """Returns whether a handler's only parameter has a default, which only perdure's SDK tells."""
    names = handler.metadata.get("perdure.input", "").partition(":")[0]
    is_lone = bool(names) and "," not in names
    return is_lone and handler.input.json_schema is not None and not handler.input.required


def describe_input(handler: model.Handler) -> str:
    """Returns a short description of a handler's input type."""
    rules = handler.input
    if rules.is_open:
        return "*/*"
    if rules.content_type is None:
        return "none"
    return _schema_words(rules.json_schema) or rules.content_type


def describe_output(handler: model.Handler) -> str:
    """Returns a short description of a handler's output type."""
    rules = handler.output
    if rules.content_type is None:
        return "none"
    words = _schema_words(rules.json_schema)
    if words is None and rules.sets_content_type_if_empty:
        return f"optional {rules.content_type}"
    return words or rules.content_type


def _services(deployment: model.Deployment, defaults: Defaults) -> list[Service]:
    return [service_json(service, deployment, defaults) for service in deployment.services.values()]


def _fields(deployment: model.Deployment) -> _DeploymentFields:
    fields = _DeploymentFields(
        type="http" if deployment.function is None else "lambda",
        id=deployment.id,
        created_at=format_time(deployment.created_at_ms),
        min_protocol_version=deployment.protocol_version_min,
        max_protocol_version=deployment.protocol_version_max,
        additional_headers=deployment.headers or UNSET,
        metadata=deployment.metadata or UNSET,
        sdk_version=given(deployment.sdk_version),
    )
    function = deployment.function
    if function is None:
        fields.uri = given(deployment.uri)
        fields.protocol_type = "BidiStream" if deployment.is_bidirectional else "RequestResponse"
        fields.http_version = given(deployment.http_version)
    else:
        fields.arn = function.arn
        fields.assume_role_arn = given(function.assume_role_arn)
        if function.compression is not None:
            fields.compression = function.compression.capitalize()
    return fields


def _preload(preload: model.StatePreload) -> StatePreloadPolicy:
    return "All" if preload.keys is None else PartialState([*preload.keys])


def _duration(time_ms: int | None) -> Given[str]:
    return UNSET if time_ms is None else format_duration(time_ms)


def _schema(schema: bytes | None) -> Given[msgspec.Raw]:
    return UNSET if schema is None else msgspec.Raw(schema)


def _workflow_retention(service: model.Service, defaults: Defaults) -> int:
    for handler in service.handlers.values():
        if handler.kind == HandlerKind.WORKFLOW_RUN:
            return effective(defaults, service, handler).completion_retention_ms
    stated = service.options.workflow_completion_retention_ms
    retention = defaults.workflow_completion_retention_ms if stated is None else stated
    maximum = defaults.workflow_completion_retention_ms_max
    return retention if maximum is None else min(retention, maximum)


def _retry_in_effect(policy: model.InvocationRetryPolicy) -> RetryPolicy:
    interval_ms = policy.interval_ms_max
    return RetryPolicy(
        initial_interval=format_duration(int(policy.initial_interval_ms)),
        exponentiation_factor=float(policy.exponentiation_factor),
        max_attempts=_attempts(policy.attempts_max),
        max_interval=None if interval_ms is None else format_duration(int(interval_ms)),
        on_max_attempts=policy.on_max_attempts,
    )


def _retry_as_stated(options: model.RetryOptions) -> RetryPolicy:
    return RetryPolicy(
        initial_interval=_duration(options.initial_interval_ms),
        exponentiation_factor=given(options.exponentiation_factor),
        max_attempts=_attempts(options.attempts_max),
        max_interval=_duration(options.interval_ms_max),
        on_max_attempts=given(options.on_max_attempts),
    )


def _attempts(count: int | None) -> int | None:
    return None if count is None else max(count, 1)


def _remarks(
    service: model.Service, deployment: model.Deployment, defaults: Defaults
) -> list[SettingWarning]:
    remarks: list[SettingWarning] = []
    options = service.options
    if options.inactivity_timeout_ms is not None and not deployment.is_bidirectional:
        remarks.append(_inactivity_remark(options.inactivity_timeout_ms))
    for name, stated, limit in (
        (
            "idempotency_retention",
            options.idempotency_retention_ms,
            defaults.idempotency_retention_ms_max,
        ),
        ("journal_retention", options.journal_retention_ms, defaults.journal_retention_ms_max),
    ):
        if stated is not None and limit is not None and stated > limit:
            message = (
                f"{name} {format_duration(stated)} exceeds the server's maximum, so "
                f"{format_duration(limit)} is used instead"
            )
            remarks.append(SettingWarning(message, _RETENTION_CLAMPED))
    return remarks


def _inactivity_remark(stated_ms: int | None) -> SettingWarning:
    message = (
        f"inactivity_timeout {format_duration(stated_ms or 0)} has no effect: "
        "the deployment is called in request/response mode"
    )
    return SettingWarning(message, _INACTIVITY_IGNORED)


def _schema_words(schema: bytes | None) -> str | None:
    parsed: object = msgspec.json.decode(schema) if schema is not None else None
    if not isinstance(parsed, dict):
        return None
    members = cast("dict[str, Any]", parsed)
    title, kind = members.get("title"), members.get("type")
    if isinstance(title, str):
        return f"JSON '{title}'"
    return f"JSON {kind}" if isinstance(kind, str) else None
