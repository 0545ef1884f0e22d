"""Parses and validates manifests, the JSON documents in which endpoints list their services.

Unknown fields are ignored, because an SDK may be newer than the server. Validation errors identify
the invalid field and explain the problem.
"""

import re
from collections import Counter
from typing import Annotated, Literal, cast

import msgspec

from perdure.core.errors import (
    BadManifest,
    InvalidRegistration,
    ProtocolRangeUnsupported,
    ReservedServiceName,
)
from perdure.core.limits import NAME_BYTES_MAX
from perdure.engine.tables.invocations import HandlerKind
from perdure.node.registry.model import (
    Handler,
    InputRules,
    OnMaxAttempts,
    Options,
    OutputRules,
    RetryOptions,
    Service,
    ServiceType,
)

PROTOCOL_VERSION_MIN = 5
PROTOCOL_VERSION_MAX = 7
MANIFEST_TYPES = tuple(
    f"application/vnd.restate.endpointmanifest.v{version}+json" for version in range(1, 6)
)
_SERVICE_NAME = re.compile(r"^([a-zA-Z]|_[a-zA-Z0-9])[a-zA-Z0-9._-]*$")
_HANDLER_NAME = re.compile(r"^([a-zA-Z]|_[a-zA-Z0-9])[a-zA-Z0-9_]*$")
_CONTENT_TYPE = re.compile(r"^[^\s/;]+/[^\s/;]+(\s*;.*)?$")
_OUTDATED_SDK = re.compile(r"^restate-sdk-typescript/1\.[012]\.")

_EAGER_STATE = "perdure.eager-state"
"""The metadata key that limits which state is preloaded. Its value is a JSON array of keys."""

_UNREADABLE = (msgspec.DecodeError, RecursionError, UnicodeDecodeError)

# Durations are capped at 100 years, so that adding one to the current time gives a valid date.
_DURATION_MS_MAX = 100 * 366 * 24 * 3600 * 1000
# JSON Schema keywords whose values are data rather than subschemas.
_SCHEMA_VALUES = frozenset({"const", "default", "enum", "examples"})

_ServiceTypeName = Literal["SERVICE", "VIRTUAL_OBJECT", "WORKFLOW"]
_HandlerTypeName = Literal["WORKFLOW", "EXCLUSIVE", "SHARED"]
_Millis = Annotated[int, msgspec.Meta(ge=0)] | None
_Attempts = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)] | None
_Factor = Annotated[float, msgspec.Meta(gt=0, le=1_000_000)] | None


class _Settings(msgspec.Struct, rename="camel"):
    documentation: str | None = None
    metadata: dict[str, str] | None = None
    ingress_private: bool | None = None
    inactivity_timeout: _Millis = None
    abort_timeout: _Millis = None
    journal_retention: _Millis = None
    idempotency_retention: _Millis = None
    enable_lazy_state: bool | None = None
    eager_state_keys_whitelist: list[str] | None = None
    retry_policy_initial_interval: _Millis = None
    retry_policy_max_interval: _Millis = None
    retry_policy_max_attempts: _Attempts = None
    retry_policy_exponentiation_factor: _Factor = None
    retry_policy_on_max_attempts: Literal["PAUSE", "KILL"] | None = None


class _Input(msgspec.Struct, rename="camel"):
    required: bool = False
    content_type: str | None = None
    json_schema: msgspec.Raw = msgspec.Raw()


class _Output(msgspec.Struct, rename="camel"):
    content_type: str | None = None
    set_content_type_if_empty: bool = False
    json_schema: msgspec.Raw = msgspec.Raw()


class _Handler(_Settings, kw_only=True, rename="camel"):
    name: str
    ty: _HandlerTypeName | None = None
    input: _Input | None = None
    output: _Output | None = None
    workflow_completion_retention: _Millis = None


class _Service(_Settings, kw_only=True, rename="camel"):
    name: str
    ty: _ServiceTypeName
    handlers: list[_Handler]


class _Manifest(msgspec.Struct, rename="camel"):
    min_protocol_version: int
    max_protocol_version: int
    services: list[_Service]
    protocol_mode: Literal["BIDI_STREAM", "REQUEST_RESPONSE"] | None = None
    lambda_compression: str | None = None


class Discovered(msgspec.Struct, frozen=True, kw_only=True):
    """A validated manifest. Its services have not been assigned revision numbers yet."""

    services: tuple[Service, ...]
    is_bidirectional: bool
    protocol_version_min: int
    protocol_version_max: int
    sdk_version: str | None
    # The body compression that a Lambda function requests, if the server supports it.
    lambda_compression: str | None = None


