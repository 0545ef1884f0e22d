"""Compatibility with the configuration of Restate's server.

Each known Restate key is either translated to a perdure setting or ignored with a notice. Any other
key is treated as a typo.
"""

import re
from collections.abc import Callable
from enum import IntEnum

import msgspec

from perdure.core.variables import is_platform_variable
from perdure.node.config.value_types import BOOLEAN

KeyPath = tuple[str, ...]


class Precedence(IntEnum):
    """Determines which key wins if a setting is specified under more than one name.

    For example, a file may contain both Restate's key and perdure's. The key with the highest
    precedence is used.
    """

    OLD_NAME = 0
    FOREIGN = 1
    OWN = 2
    OVERRIDE = 3


class Translation(msgspec.Struct, frozen=True):
    """Maps a Restate key to a perdure setting."""

    path: KeyPath
    # An optional value conversion. It returns None to leave the setting unchanged, and raises
    # ValueError if the value is invalid.
    convert: Callable[[object], object] | None = None
    precedence: Precedence = Precedence.FOREIGN


def _log_level(raw: object) -> object:
    """Extracts the server's log level from a filter such as ``warn,restate=info``."""
    if not isinstance(raw, str):
        return raw
    level = "info"
    for directive in raw.split(","):
        target, equals, word = directive.strip().rpartition("=")
        if not equals or target in ("restate", "perdure"):
            level = word
            if equals:
                break
    return {"trace": "debug", "warn": "warning", "off": "error"}.get(level.lower(), level)


def _log_colours(raw: object) -> object:
    return "never" if BOOLEAN.parse(raw) else "auto"


def _no_eager_state(raw: object) -> object:
    return 0 if BOOLEAN.parse(raw) else None


_INVOKER = {
    "inactivity-timeout": "inactivity-timeout",
    "abort-timeout": "abort-timeout",
    "concurrent-invocations-limit": "concurrent-invocations-max",
    "message-size-limit": "message-bytes-max",
    "eager-state-size-limit": "eager-state-bytes-max",
    "connect-timeout": "connect-timeout",
    "http2-keep-alive-interval": "keep-alive-interval",
    "http2-keep-alive-timeout": "keep-alive-timeout",
    "additional-request-headers": "additional-request-headers",
    "request-identity-private-key-pem-file": "request-identity-private-key-pem-file",
    "request-compression-threshold": "request-compression-threshold",
    "aws-profile": "aws-profile",
    "aws-assume-role-external-id": "aws-assume-role-external-id",
}
# Older Restate releases had these keys at the top level.
_OLD_INVOKER = (
    "connect-timeout",
    "additional-request-headers",
    "request-identity-private-key-pem-file",
    "request-compression-threshold",
    "aws-profile",
    "aws-assume-role-external-id",
)
_SNAPSHOTS = {
    "destination": "destination",
    "snapshot-interval": "interval",
    "snapshot-interval-num-records": "records",
    "aws-profile": "aws-profile",
    "aws-region": "region",
    "aws-endpoint-url": "endpoint-url",
}
_RETRY = {
    "initial-interval": "initial-interval",
    "exponentiation-factor": "exponentiation-factor",
    "max-interval": "interval-max",
    "max-attempts": "attempts-max",
    "on-max-attempts": "on-max-attempts",
}
_RETENTIONS = ("journal", "idempotency", "workflow-completion")

TRANSLATIONS: dict[KeyPath, Translation] = {
    ("log-filter",): Translation(("log-level",), _log_level),
    ("tracing-services-endpoint",): Translation(
        ("tracing-endpoint",), precedence=Precedence.OVERRIDE
    ),
    ("log-disable-ansi-codes",): Translation(("log-colours",), _log_colours),
    ("worker", "trim-delay-interval"): Translation(("worker", "trim-delay")),
    ("default-num-partitions",): Translation(("worker", "partition-count")),
    ("ingress", "advertised-ingress-endpoint"): Translation(("ingress", "advertised-address")),
    ("ingress", "concurrent-api-requests-limit"): Translation(
        ("ingress", "concurrent-requests-max")
    ),
    ("ingress", "request-size-limit"): Translation(("ingress", "request-bytes-max")),
    ("admin", "concurrent-api-requests-limit"): Translation(("admin", "concurrent-requests-max")),
    ("admin", "query-engine", "memory-size"): Translation(("query", "memory-bytes-max")),
    **{
        ("worker", "invoker", theirs): Translation(("invoker", ours))
        for theirs, ours in _INVOKER.items()
    },
    ("worker", "invoker", "disable-eager-state"): Translation(
        ("invoker", "eager-state-bytes-max"), _no_eager_state, Precedence.OVERRIDE
    ),
    **{
        (name,): Translation(("invoker", name), precedence=Precedence.OLD_NAME)
        for name in _OLD_INVOKER
    },
    **{
        ("http-keep-alive-options", name): Translation(
            ("invoker", f"keep-alive-{name}"), precedence=Precedence.OLD_NAME
        )
        for name in ("interval", "timeout")
    },
    **{
        ("worker", "snapshots", theirs): Translation(("snapshots", ours))
        for theirs, ours in _SNAPSHOTS.items()
    },
    **{
        ("default-retry-policy", theirs): Translation(("retry", ours))
        for theirs, ours in _RETRY.items()
    },
    **{(f"default-{name}-retention",): Translation(("retention", name)) for name in _RETENTIONS},
    **{
        (f"max-{name}-retention",): Translation(("retention", f"{name}-max"))
        for name in _RETENTIONS
    },
}

