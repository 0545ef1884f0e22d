"""The ``[invoker]`` configuration table, which controls calls from the node to services."""

from pathlib import Path

import msgspec

from perdure.core.limits import (
    CONCURRENT_INVOCATIONS_MAX,
    CONNECT_TIMEOUT_MS,
    EAGER_STATE_BYTES_MAX,
    FUNCTION_BODY_BYTES_MAX,
    FUNCTION_CALLS_MAX,
    KEEP_ALIVE_INTERVAL_MS,
    KEEP_ALIVE_TIMEOUT_MS,
    KIB,
    MESSAGE_BYTES_MAX,
    MIB,
)
from perdure.core.secret import Secret
from perdure.node.config.modes import ALL_NODES, SERVERS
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

# The default compression threshold. Compressing smaller requests isn't worthwhile.
FUNCTION_COMPRESSION_BYTES_MIN = 4 * MIB


_SECOND_MS = 1_000
_MINUTE_MS = 60 * _SECOND_MS
_HOUR_MS = 60 * _MINUTE_MS
_COUNT_MAX = 1_000_000


class InvokerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """How the node calls your services. Services and handlers can override the timeouts."""

    inactivity_timeout_ms: int = setting(
        _MINUTE_MS,
        duration(),
        ALL_NODES,
        "How long an attempt can be inactive before it is asked to suspend. It is asked sooner if "
        "it is only waiting for timers that fire later, or if its slot is needed. The invocation "
        "resumes when something that it is waiting for completes. With `0s`, attempts are asked "
        "to suspend immediately.",
    )
    abort_timeout_ms: int = setting(
        10 * _MINUTE_MS,
        duration(),
        ALL_NODES,
        "How long an attempt can remain inactive after being asked to suspend. After this "
        "timeout, it is aborted and retried.",
    )
    concurrent_invocations_max: int = setting(
        CONCURRENT_INVOCATIONS_MAX,
        count(1, _COUNT_MAX),
        ALL_NODES,
        "Maximum number of concurrent invocations per partition. Additional invocations are "
        "queued. To prevent a slow handler from blocking the others, every handler can always use "
        "a tenth of this number, even if the total then exceeds the limit.",
    )
    journal_entries_max: int | None = setting(
        None,
        optional(count(2, 1_000_000_000), "unlimited"),
        ALL_NODES,
        "Pause an invocation when its journal reaches this many entries. Steps that are already "
        "running finish first. Each step, sleep or call adds two or three entries.",
    )
    missing_host_timeout_ms: int | None = setting(
        None,
        optional(duration(_SECOND_MS), "never"),
        SERVERS,
        "How long a sticky invocation's host can be without a worker before it counts as gone. An "
        "invocation that is cancelled, replaced or past its deadline then ends without cleanup. "
        "Other invocations continue to wait for the host.",
    )
    background_check: bool = setting(
        True,
        BOOLEAN,
        SERVERS,
        "When a new version of a program is deployed, check in the background that it is "
        "compatible with in-flight invocations. The check runs on one of the new workers.",
    )
    message_bytes_max: int = setting(
        MESSAGE_BYTES_MAX,
        size(1 * KIB, MESSAGE_BYTES_MAX),
        ALL_NODES,
        "Maximum size of a message from a service. An attempt fails if it sends a larger message.",
    )
    eager_state_bytes_max: int = setting(
        EAGER_STATE_BYTES_MAX,
        size(0, EAGER_STATE_BYTES_MAX),
        ALL_NODES,
        "Maximum amount of an object's state to send at the start of an attempt. The service "
        "fetches the rest on demand.",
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
        "Allow services at link-local addresses (169.254.0.0/16, fe80::/10). These addresses are "
        "rejected by default, because cloud providers use them to serve instance credentials.",
    )
    tls_authority_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        ALL_NODES,
        "A PEM file containing the certificate authorities (CAs) that sign your services' "
        "certificates. They are trusted in addition to the system's CAs.",
    )
    tls_certificate_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        ALL_NODES,
        "A PEM file containing the client certificate that the node presents to services that "
        "request one.",
    )
    tls_key_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        ALL_NODES,
        "A PEM file containing the private key for the client certificate. The key must not be "
        "password-protected.",
    )
    keep_alive_interval_ms: int = setting(
        KEEP_ALIVE_INTERVAL_MS,
        duration(_SECOND_MS, _HOUR_MS),
        ALL_NODES,
        "How often to send a ping on HTTP/2 connections that have running attempts.",
    )
    keep_alive_timeout_ms: int = setting(
        KEEP_ALIVE_TIMEOUT_MS,
        duration(_SECOND_MS, _HOUR_MS),
        ALL_NODES,
        "How long to wait for the response to a ping. After this timeout, new attempts use other "
        "connections, and running attempts fail if the service's machine is also unresponsive. If "
        "the machine still responds, the service is assumed to be busy, and "
        "`invoker.abort-timeout` applies. This distinction is only possible on Linux; on other "
        "systems, the attempts fail in both cases.",
    )
    additional_request_headers: tuple[tuple[str, Secret[str]], ...] = setting(
        (), HEADERS, ALL_NODES, "Additional headers to send with every request to a service."
    )
    request_identity_private_key_pem_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        ALL_NODES,
        "A file containing the private key used to sign requests to services. You can generate "
        "one with `perdure identity create`. With `none`, requests are not signed.",
    )
    lambda_calls_max: int = setting(
        FUNCTION_CALLS_MAX,
        count(1, 10_000),
        ALL_NODES,
        "Maximum number of concurrent calls to AWS Lambda functions. Additional calls are queued.",
    )
    request_compression_threshold: int = setting(
        FUNCTION_COMPRESSION_BYTES_MIN,
        size(0, FUNCTION_BODY_BYTES_MAX),
        ALL_NODES,
        "Compress requests to AWS Lambda functions if they are at least this large and the "
        "service's SDK supports compression.",
    )
    aws_profile: str | None = setting(
        None,
        optional(NAME, "none"),
        ALL_NODES,
        "The AWS profile that provides credentials for calling Lambda functions. With `none`, "
        "credentials are read from the environment.",
    )
    aws_assume_role_external_id: str | None = setting(
        None,
        optional(TEXT, "none"),
        ALL_NODES,
        "The external ID to send to AWS when a deployment specifies a role to assume.",
    )