def parse_manifest(body: bytes, sdk_version: str | None) -> Discovered:
    """Parses and validates a manifest.

    Raises:
        BadManifest: The manifest is malformed or incomplete.
        ProtocolRangeUnsupported: The endpoint and the server have no protocol version in common.
        ReservedServiceName, InvalidRegistration: A service's declaration is invalid.
    """
    try:
        manifest = msgspec.json.decode(body, type=_Manifest)
    except _UNREADABLE as error:
        raise BadManifest(f"the discovery response is not a valid manifest: {error}") from error
    if manifest.protocol_mode is None:
        raise BadManifest("the manifest has no protocolMode")
    lower, upper = manifest.min_protocol_version, manifest.max_protocol_version
    if not 1 <= lower <= upper < 1 << 31:
        raise BadManifest(
            f"the manifest has an invalid range of protocol versions: {lower} to {upper}"
        )
    if sdk_version is not None and _OUTDATED_SDK.match(sdk_version):
        upper = 1  # these releases declare versions that they do not speak
    if lower > PROTOCOL_VERSION_MAX or upper < PROTOCOL_VERSION_MIN:
        raise ProtocolRangeUnsupported(
            f"the endpoint speaks protocol versions {lower} to {upper}, but this server supports "
            f"{PROTOCOL_VERSION_MIN} to {PROTOCOL_VERSION_MAX}: upgrade the SDK"
        )
    services = tuple(_service(service) for service in manifest.services)
    names = Counter(service.name for service in services)
    for name, count in names.items():
        if count > 1:
            raise BadManifest(f"the manifest lists service {name!r} twice")
    return Discovered(
        services=services,
        is_bidirectional=manifest.protocol_mode == "BIDI_STREAM",
        protocol_version_min=lower,
        protocol_version_max=upper,
        sdk_version=sdk_version,
        lambda_compression="zstd" if manifest.lambda_compression == "zstd" else None,
    )


def _service(declared: _Service) -> Service:
    _check_name(declared.name, _SERVICE_NAME, "service", "digits, underscores, dots and hyphens")
    is_ours = f"{declared.name.lower()}.".startswith("perdure.")
    if is_ours or declared.name.lower().startswith("restate") or declared.name == "openapi":
        raise ReservedServiceName(f"the service name {declared.name!r} is reserved: choose another")
    service_type = _SERVICE_TYPES[declared.ty]
    public = not (declared.ingress_private or False)
    handlers: dict[str, Handler] = {}
    for handler in declared.handlers:
        if handler.name in handlers:
            raise BadManifest(f"service {declared.name!r} lists handler {handler.name!r} twice")
        handlers[handler.name] = _handler(declared, service_type, public, handler)
    return Service(
        name=declared.name,
        type=service_type,
        handlers=handlers,
        public=public,
        options=_options(declared, None),
        documentation=declared.documentation,
        metadata=declared.metadata or {},
    )


def _handler(
    service: _Service, service_type: ServiceType, service_public: bool, declared: _Handler
) -> Handler:
    _check_name(declared.name, _HANDLER_NAME, "handler", "digits and underscores")
    location = f"{service.name}/{declared.name}"
    kind = _HANDLER_KINDS.get((service.ty, declared.ty))
    if kind is None:
        raise InvalidRegistration(
            f"{location}: a {service.ty} can't have a handler of type {declared.ty}"
        )
    is_run = kind is HandlerKind.WORKFLOW_RUN
    if declared.workflow_completion_retention is not None and not is_run:
        raise InvalidRegistration(
            f"{location}: only a workflow's run handler can have a workflowCompletionRetention"
        )
    if declared.idempotency_retention is not None and is_run:
        raise InvalidRegistration(
            f"{location}: a workflow's run handler can't have an idempotencyRetention"
        )
    if declared.ingress_private is False and not service_public:
        raise InvalidRegistration(f"{location}: a private service can't have a public handler")
    return Handler(
        name=declared.name,
        kind=kind,
        input=_input(location, declared.input),
        output=_output(location, declared.output),
        public=None if declared.ingress_private is None else not declared.ingress_private,
        options=_options(declared, declared.workflow_completion_retention),
        documentation=declared.documentation,
        metadata=declared.metadata or {},
    )


def _input(location: str, declared: _Input | None) -> InputRules:
    if declared is None:
        return InputRules(is_open=True)
    _check_content_type(location, declared.content_type)
    return InputRules(
        required=declared.required,
        content_type=declared.content_type,
        json_schema=_schema(location, declared.json_schema),
    )


def _output(location: str, declared: _Output | None) -> OutputRules:
    if declared is None:
        return OutputRules(content_type="application/json")
    _check_content_type(location, declared.content_type)
    return OutputRules(
        content_type=declared.content_type,
        sets_content_type_if_empty=declared.set_content_type_if_empty,
        json_schema=_schema(location, declared.json_schema),
    )


