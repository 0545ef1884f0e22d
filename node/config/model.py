"""All settings of a node: key, default, unit, bounds and meaning of each.

The node reads the values from these classes. Parsing, ``perdure config`` and docs/configuration.md
use the same definitions as a table, ``settings()``. A setting's key is the name of its field in
kebab case without the unit: ``abort_timeout_ms`` is ``abort-timeout``. Nested classes are tables
of the file, and their docstrings are printed on the page. Pure.
"""

from collections.abc import Iterator
from pathlib import Path

import msgspec
import msgspec.structs

from perdure.cluster.protocol.trim_policy import DurabilityMode
from perdure.core.limits import (
    KIB,
    MESSAGE_BYTES_MAX,
    PARTITIONS_CLUSTER,
    PARTITIONS_MAX,
    PARTITIONS_SINGLE_NODE,
    QUERY_MEMORY_BYTES,
    QUERY_MEMORY_BYTES_MAX,
    QUERY_MEMORY_BYTES_MIN,
    QUERY_TIMEOUT_MS,
    QUERY_TIMEOUT_MS_MAX,
    SERVER_IDLE_MS,
    SNAPSHOTS_RETAINED_MAX,
    WORKERS_MAX,
)
from perdure.core.secret import Secret
from perdure.node.access.register import Door
from perdure.node.config.cluster_settings import ClusterConfig, EtcdConfig
from perdure.node.config.enums import (
    AuditDestination,
    HttpCore,
    LogColours,
    LogFormat,
    LogLevel,
    MetricsAccess,
    UiColour,
    UiMode,
)
from perdure.node.config.invoker_settings import InvokerConfig
from perdure.node.config.modes import ALL_NODES, PROCESS_GROUPS, SERVERS, Applies, Mode, Risk
from perdure.node.config.setting_field import Declaration, setting
from perdure.node.config.stream_settings import StreamsConfig
from perdure.node.config.tls_settings import TlsConfig
from perdure.node.config.value_types import (
    ADDRESS,
    BOOLEAN,
    CERTIFICATE_NAMES,
    COLLECTOR,
    DESTINATION,
    HEADER_NAMES,
    HEADERS,
    HOST,
    LINKS,
    NAME,
    PATH,
    TEXT,
    URL,
    Kind,
    choice,
    count,
    duration,
    factor,
    optional,
    size,
)
from perdure.node.config.values import Address
from perdure.node.registry.model import InvocationRetryPolicy, OnMaxAttempts

_SECOND_MS = 1_000
_MINUTE_MS = 60 * _SECOND_MS
_HOUR_MS = 60 * _MINUTE_MS
_DAY_MS = 24 * _HOUR_MS
_COUNT_MAX = 1_000_000
_WRITING = SERVERS.given("snapshots.destination")
_S3 = SERVERS.given("snapshots.destination=s3://", "cluster.restore-from=s3://")
_PAGES = ALL_NODES.without("ui.mode=off")


class Setting(msgspec.Struct, frozen=True):
    """One setting. ``path``: its key, by parts; ``field_path``: where ``Config`` has the value."""

    path: tuple[str, ...]
    field_path: tuple[str, ...]
    kind: Kind[object]
    default: object
    applies: Applies
    meaning: str

    @property
    def key(self) -> str:
        """The full key, such as ``ingress.bind-address``."""
        return ".".join(self.path)

    @property
    def variable(self) -> str:
        """The environment variable that sets it."""
        return "PERDURE_" + variable_stem(self.path)


def variable_stem(path: tuple[str, ...]) -> str:
    """Returns the name of a setting's environment variable, without the prefix."""
    return "__".join(part.replace("-", "_").upper() for part in path)


class IngressConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The HTTP port through which clients call services."""

    bind_address: Address = setting(
        Address("127.0.0.1", 8080),
        ADDRESS,
        ALL_NODES,
        "Address on which the ingress listens for calls. If the environment variable `PORT` is "
        "set, it replaces the default port.",
    )
    advertised_address: str | None = setting(
        None,
        optional(URL, "auto"),
        ALL_NODES,
        "URL at which clients reach the ingress. `/version` and OpenAPI documents show it. "
        "`auto`: derived from the bind address.",
    )
    concurrent_requests_max: int | None = setting(
        None,
        optional(count(1, _COUNT_MAX), "unlimited"),
        ALL_NODES,
        "Maximum number of concurrent requests, including those that wait for a result. Further "
        "requests get status 429.",
    )
    request_bytes_max: int = setting(
        MESSAGE_BYTES_MAX,
        size(1 * KIB, MESSAGE_BYTES_MAX),
        ALL_NODES,
        "Largest request body. Larger ones get status 413.",
    )
    cors: bool = setting(
        True,
        BOOLEAN,
        ALL_NODES.guarding(Risk.INGRESS),
        "Allow scripts of any web origin to call the ingress, with credentials (CORS).",
    )
    access: Door = setting(
        Door.AUTO,
        choice(Door),
        ALL_NODES.guarding(Risk.INGRESS),
        "`closed`: callers need an API key. `open`: they need none. `auto`: open, until `perdure "
        "auth close ingress`.",
    )
    headers_not_recorded: tuple[str, ...] = setting(
        (),
        HEADER_NAMES,
        ALL_NODES,
        "Headers of calls and webhooks that are left out of journals, such as `cookie`. Handlers "
        "don't get them either.",
    )


class AdminConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The admin API: registration of services, management of invocations and state, SQL."""

    bind_address: Address = setting(
        Address("127.0.0.1", 9070), ADDRESS, ALL_NODES, "Address on which the admin API listens."
    )
    advertised_address: str | None = setting(
        None,
        optional(URL, "auto"),
        ALL_NODES,
        "URL at which operators and tools reach the admin API. It may have a path, which a proxy "
        "passes on or removes. `auto`: derived from the bind address.",
    )
    concurrent_requests_max: int | None = setting(
        None,
        optional(count(1, _COUNT_MAX), "unlimited"),
        ALL_NODES,
        "Maximum number of concurrent requests. Further requests get status 429.",
    )
    access: Door = setting(
        Door.AUTO,
        choice(Door),
        ALL_NODES.guarding(Risk.ADMIN),
        "`closed`: callers need an API key. `open`: they need none, and may do everything. `auto`: "
        "open on loopback, and closed on a network, until `perdure auth open admin` or `close "
        "admin`. On a network it is also open if an earlier release has made the cluster.",
    )


class WorkerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Partitions and their logs."""

    partition_count: int | None = setting(
        None,
        optional(count(1, PARTITIONS_MAX), "auto"),
        ALL_NODES,
        f"Number of partitions. `auto`: {PARTITIONS_CLUSTER} for a cluster, and "
        f"{PARTITIONS_SINGLE_NODE} for a single machine. It is read only when a node or cluster is "
        "created: existing, restored and promoted data keeps its number. To increase it later, use "
        "`perdure snapshots split`.",
    )
    durability_mode: DurabilityMode | None = setting(
        None,
        optional(choice(DurabilityMode), "auto"),
        PROCESS_GROUPS,
        "In a cluster: when records may be deleted from the log.\n\n"
        "- `replica-set-only`: when the tables of all replicas have them. A replica that has been "
        "dead for a day doesn't count if `cluster.replication` replicas have the records.\n"
        "- `snapshot-only`: when all retained snapshots have them.\n"
        "- `snapshot-and-replica-set`: when the snapshots and all replicas have them.\n"
        "- `balanced`: like the previous, but a replica that has been dead for a day doesn't "
        "count. While the log takes more than 16 GiB, neither snapshots nor dead replicas count.\n"
        "- `none`: never.\n"
        "- `auto`: `balanced` with a `snapshots.destination`, otherwise `replica-set-only`.",
    )
    trim_delay_ms: int | None = setting(
        None,
        optional(duration(), "auto"),
        PROCESS_GROUPS,
        "How long records stay in the log after they may be deleted. A replica that was only "
        "briefly away then still finds the records it needs. `auto`: 10 minutes in the modes that "
        "use snapshots, otherwise 10 seconds. Less than 10 seconds acts as 10 seconds.",
    )
    log_verify_interval_ms: int | None = setting(
        _DAY_MS,
        optional(duration(_SECOND_MS), "never"),
        PROCESS_GROUPS,
        "In a cluster: how often the leader of a partition compares the replicas of its log and of "
        "its tables, by digest and in the background. `perdure log verify` compares them at once.",
    )


class SnapshotsConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Snapshots: copies of all state in an object store, from which a node can be restored."""

    destination: str | None = setting(
        None,
        optional(DESTINATION, "none"),
        SERVERS,
        "Where snapshots are stored: `s3://bucket/prefix`, in S3 or a compatible store (needs `pip "
        "install 'perdure[s3]'`), or `file:///directory`. Each cluster needs a destination of its "
        "own. `none`: no snapshots are taken.",
    )
    interval_ms: int | None = setting(
        15 * _MINUTE_MS,
        optional(duration(_SECOND_MS), "never"),
        _WRITING,
        "A snapshot is taken this long after the last one, if there are new records. `never`: "
        "snapshots are taken only because of `snapshots.records`, or on request.",
    )
    records: int | None = setting(
        100_000,
        optional(count(1, 1_000_000_000), "unlimited"),
        _WRITING,
        "A snapshot is taken when a partition has this many records since its last one.",
    )
    retain: int = setting(
        2,
        count(1, SNAPSHOTS_RETAINED_MAX),
        _WRITING,
        "Number of snapshots that are kept. Older ones are deleted.",
    )
    endpoint_url: str | None = setting(
        None,
        optional(URL, "auto"),
        _S3,
        "URL of the object store. `auto`: AWS S3 in `snapshots.region`.",
    )
    region: str | None = setting(
        None,
        optional(NAME, "auto"),
        _S3,
        "AWS region of the bucket. `auto`: the region comes from the environment.",
    )
    path_style: bool = setting(
        False,
        BOOLEAN,
        _S3,
        "Send the bucket's name in the path of requests instead of the host name. Many stores "
        "other than AWS need this.",
    )
    aws_profile: str | None = setting(
        None,
        optional(NAME, "none"),
        _S3,
        "Profile in the AWS configuration files with the store's credentials. `none`: credentials "
        "come from the environment.",
    )
    key_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        SERVERS.given("snapshots.destination", "cluster.restore-from"),
        "File with keys that encrypt snapshots before they leave the node: 32 bytes in base64 on "
        "each line, as from `openssl rand -base64 32`. The first key encrypts, all of them "
        "decrypt. `none`: snapshots are not encrypted.",
    )


class QueryConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Limits of a single SQL query."""

    timeout_ms: int = setting(
        QUERY_TIMEOUT_MS,
        duration(_SECOND_MS, QUERY_TIMEOUT_MS_MAX),
        ALL_NODES,
        "Queries that take longer are cancelled. The time to send the result to the client counts.",
    )
    memory_bytes_max: int = setting(
        QUERY_MEMORY_BYTES,
        size(QUERY_MEMORY_BYTES_MIN, QUERY_MEMORY_BYTES_MAX),
        ALL_NODES,
        "Memory that a query may use to sort, group and join rows. A query that needs more fails.",
    )


class RetentionConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Retention of ended invocations. Services and handlers may override it, up to the limits."""

    journal_ms: int = setting(
        _DAY_MS,
        duration(),
        ALL_NODES,
        "How long an invocation's journal is kept. `0s`: it is deleted when the invocation ends.",
    )
    idempotency_ms: int = setting(
        _DAY_MS,
        duration(),
        ALL_NODES,
        "How long the result of a call with an idempotency key is kept. Repeated calls get the "
        "same result during this time.",
    )
    workflow_completion_ms: int = setting(
        _DAY_MS,
        duration(),
        ALL_NODES,
        "How long the result, state and promises of a workflow are kept.",
    )
    journal_ms_max: int | None = setting(
        None,
        optional(duration(), "unlimited"),
        ALL_NODES,
        "Upper limit for the journal retention that services and handlers set.",
    )
    idempotency_ms_max: int | None = setting(
        None,
        optional(duration(), "unlimited"),
        ALL_NODES,
        "Upper limit for the idempotency retention that services and handlers set.",
    )
    workflow_completion_ms_max: int | None = setting(
        None,
        optional(duration(), "unlimited"),
        ALL_NODES,
        "Upper limit for the workflow retention that services and handlers set.",
    )