# Advice for ignored keys whose absence an operator might notice.
CONSEQUENCES: dict[KeyPath, str] = {
    ("worker", "invoker", "http-proxy"): "services are called directly",
    ("http-proxy",): "services are called directly",
    ("advertised-address",): "set cluster.advertised-address instead",
    ("advertised-host",): "set cluster.advertised-address instead",
    ("location",): "set cluster.zone instead",
    ("bind-port",): "set bind-address instead",
    **{
        (listener, name): f"set {listener}.bind-address instead"
        for listener in ("ingress", "admin")
        for name in ("bind-ip", "bind-port")
    },
    ("metadata-client",): "set cluster.members or etcd.endpoints instead",
    ("default-replication",): "set cluster.replication instead",
    ("roles",): "a node has all roles",
    ("ingress", "kafka-clusters"): "create them with `perdure kafka-clusters create`",
    ("listen-mode",): "all ports are TCP",
}

# Tables that are ignored entirely.
_TABLES: tuple[KeyPath, ...] = (
    ("metadata-client",),
    ("metadata-server",),
    ("metadata-store",),
    ("metadata-store-client",),
    ("network-error-retry-policy",),
    ("bifrost",),
    ("log-server",),
    ("networking",),
    ("aws",),
    ("admin", "rate-limiting"),
    ("ingress", "ingestion"),
    ("ingress", "ingestion-api"),
    ("ingress", "kafka-clusters"),
    ("worker", "storage"),
    ("worker", "shuffle"),
    ("worker", "invoker", "rate-limiting"),
)
# This pattern isn't precompiled, because few configurations need it.
_NAMES = (
    r"(rocksdb|gossip|experimental|tracing-json|tokio-console|hlc|metadata)-[a-z0-9-]+"
    r"|tracing-(filter|runtime-endpoint)|http-proxy|no-proxy|initial-max-send-streams"
    r"|roles|location|force-node-id|auto-provision|default-replication|default-log-retention"
    r"|advertised-address|advertised-host|bind-port|listen-mode|use-random-ports"
    r"|initialization-timeout|disable-(prometheus|telemetry|controlled-idempotent-sharding)"
    r"|default-thread-pool-size|storage-(high|low)-priority-bg-threads"
    r"|ingress\.(http2-[a-z0-9-]+|bind-ip|bind-port|listen-mode|use-random-ports|advertised-host)"
    r"|admin\.(disable-web-ui|deployment-routing-headers|heartbeat-interval|log-[a-z0-9-]+"
    r"|storage-[a-z0-9-]+|disable-cluster-controller|bind-ip|bind-port|listen-mode"
    r"|use-random-ports|advertised-host|default-[a-z0-9-]+|query-engine\.(?!memory-size$).+)"
    r"|worker\.(cleanup-interval|internal-queue-length|num-timers-[a-z-]+"
    r"|snapshots\.(?!(?:destination|snapshot-interval(-num-records)?|aws-(profile|region"
    r"|endpoint-url))$)[a-z0-9.-]+"
    r"|experimental-[a-z0-9-]+|max-command-batch-[a-z]+|rule-book-poll-interval"
    r"|[a-z-]+-memory-limit)"
    r"|worker\.invoker\.(http2?-(?!keep-alive-(interval|timeout)$)[a-z0-9-]+|in-memory-queue-length-limit|memory-limit"
    r"|per-invocation-[a-z-]+|message-size-warning"
    r"|request-identity-(?!private)[a-z-]+|max-awaited-future-depth|tmp-dir|no-proxy"
    r"|initial-max-send-streams|(invocation|action)-throttling)"
)
# RESTATE_ variables that configure clients and services rather than the server.
_CLIENT_VARIABLES = (
    r"(ADMIN_URL|INGRESS_URL|HOST|HOST_SCHEME|AUTH_TOKEN|ENVIRONMENT|EDITOR|CONFIG|CLI_\w+|API_\w+"
    r"|IDENTITY_\w+|LOGGING|JOURNAL_\w+|CORE_\w+)"
)


def is_ignored(path: KeyPath) -> bool:
    """Returns whether a key is a Restate setting that has no effect in perdure."""
    if any(path[: len(table)] == table for table in _TABLES):
        return True
    return any(
        re.fullmatch(_NAMES, ".".join(path[:length]), re.ASCII) is not None
        for length in range(1, len(path) + 1)
    )


def consequence(path: KeyPath) -> str:
    """Explains the effect of ignoring a Restate key.

    The result is the end of a notice, and starts with "is ignored:".
    """
    for length in range(len(path), 0, -1):
        if path[:length] in CONSEQUENCES:
            return f"is ignored: {CONSEQUENCES[path[:length]]}"
    return "is ignored: it has no effect here"


def is_setting_variable(stem: str) -> bool:
    """Returns whether the environment variable ``RESTATE_<stem>`` is meant as a server setting.

    The same prefix appears on variables that configure clients or are injected by Kubernetes.
    """
    return not re.fullmatch(_CLIENT_VARIABLES, stem, re.ASCII) and not is_platform_variable(stem)