def _state_keys(text: str) -> list[str]:
    try:
        return msgspec.json.decode(text, type=list[str])
    except _UNREADABLE as error:
        raise BadManifest(f"{_EAGER_STATE} must be a JSON array of strings: {error}") from error


def _options(declared: _Settings, workflow_completion_retention: _Millis) -> Options:
    on_max = declared.retry_policy_on_max_attempts
    lazy_state, keys = declared.enable_lazy_state, declared.eager_state_keys_whitelist
    metadata = declared.metadata or {}
    if lazy_state is None and keys is None and _EAGER_STATE in metadata:
        lazy_state, keys = True, _state_keys(metadata[_EAGER_STATE])
    return Options(
        inactivity_timeout_ms=_bounded(declared.inactivity_timeout),
        abort_timeout_ms=_bounded(declared.abort_timeout),
        journal_retention_ms=_bounded(declared.journal_retention),
        idempotency_retention_ms=_bounded(declared.idempotency_retention),
        workflow_completion_retention_ms=_bounded(workflow_completion_retention),
        lazy_state=lazy_state,
        preloaded_keys=tuple(sorted(set(keys or ()))),
        retry=RetryOptions(
            initial_interval_ms=_bounded(declared.retry_policy_initial_interval),
            exponentiation_factor=declared.retry_policy_exponentiation_factor,
            interval_ms_max=_bounded(declared.retry_policy_max_interval),
            attempts_max=declared.retry_policy_max_attempts,
            on_max_attempts=OnMaxAttempts[on_max] if on_max is not None else None,
        ),
    )


def _bounded(duration_ms: _Millis) -> int | None:
    return None if duration_ms is None else min(duration_ms, _DURATION_MS_MAX)


def _schema(location: str, raw: msgspec.Raw) -> bytes | None:
    text = bytes(raw)
    if text in (b"", b"null"):
        return None
    try:
        schema: object = msgspec.json.decode(text)
    except _UNREADABLE as error:  # ``msgspec.Raw`` is only partially validated
        raise InvalidRegistration(f"{location}: the JSON schema can't be read: {error}") from error
    if not isinstance(schema, dict | bool):
        raise InvalidRegistration(f"{location}: a JSON schema must be an object or a boolean")
    pending: list[object] = [schema]
    while pending:
        item = pending.pop()
        if isinstance(item, dict):
            members = cast("dict[str, object]", item)
            reference = members.get("$ref")
            if isinstance(reference, str) and not reference.startswith("#"):
                raise InvalidRegistration(
                    f"{location}: the JSON schema refers to {reference!r}, but only references "
                    "into the schema itself (#/…) can be resolved"
                )
            pending.extend(v for name, v in members.items() if name not in _SCHEMA_VALUES)
        elif isinstance(item, list):
            pending.extend(cast("list[object]", item))
    return text


def _check_name(name: str, pattern: re.Pattern[str], what: str, allowed: str) -> None:
    if not pattern.fullmatch(name) or len(name.encode()) > NAME_BYTES_MAX:
        raise BadManifest(
            f"{name!r} is not a valid {what} name: use up to {NAME_BYTES_MAX} ASCII letters, "
            f"{allowed}. Start with a letter, or with an underscore followed by a letter or digit"
        )


def _check_content_type(location: str, content_type: str | None) -> None:
    if content_type is not None and not _CONTENT_TYPE.match(content_type):
        raise InvalidRegistration(f"{location}: {content_type!r} is not a content type")


_SERVICE_TYPES: dict[str, ServiceType] = {
    "SERVICE": ServiceType.SERVICE,
    "VIRTUAL_OBJECT": ServiceType.VIRTUAL_OBJECT,
    "WORKFLOW": ServiceType.WORKFLOW,
}

# Maps a (service type, handler type) pair to a handler kind. Other combinations are invalid.
_HANDLER_KINDS: dict[tuple[str, str | None], HandlerKind] = {
    ("SERVICE", None): HandlerKind.SERVICE,
    ("SERVICE", "SHARED"): HandlerKind.SERVICE,
    ("VIRTUAL_OBJECT", None): HandlerKind.EXCLUSIVE,
    ("VIRTUAL_OBJECT", "EXCLUSIVE"): HandlerKind.EXCLUSIVE,
    ("VIRTUAL_OBJECT", "SHARED"): HandlerKind.SHARED,
    ("WORKFLOW", "WORKFLOW"): HandlerKind.WORKFLOW_RUN,
    ("WORKFLOW", None): HandlerKind.WORKFLOW_SHARED,
    ("WORKFLOW", "SHARED"): HandlerKind.WORKFLOW_SHARED,
}