class RetryConfig(InvocationRetryPolicy, frozen=True, kw_only=True):
    """Retries of failed attempts. Services and handlers may override these values."""

    initial_interval_ms: int = setting(
        500, duration(1, _DAY_MS), ALL_NODES, "Delay before the first retry."
    )
    exponentiation_factor: float = setting(
        2.0, factor(1, 100), ALL_NODES, "Each delay is the previous one, multiplied by this factor."
    )
    interval_ms_max: int | None = setting(
        _MINUTE_MS,
        optional(duration(1), "unlimited"),
        ALL_NODES,
        "Longest delay between two attempts.",
    )
    attempts_max: int | None = setting(
        70,
        optional(count(1, _COUNT_MAX), "unlimited"),
        ALL_NODES,
        "Maximum number of attempts, including the first.",
    )
    on_max_attempts: OnMaxAttempts = setting(
        OnMaxAttempts.PAUSE,
        choice(OnMaxAttempts),
        ALL_NODES,
        "What happens when the last attempt fails. `pause`: the invocation waits for an operator. "
        "`kill`: it ends with the failure.",
    )


class AuthConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Callers of the ingress and the admin API. [Security](security.md) explains it."""

    access_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        ALL_NODES.guarding(Risk.INGRESS | Risk.ADMIN),
        "A TOML file with API keys, as digests, and doors. Its entries win over those that "
        "`perdure auth` commands make. Changes have an effect within 10 seconds.",
    )
    key_lifetime_ms_max: int | None = setting(
        None,
        optional(duration(_HOUR_MS), "unlimited"),
        ALL_NODES,
        "Longest lifetime of new API keys. Keys that are made or rolled without an expiry get it.",
    )


class AuditConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The log of what callers do through the admin API. [Audit log](audit-log.md) explains it."""

    destination: AuditDestination = setting(
        AuditDestination.FILE,
        choice(AuditDestination),
        SERVERS,
        "`file`: the log is in the node's folder. `stderr`: the node also writes its lines to "
        "stderr, for a program that collects them.",
    )


class UiConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The web UI, which the admin port serves at `/ui/`."""

    mode: UiMode = setting(
        UiMode.FULL,
        choice(UiMode),
        ALL_NODES,
        "`full`: pages can do what the admin API can. `read-only`: pages show everything, and "
        "change nothing. `off`: there are no pages.",
    )
    label: str | None = setting(
        None,
        optional(TEXT, "none"),
        _PAGES,
        "Text beside the name of the cluster on every page, such as `production`.",
    )
    colour: UiColour = setting(
        UiColour.GREY,
        choice(UiColour),
        _PAGES.given("ui.label"),
        "Colour of the label, which distinguishes clusters.",
    )
    hosts: tuple[str, ...] = setting(
        (),
        CERTIFICATE_NAMES,
        ALL_NODES,
        "Further names under which browsers reach the admin port, such as a proxy's. Changes from "
        "pages of other sites are refused with REQ0014.",
    )
    links: tuple[tuple[str, str], ...] = setting(
        (),
        LINKS,
        _PAGES,
        "Links to other tools, as names and URLs. These words in a URL are replaced: "
        "`{invocation}`, `{service}`, `{handler}`, `{key}`, `{deployment}`, `{trace}`, `{from}`, "
        "`{to}`.",
    )
    decoder_url: str | None = setting(
        None,
        optional(URL, "none"),
        _PAGES,
        "URL of a service of yours that decodes encrypted values. Browsers call it, so the node "
        "never sees decoded values.",
    )


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """The complete configuration. Immutable; ``resolution.Loaded`` has the source of each value."""

    node_name: str = setting(
        "node-1",
        NAME,
        Applies(Mode.SINGLE | Mode.CLUSTER),
        "Name of the node, and of its folder in the data directory. The default isn't the host "
        "name, so that a replaced container finds its data again.",
    )
    cluster_name: str = setting(
        "localcluster",
        NAME,
        SERVERS,
        "Name of the cluster. A node refuses to start on the data directory of another cluster. "
        "Services receive the name with each request.",
    )
    base_dir: Path = setting(
        Path("perdure-data"),
        PATH,
        ALL_NODES,
        "The data directory. A relative path starts at the working directory.",
    )
    engine_processes: int = setting(
        1,
        count(1, WORKERS_MAX),
        SERVERS,
        "Number of processes that `perdure server` and `perdure up` run on this machine. Each uses "
        "one CPU core. In a cluster, you can raise it with a restart, and lower it after a drain. "
        "Otherwise it can't change once the data directory exists.",
    )
    lock_timeout_ms: int | None = setting(
        None,
        optional(duration(0, _DAY_MS), "auto"),
        SERVERS,
        "How long a starting node waits for another process to release the data directory. "
        "`auto`: 90 seconds, or not at all if stderr is a terminal.",
    )
    bind_ip: str | None = setting(
        None,
        optional(HOST, "none"),
        ALL_NODES,
        "Host for all ports without a bind address of their own. In containers: `*`, for all.",
    )
    bind_address: Address = setting(
        Address("127.0.0.1", 5122), ADDRESS, SERVERS, "Address of health checks and metrics."
    )
    metrics_access: MetricsAccess = setting(
        MetricsAccess.OPEN,
        choice(MetricsAccess),
        SERVERS,
        "`closed`: `/metrics` needs an API key with the right `look`. Health checks never do.",
    )
    shutdown_timeout_ms: int = setting(
        _MINUTE_MS,
        duration(0, _DAY_MS),
        Applies(SERVERS.modes, with_program=False),
        "How long a shutdown waits for running requests to finish. Half a minute more is needed to "
        "hand over partitions and write tables: let service managers wait for both.",
    )
    read_only: bool = setting(
        False,
        BOOLEAN,
        ALL_NODES,
        "Reject calls and other changes to the partitions, and don't run invocations, timers, "
        "schedules or subscriptions. Queries and snapshots still work. Set it on all nodes to "
        "inspect restored data before anything runs, or before you take a final snapshot.",
    )
    log_level: LogLevel = setting(
        LogLevel.INFO,
        choice(LogLevel),
        ALL_NODES,
        "Events of this level and above are written to stderr.",
    )
    log_format: LogFormat = setting(
        LogFormat.PRETTY,
        choice(LogFormat),
        ALL_NODES,
        "Format of log events. `json`: a JSON object per line. `compact`: a line of text for each. "
        "`pretty`: the same, with exceptions on lines of their own.",
    )
    log_colours: LogColours = setting(
        LogColours.AUTO,
        choice(LogColours),
        ALL_NODES.without("log-format=json"),
        "Whether log lines are coloured. `auto`: on a terminal, unless `NO_COLOR` is set.",
    )
    tracing_endpoint: str | None = setting(
        None,
        optional(COLLECTOR, "none"),
        ALL_NODES,
        "URL of the OpenTelemetry collector that receives traces. `http://` and `https://` leave "
        "the protocol open: the node tries OTLP over HTTP and gRPC, and logs which one works. "
        "`grpc://` and `grpcs://` mean gRPC. `otlp+http://` and a path such as `/v1/traces` mean "
        "HTTP. Needs `pip install 'perdure[traces]'`. `none`: no traces are sent.",
    )
    tracing_headers: tuple[tuple[str, Secret[str]], ...] = setting(
        (),
        HEADERS,
        ALL_NODES.given("tracing-endpoint"),
        "Headers of requests to the collector, such as credentials.",
    )
    http_core: HttpCore = setting(
        HttpCore.AUTO,
        choice(HttpCore),
        ALL_NODES,
        "The HTTP implementation: `zttp` (native code, faster) or `hyper` (pure Python). `auto`: "
        "`zttp` if it is installed.",
    )
    http_idle_timeout_ms: int = setting(
        SERVER_IDLE_MS,
        duration(_SECOND_MS),
        ALL_NODES,
        "HTTP connections without requests are closed after this time. Choose more than the load "
        "balancer in front of the node has for its connections.",
    )
    auth: AuthConfig = AuthConfig()
    ingress: IngressConfig = IngressConfig()
    admin: AdminConfig = AdminConfig()
    tls: TlsConfig = TlsConfig()
    audit: AuditConfig = AuditConfig()
    ui: UiConfig = UiConfig()
    worker: WorkerConfig = WorkerConfig()
    invoker: InvokerConfig = InvokerConfig()
    streams: StreamsConfig = StreamsConfig()
    query: QueryConfig = QueryConfig()
    cluster: ClusterConfig = ClusterConfig()
    etcd: EtcdConfig = EtcdConfig()
    retention: RetentionConfig = RetentionConfig()
    retry: RetryConfig = RetryConfig()
    snapshots: SnapshotsConfig = SnapshotsConfig()

    @property
    def is_clustered(self) -> bool:
        """True if a cluster is configured, rather than a single node."""
        return bool(self.cluster.members or self.etcd.endpoints)

    @property
    def initial_partition_count(self) -> int:
        """The number of partitions if this configuration creates a node or cluster."""
        default = PARTITIONS_CLUSTER if self.is_clustered else PARTITIONS_SINGLE_NODE
        return self.worker.partition_count or default

    @property
    def has_tls(self) -> bool:
        """True if clients can use TLS on the node's ports."""
        return self.tls.certificate_file is not None


