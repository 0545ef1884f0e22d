"""Settings of calls from the node to services. Pure."""

from pathlib import Path

import msgspec

from perdure.core.limits import (
    CONCURRENT_INVOCATIONS_MAX,
    CONNECT_TIMEOUT_MS,
    EAGER_STATE_BYTES_MAX,
    FUNCTION_BODY_BYTES_MAX,
    FUNCTION_CALLS_MAX,
    FUNCTION_COMPRESSION_BYTES_MIN,
    KEEP_ALIVE_INTERVAL_MS,
    KEEP_ALIVE_TIMEOUT_MS,
    KIB,
    MESSAGE_BYTES_MAX,
)
from perdure.core.secret import Secret
from perdure.node.config.modes import ALL_NODES
from perdure.node.config.setting_field import setting
from perdure.node.config.value_types import (
    BOOLEAN,
    HEADERS,
    NAME,
    PATH,
    TEXT,
    count,
    duration,
    optional,
    size,
)

_SECOND_MS = 1_000
_MINUTE_MS = 60 * _SECOND_MS
_HOUR_MS = 60 * _MINUTE_MS
_COUNT_MAX = 1_000_000


class InvokerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Calls from the node to services. Services and handlers may override the timeouts."""

    inactivity_timeout_ms: int = setting(
        _MINUTE_MS,
        duration(),
        ALL_NODES,
        "An attempt that is silent for this long is asked to suspend. That happens sooner if it "
        "awaits only later timers, or if its slot is needed. The invocation resumes when something "
        "that it waits for arrives. `0s`: attempts are asked at once.",
    )
    abort_timeout_ms: int = setting(
        10 * _MINUTE_MS,
        duration(),
        ALL_NODES,
        "An attempt that was asked to suspend is aborted and retried if it stays silent for this "
        "long.",
    )
    concurrent_invocations_max: int = setting(
        CONCURRENT_INVOCATIONS_MAX,
        count(1, _COUNT_MAX),
        ALL_NODES,
        "Maximum number of invocations that one partition runs at once. Further ones wait. Each "
        "handler may always run a tenth of this number, even if that exceeds the limit, so that a "
        "slow handler can't block the others.",
    )
    journal_entries_max: int | None = setting(
        None,
        optional(count(2, 1_000_000_000), "unlimited"),
        ALL_NODES,
        "An invocation is paused when its journal has this many entries. Running steps finish "
        "first. A step, a sleep or a call adds two or three entries.",
    )
    message_bytes_max: int = setting(
        MESSAGE_BYTES_MAX,
        size(1 * KIB, MESSAGE_BYTES_MAX),
        ALL_NODES,
        "Largest message accepted from a service. An attempt that sends a larger one fails.",
    )
    eager_state_bytes_max: int = setting(
        EAGER_STATE_BYTES_MAX,
        size(0, EAGER_STATE_BYTES_MAX),
        ALL_NODES,
        "How much of an object's state is sent at the start of an attempt. The service fetches "
        "the rest when it needs it.",
    )
    connect_timeout_ms: int = setting(
        CONNECT_TIMEOUT_MS,
        duration(1, _HOUR_MS),
        ALL_NODES,
        "Timeout for connecting to a service, including the TLS handshake.",
    )
    allow_link_local: bool = setting(
        False,
        BOOLEAN,
        ALL_NODES,
        "Allow services at link-local addresses (169.254.0.0/16, fe80::/10). Clouds serve the "
        "credentials of a machine there, so such addresses are refused by default.",
    )
    tls_authority_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        ALL_NODES,
        "PEM file with the certificates of authorities that sign those of your services. They are "
        "trusted beside the system's.",
    )
    tls_certificate_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        ALL_NODES,
        "PEM file with the certificate that the node shows to services that ask for one.",
    )
    tls_key_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        ALL_NODES,
        "PEM file with the private key of that certificate, without a password.",
    )
    keep_alive_interval_ms: int = setting(
        KEEP_ALIVE_INTERVAL_MS,
        duration(_SECOND_MS, _HOUR_MS),
        ALL_NODES,
        "How often an HTTP/2 connection with running attempts is tested by a ping.",
    )
    keep_alive_timeout_ms: int = setting(
        KEEP_ALIVE_TIMEOUT_MS,
        duration(_SECOND_MS, _HOUR_MS),
        ALL_NODES,
        "Time to respond to a ping. After it, new attempts use other connections. Running attempts "
        "fail if the service's machine doesn't respond either. If it does, the service is only "
        "busy, and `invoker.abort-timeout` decides. Only Linux can distinguish the two: on other "
        "systems, attempts fail in both cases.",
    )
    additional_request_headers: tuple[tuple[str, Secret[str]], ...] = setting(
        (), HEADERS, ALL_NODES, "Additional headers of every request to services."
    )
    request_identity_private_key_pem_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        ALL_NODES,
        "File with a private key that signs every request to services. `perdure identity create` "
        "creates one. `none`: requests are not signed.",
    )
    lambda_calls_max: int = setting(
        FUNCTION_CALLS_MAX,
        count(1, 10_000),
        ALL_NODES,
        "Maximum number of concurrent calls to AWS Lambda functions. Further calls wait.",
    )
    request_compression_threshold: int = setting(
        FUNCTION_COMPRESSION_BYTES_MIN,
        size(0, FUNCTION_BODY_BYTES_MAX),
        ALL_NODES,
        "Requests to AWS Lambda functions are compressed from this size on, if the service's SDK "
        "supports it.",
    )
    aws_profile: str | None = setting(
        None,
        optional(NAME, "none"),
        ALL_NODES,
        "Profile in the AWS configuration files with the credentials for Lambda functions. `none`: "
        "credentials come from the environment.",
    )
    aws_assume_role_external_id: str | None = setting(
        None,
        optional(TEXT, "none"),
        ALL_NODES,
        "External ID that is sent to AWS when a deployment names a role to assume.",
    )
