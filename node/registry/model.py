"""The registry's immutable data model, as stored in the cluster metadata.

Structs are encoded as maps, so that releases can add and remove fields. Durations are in
milliseconds. A setting of None is inherited: handlers inherit from their service, and services
inherit from the server.
"""

from collections.abc import Iterable
from enum import Enum

import msgspec
from msgspec.structs import asdict, replace

from perdure.core.retry import RetryPolicy

SettingValue = bool | int | None


class ServiceType(Enum):
    """The type of a service. Virtual objects and workflows are keyed."""

    SERVICE = "Service"
    VIRTUAL_OBJECT = "VirtualObject"
    WORKFLOW = "Workflow"

    @property
    def is_keyed(self) -> bool:
        return self is not ServiceType.SERVICE


class OnMaxAttempts(Enum):
    """What happens to an invocation when its retries are exhausted."""

    PAUSE = "Pause"
    KILL = "Kill"


class InvocationRetryPolicy(RetryPolicy, frozen=True, kw_only=True):
    """Specifies how an invocation is retried, and what happens when the retries run out."""

    on_max_attempts: OnMaxAttempts = OnMaxAttempts.PAUSE
    # Retries stop this long after the invocation last made progress.
    total_ms: int | None = None
    # The maximum random increase of a delay, as a fraction of the delay. None uses the default.
    jitter: float | None = None


class RetryOptions(
    msgspec.Struct, frozen=True, omit_defaults=True, rename={"exponentiation_factor": "factor"}
):
    """The retry settings that a service or handler overrides. None means no override."""

    initial_interval_ms: int | None = None
    exponentiation_factor: float | None = None
    interval_ms_max: int | None = None
    attempts_max: int | None = None
    on_max_attempts: OnMaxAttempts | None = None

    def over(self, policy: InvocationRetryPolicy) -> InvocationRetryPolicy:
        """Returns a copy of ``policy`` with these overrides applied."""
        fields = {name: value for name, value in asdict(self).items() if value is not None}
        return replace(policy, **fields)


class StatePreload(msgspec.Struct, frozen=True):
    """Specifies which state keys are sent to the handler when an attempt starts."""

    # None sends all state, up to the size limit.
    keys: tuple[str, ...] | None = None


class Options(msgspec.Struct, frozen=True, omit_defaults=True):
    """Service or handler settings, declared in a manifest or overridden by an operator."""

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
        """The state to send when an attempt starts, or None to inherit the setting.

        If ``lazy_state`` is False, all state is sent. Otherwise, only ``preloaded_keys`` are sent.
        The setting is inherited if neither field is set.
        """
        if self.lazy_state is False:
            return StatePreload()
        if self.lazy_state or self.preloaded_keys:
            return StatePreload(self.preloaded_keys)
        return None


class InputRules(msgspec.Struct, frozen=True, omit_defaults=True):
    """The constraints on a handler's input, such as its content type."""

    # True if the manifest declares no constraints on the input.
    is_open: bool = False
    required: bool = False
    content_type: str | None = None
    # The schema as JSON text.
    json_schema: bytes | None = None


class OutputRules(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content type and schema of a handler's output."""

    content_type: str | None = None
    sets_content_type_if_empty: bool = False
    # The schema as JSON text.
    json_schema: bytes | None = None


class Handler(msgspec.Struct, frozen=True, omit_defaults=True):
    """A registered handler and its settings."""

    name: str
    # A ``HandlerKind``.
    kind: int
    input: InputRules
    output: OutputRules
    # None inherits the service's visibility.
    public: bool | None = None
    options: Options = Options()
    documentation: str | None = None
    metadata: dict[str, str] = {}


class Service(msgspec.Struct, frozen=True, omit_defaults=True):
    """A revision of a service, with its handlers."""

    name: str
    type: ServiceType
    handlers: dict[str, Handler]
    revision: int = 1
    public: bool = True
    options: Options = Options()
    documentation: str | None = None
    metadata: dict[str, str] = {}
    # For a connected program, the hash of the service as declared, ignoring operators' overrides.
    # Empty if release 0.6.0 or earlier registered the service.
    digest: str = ""
    # The deployment that was the latest until its workers disconnected, and that becomes the latest
    # again if they return. This is meaningful only in the latest revision.
    stands_in_for: str = ""
    # What the code declares for each setting that an operator has overridden. See ``overrides.py``.
    declared: dict[str, SettingValue] = {}


class Function(msgspec.Struct, frozen=True, omit_defaults=True):
    """A version or an alias of an AWS Lambda function."""

    arn: str
    assume_role_arn: str | None = None
    # The compression algorithm that request and response bodies may use.
    compression: str | None = None

    @property
    def region(self) -> str:
        """The function's AWS region, from its ARN."""
        return self.arn.split(":")[3]


class Deployment(msgspec.Struct, frozen=True, omit_defaults=True):
    """A registered endpoint and the service revisions that it serves."""

    id: str
    uri: str
    # ``HTTP/2.0`` or ``HTTP/1.1``.
    http_version: str
    is_bidirectional: bool
    protocol_version_min: int
    protocol_version_max: int
    created_at_ms: int
    services: dict[str, Service]
    sdk_version: str | None = None
    headers: dict[str, str] = {}
    metadata: dict[str, str] = {}
    # If set, ``uri`` and ``http_version`` are empty.
    function: Function | None = None
    # When this program version was first found to be unneeded, or 0. See
    # ``node/workers/retirement.py``.
    unneeded_since_ms: int = 0
    # The services that the program's code no longer has. See ``node/workers/removed_services.py``.
    removed_services: tuple[str, ...] = ()
    # True after a rollback from this program version. See ``node/workers/withdrawal.py``.
    is_withdrawn: bool = False

    @property
    def address(self) -> str:
        """The deployment's URI, or its ARN if it is a Lambda function."""
        return self.uri if self.function is None else self.function.arn


class FormerInput(msgspec.Struct, frozen=True):
    """An input type that a handler used to declare.

    The declaration was in effect until ``until_ms``. See ``input_history.py``.
    """

    until_ms: int
    declared: str


class Registry(msgspec.Struct, frozen=True):
    """All deployments, and the latest revision of each service."""

    deployments: dict[str, Deployment] = {}
    # Maps each service to the ID of the deployment that contains its latest revision.
    latest: dict[str, str] = {}
    # Superseded input declarations by ``Service/handler``, oldest first.
    former_inputs: dict[str, tuple[FormerInput, ...]] = {}

    def service(self, name: str) -> Service | None:
        """Returns the latest revision of a service, or None if it isn't registered."""
        deployment = self.latest.get(name)
        return self.deployments[deployment].services[name] if deployment is not None else None


def declaring(services: Iterable[Service], *prefixes: str) -> set[str]:
    """Finds the handlers that have a metadata key starting with any of ``prefixes``.

    Returns their names in the form ``Service/handler``.
    """
    return {
        f"{service.name}/{handler.name}"
        for service in services
        for handler in service.handlers.values()
        if any(key.startswith(prefixes) for key in handler.metadata)
    }