TABLES: dict[str, type[msgspec.Struct]] = {
    "ingress": IngressConfig,
    "admin": AdminConfig,
    "tls": TlsConfig,
    "auth": AuthConfig,
    "audit": AuditConfig,
    "ui": UiConfig,
    "worker": WorkerConfig,
    "invoker": InvokerConfig,
    "streams": StreamsConfig,
    "query": QueryConfig,
    "cluster": ClusterConfig,
    "etcd": EtcdConfig,
    "retention": RetentionConfig,
    "retry": RetryConfig,
    "snapshots": SnapshotsConfig,
}


def settings() -> Iterator[Setting]:
    """Yields all settings in the order of the classes, the top level first."""
    yield from _rows(Config, ())
    for name, table in TABLES.items():
        yield from _rows(table, (name,))


def advertised(explicit: str | None, address: Address, port: int, *, has_tls: bool = False) -> str:
    """Returns the URL to publish for a listener: ``explicit``, or else one with ``port``."""
    if explicit is not None:
        return explicit
    return f"{'https' if has_tls else 'http'}://{Address(address.reachable_host, port)}/"


def _rows(table: type[msgspec.Struct], prefix: tuple[str, ...]) -> Iterator[Setting]:
    for field in msgspec.structs.fields(table):
        declared = field.default_factory
        if not isinstance(declared, Declaration):
            continue  # a nested table
        key = "-".join(part for part in field.name.split("_") if part != "ms")
        yield Setting(
            path=(*prefix, key),
            field_path=(*prefix, field.name),
            kind=declared.kind,
            default=declared.default,
            applies=declared.applies,
            meaning=declared.meaning,
        )
