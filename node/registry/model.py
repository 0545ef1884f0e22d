"""Deployments and their services, as stored in the metadata; immutable values.

They are encoded as maps, so that releases can add and remove fields. Durations are in milliseconds.
A handler's setting overrides its service's, which overrides the server's; None is not set.
"""

from collections.abc import Iterable
from enum import Enum

import msgspec
from msgspec.structs import asdict, replace

from perdure.core.retry import RetryPolicy


class ServiceType(Enum):
    """The types of services: plain, or keyed as virtual objects and workflows."""

    SERVICE = "Service"
    VIRTUAL_OBJECT = "VirtualObject"
    WORKFLOW = "Workflow"

    @property
    def is_keyed(self) -> bool:
        return self is not ServiceType.SERVICE


class OnMaxAttempts(Enum):
    """The effect of exhausted retries on the invocation."""

    PAUSE = "Pause"
    KILL = "Kill"


class InvocationRetryPolicy(RetryPolicy, frozen=True, kw_only=True):
    """When failed attempts are repeated, and what follows the last one.

    ``total_ms``: no retry starts later than this after the invocation's last progress.
    ``jitter``: the largest random addition to a delay, as a fraction of it. None: the default.
    """

    on_max_attempts: OnMaxAttempts = OnMaxAttempts.PAUSE
    total_ms: int | None = None
    jitter: float | None = None


class RetryOptions(
    msgspec.Struct, frozen=True, omit_defaults=True, rename={"exponentiation_factor": "factor"}
):
    """The fields of an ``InvocationRetryPolicy`` that a service or a handler sets."""

    initial_interval_ms: int | None = None
    exponentiation_factor: float | None = None
    interval_ms_max: int | None = None
    attempts_max: int | None = None
    on_max_attempts: OnMaxAttempts | None = None

    def over(self, policy: InvocationRetryPolicy) -> InvocationRetryPolicy:
        """Returns a policy with the fields that are set here; the others are as before."""
        fields = {name: value for name, value in asdict(self).items() if value is not None}
        return replace(policy, **fields)


class StatePreload(msgspec.Struct, frozen=True):
    """State that is sent at the start of an attempt: these keys, or with None as much as fits."""

    keys: tuple[str, ...] | None = None


class Options(msgspec.Struct, frozen=True, omit_defaults=True):
    """Settings of a manifest, or of an operator."""

    inactivity_timeout_ms: int | None = None
    abort_timeout_ms: int | None = None
    journal_retention_ms: int | None = None
    idempotency_retention_ms: int | None = None
    workflow_completion_retention_ms: int | None = None
    lazy_state: bool | None = None
    preloaded_keys: tuple[str, ...] = ()
    retry: RetryOptions = RetryOptions()

    @property
    def state_preload(self) -> StatePreload | None:
        """The state to preload; None if these settings leave it open.

        Named keys narrow lazy state down. State that is explicitly not lazy is sent whole.
        """
        if self.lazy_state is False:
            return StatePreload()
        if self.lazy_state or self.preloaded_keys:
            return StatePreload(self.preloaded_keys)
        return None


class InputRules(msgspec.Struct, frozen=True, omit_defaults=True):
    """The input that a handler accepts.

    ``is_open``: the manifest has no rules. ``json_schema`` is JSON text.
    """

    is_open: bool = False
    required: bool = False
    content_type: str | None = None
    json_schema: bytes | None = None


class OutputRules(msgspec.Struct, frozen=True, omit_defaults=True):
    """The output that a handler returns. ``json_schema`` is JSON text."""

    content_type: str | None = None
    sets_content_type_if_empty: bool = False
    json_schema: bytes | None = None


class Handler(msgspec.Struct, frozen=True, omit_defaults=True):
    """A handler of a service; ``kind`` is a ``HandlerKind``.

    ``public`` None: as its service.
    """

    name: str
    kind: int
    input: InputRules
    output: OutputRules
    public: bool | None = None
    options: Options = Options()
    documentation: str | None = None
    metadata: dict[str, str] = {}


class Service(msgspec.Struct, frozen=True, omit_defaults=True):
    """A revision of a service, with its handlers.

    Attributes:
        digest: In a connected program, the hash of the service as it was declared. An operator's
            overrides don't change it. Empty if release 0.6.0 or earlier registered the service.
        stands_in_for: The deployment that was the latest until its workers left, and that becomes
            the latest again if they return. It only has a meaning in the latest revision.
    """

    name: str
    type: ServiceType
    handlers: dict[str, Handler]
    revision: int = 1
    public: bool = True
    options: Options = Options()
    documentation: str | None = None
    metadata: dict[str, str] = {}
    digest: str = ""
    stands_in_for: str = ""


class Function(msgspec.Struct, frozen=True, omit_defaults=True):
    """A version or an alias of an AWS Lambda function.

    ``compression``: how request and response bodies may be compressed.
    """

    arn: str
    assume_role_arn: str | None = None
    compression: str | None = None

    @property
    def region(self) -> str:
        """The function's AWS region, from its ARN."""
        return self.arn.split(":")[3]


class Deployment(msgspec.Struct, frozen=True, omit_defaults=True):
    """A registered endpoint, and the service revisions that it has.

    ``uri`` and ``http_version`` (``HTTP/2.0`` or ``HTTP/1.1``) are empty if ``function`` is set.
    ``unneeded_since_ms``: of versions of programs (``node/workers/retirement.py``), else 0.
    """

    id: str
    uri: str
    http_version: str
    is_bidirectional: bool
    protocol_version_min: int
    protocol_version_max: int
    created_at_ms: int
    services: dict[str, Service]
    sdk_version: str | None = None
    headers: dict[str, str] = {}
    metadata: dict[str, str] = {}
    function: Function | None = None
    unneeded_since_ms: int = 0

    @property
    def address(self) -> str:
        """The URI or the function's ARN."""
        return self.uri if self.function is None else self.function.arn


class FormerInput(msgspec.Struct, frozen=True):
    """The declaration of a handler's input until a moment (``accepted_inputs.METADATA``)."""

    until_ms: int
    declared: str


class Registry(msgspec.Struct, frozen=True):
    """All deployments and the latest revisions.

    ``latest``: for each service, the id of the deployment with its latest revision.
    ``former_inputs``: by ``Service/handler``, oldest first.
    """

    deployments: dict[str, Deployment] = {}
    latest: dict[str, str] = {}
    former_inputs: dict[str, tuple[FormerInput, ...]] = {}

    def service(self, name: str) -> Service | None:
        """Returns the latest revision of a service."""
        deployment = self.latest.get(name)
        return self.deployments[deployment].services[name] if deployment is not None else None


def declaring(services: Iterable[Service], *prefixes: str) -> set[str]:
    """Returns ``Service/handler`` for each handler whose metadata has a key with such a prefix."""
    return {
        f"{service.name}/{handler.name}"
        for service in services
        for handler in service.handlers.values()
        if any(key.startswith(prefixes) for key in handler.metadata)
    }
