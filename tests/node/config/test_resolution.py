"""Resolving the configuration: precedence and sources of values, errors, keys of Restate."""

from collections.abc import Mapping
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import astuple, replace
from tests.node.config.loading import Flags, load
from tests.system.namespaces.compose import read_image
from tools.repository import ROOT

from perdure.core.errors import InvalidConfiguration
from perdure.core.limits import MIB
from perdure.core.secret import Secret
from perdure.node.config.enums import HttpCore, LogColours, LogLevel
from perdure.node.config.model import Config, Setting, advertised, settings
from perdure.node.config.resolution import SETTINGS, SourceKind
from perdure.node.config.restate_keys import TRANSLATIONS, is_ignored
from perdure.node.config.service_defaults import to_defaults
from perdure.node.config.values import Address
from perdure.node.registry.catalogue import Defaults
from perdure.node.registry.model import OnMaxAttempts


def error_message(
    toml: str | None = None, env: Mapping[str, str] | None = None, flags: Flags | None = None
) -> str:
    with pytest.raises(InvalidConfiguration) as caught:
        load(toml, env, flags)
    return caught.value.message


# --- Precedence ---------------------------------------------------------------------------------

FOREIGN_FILE = 'default-journal-retention = "1s"\n'
OWN_FILE = '[retention]\njournal = "2s"\n'
FOREIGN_VARIABLE = {"RESTATE_DEFAULT_JOURNAL_RETENTION": "3s"}
OWN_VARIABLE = {"PERDURE_RETENTION__JOURNAL": "4s"}
FLAG = {("retention", "journal"): ("5s", "--journal-retention")}


@pytest.mark.parametrize(
    ("toml", "env", "flags", "milliseconds", "kind", "where"),
    [
        (None, {}, {}, 86_400_000, SourceKind.DEFAULT, "default"),
        (FOREIGN_FILE, {}, {}, 1_000, SourceKind.FILE, "perdure.toml:1"),
        (FOREIGN_FILE + OWN_FILE, {}, {}, 2_000, SourceKind.FILE, "perdure.toml:3"),
        (FOREIGN_FILE + OWN_FILE, FOREIGN_VARIABLE, {}, 3_000, SourceKind.ENVIRONMENT,
         "RESTATE_DEFAULT_JOURNAL_RETENTION"),
        (OWN_FILE, FOREIGN_VARIABLE | OWN_VARIABLE, {}, 4_000, SourceKind.ENVIRONMENT,
         "PERDURE_RETENTION__JOURNAL"),
        (OWN_FILE, FOREIGN_VARIABLE | OWN_VARIABLE, FLAG, 5_000, SourceKind.FLAG,
         "--journal-retention"),
    ],
)  # fmt: skip
def test_later_source_wins_and_is_recorded(
    toml: str | None,
    env: Mapping[str, str],
    flags: Flags,
    milliseconds: int,
    kind: SourceKind,
    where: str,
) -> None:
    loaded = load(toml, env, flags)
    found = {setting.key: (value, source) for setting, value, source in loaded.rows()}
    value, source = found["retention.journal"]
    assert value == loaded.config.retention.journal_ms == milliseconds
    assert (source.kind, source.name) == (kind, where)


def test_no_sources_give_defaults() -> None:
    loaded = load()
    assert loaded.config == Config()
    assert {source.kind for _, _, source in loaded.rows()} == {SourceKind.DEFAULT}
    assert loaded.notices == ()


def test_config_is_immutable() -> None:
    with pytest.raises(AttributeError, match="immutable"):
        load().config.node_name = "other"


# Headers are masked when they are shown; they have a test of their own.
WRITABLE = [row for row in settings() if row.kind.name != "headers"]


@pytest.mark.slow
@pytest.mark.parametrize("row", WRITABLE, ids=[row.key for row in WRITABLE])
def test_shown_default_parses_back_from_every_source(row: Setting) -> None:
    text = row.kind.show(row.default)
    *tables, key = row.path
    toml = "".join(f"[{table}]\n" for table in tables) + f'{key} = "{text}"\n'
    snake = toml.replace(key, key.replace("-", "_"))
    for loaded in (
        load(toml),
        load(snake),
        load(env={row.variable: text}),
        load(flags={row.path: (text, "--flag")}),
    ):
        # Choosing a retention period turns off the default archive, whatever the period is.
        assert replace(loaded.config.retention, failures_ms=None) == Config().retention
        snapshots = replace(loaded.config.snapshots, is_turned_off=False)
        assert replace(loaded.config, retention=Config().retention, snapshots=snapshots) == Config()
        assert loaded.sources[row.key].kind is not SourceKind.DEFAULT


def test_toml_values_may_be_typed() -> None:
    loaded = load(
        """
        base_dir = "/var/lib/perdure"
        http-core = "hyper"
        [ingress]
        cors = false
        request-bytes-max = 1048576
        concurrent-requests-max = 10
        [retry]
        exponentiation-factor = 3
        on-max-attempts = "Kill"
        [invoker.additional-request-headers]
        X-Tenant = "a"
        authorization = "Bearer secret"
        """
    )
    config = loaded.config
    assert config.base_dir == Path("/var/lib/perdure")
    assert config.http_core is HttpCore.HYPER
    assert config.ingress.cors is False
    assert config.ingress.request_bytes_max == 1_048_576
    assert config.ingress.concurrent_requests_max == 10
    assert config.retry.exponentiation_factor == 3.0
    assert config.retry.on_max_attempts is OnMaxAttempts.KILL
    headers = (("x-tenant", Secret("a")), ("authorization", Secret("Bearer secret")))
    assert config.invoker.additional_request_headers == headers
    variable = {"PERDURE_INVOKER__ADDITIONAL_REQUEST_HEADERS": "X-Tenant=a, authorization=Bearer b"}
    assert load(env=variable).config.invoker.additional_request_headers == (
        ("x-tenant", Secret("a")),
        ("authorization", Secret("Bearer b")),
    )


def test_header_values_are_masked() -> None:
    loaded = load('[invoker]\nadditional-request-headers = { authorization = "hunter2" }\n')
    shown = [setting.kind.show(value) for setting, value, _ in loaded.rows()]
    assert "authorization=***" in shown
    assert "hunter2" not in repr(loaded.document())
    message = error_message('[invoker]\nadditional-request-headers = { "a b" = "hunter2" }\n')
    assert "'a b' is not a header name" in message
    assert "hunter2" not in message


# --- Errors -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("toml", "message"),
    [
        ('\n[ingress]\n# here\nbind_address = "8080"\n',
         "ingress.bind-address = '8080' (perdure.toml:4): expected host:port"),
        ("shutdown-timeout = 90\n",
         "shutdown-timeout = 90 (perdure.toml:1): expected a quoted string"),
        ('shutdown-timeout = "90"\n', "expected a number with a unit"),
        ('shutdown-timeout = "2d"\n', "expected 0s to 1d"),
        ("[ingress]\ncors = 1\n", "ingress.cors = 1 (perdure.toml:2): expected true or false"),
        ('[ingress]\nrequest-bytes-max = "64 MiB"\n', "expected 1 KiB to 32 MiB"),
        ("[ingress]\nconcurrent-requests-max = 0\n",
         "a whole number from 1 to 1000000; or 'unlimited'"),
        ("[worker]\npartition-count = true\n", "a whole number from 1 to 4096"),
        ("[retry]\nexponentiation-factor = 0.5\n", "a number from 1 to 100"),
        ('http-core = "uvicorn"\n', "expected one of auto, zttp, hyper"),
        ('node-name = "../escape"\n', "1 to 63 letters, digits"),
        ('base-dir = ""\n', "expected a path"),
        ('bind-ip = "0.0.0.0:8080"\n', "expected host:port"),
        ('[cluster]\nadvertised-address = "n1"\n', "expected host:port"),
        ('[cluster]\nadvertised-address = "http://n1:5123"\n', "expected host:port"),
        ('[cluster]\nadvertised-address = "0.0.0.0:5123"\n',
         "nodes can connect to: expected 'host:port', as other nodes reach it; or"),
        ("[ingress]\nbind-adress = 1\n",
         "bind-adress (perdure.toml:2) is not a setting: did you mean ingress.bind-address?"),
        ("[zzz.qqq]\nxxxxxx = 1\n",
         "zzz.qqq.xxxxxx (perdure.toml:2) is not a setting: `perdure config` lists all settings"),
        ('base-dir = "a"\nbase_dir = "b"\n', "base-dir is set twice"),
        ("ingress = 5\n", "ingress (perdure.toml:1) is not a setting"),
        ('[admin]\nbind-address = "127.0.0.1:8080"\n',
         "admin.bind-address and ingress.bind-address are both 127.0.0.1:8080"),
    ],
)  # fmt: skip
def test_file_error_names_key_line_and_allowed_values(toml: str, message: str) -> None:
    assert message in error_message(toml)


@pytest.mark.parametrize(
    ("env", "message"),
    [
        ({"PERDURE_INGRESS__BIND_ADDRESS": "x"},
         "ingress.bind-address = 'x' (PERDURE_INGRESS__BIND_ADDRESS): expected host:port"),
        ({"PERDURE_INGRESS_BIND_ADDRESS": ":1"},
         "_BIND_ADDRESS is not a setting: did you mean PERDURE_INGRESS__BIND_ADDRESS?"),
        ({"PERDURE_INGRESS__CORS": "1"}, "expected true or false"),
        ({"RESTATE_SHUTDOWN_TIMEOUT": "1"},
         "shutdown-timeout = '1' (RESTATE_SHUTDOWN_TIMEOUT): expected a number with a unit"),
        ({"RESTATE_WORKER__INVOKER__ABORT_TIMEOUT": "x"},
         "worker.invoker.abort-timeout = 'x' (RESTATE_WORKER__INVOKER__ABORT_TIMEOUT)"),
    ],
)  # fmt: skip
def test_environment_error_names_variable(env: Mapping[str, str], message: str) -> None:
    assert message in error_message(env=env)


def test_flag_error_names_flag() -> None:
    message = error_message(flags={("base-dir",): ("", "--base-dir")})
    assert message == "base-dir = '' (--base-dir): expected a path"


@pytest.mark.slow
@given(st.dictionaries(st.text(), st.text(), max_size=3), st.text())
def test_arbitrary_environment_resolves_or_raises_invalid_configuration(
    env: dict[str, str], value: str
) -> None:
    stem = "PERDURE_" + value
    try:
        load(env={**env, stem: value})
    except InvalidConfiguration as error:
        assert "PERDURE_" in error.message


# --- Foreign keys -------------------------------------------------------------------------------


def test_restate_keys_are_translated() -> None:
    loaded = load(
        """
        log-filter = "warn,restate=debug"
        log-disable-ansi-codes = true
        default-num-partitions = 24
        max-journal-retention = "7d"
        [default-retry-policy]
        max-attempts = "unlimited"
        max-interval = "10s"
        on-max-attempts = "kill"
        [ingress]
        advertised-ingress-endpoint = "https://calls.example"
        request-size-limit = "1 MiB"
        concurrent-api-requests-limit = 5
        [admin.query-engine]
        memory-size = "1 GiB"
        [worker.invoker]
        inactivity-timeout = "PT2M"
        eager-state-size-limit = 0
        additional-request-headers = { x-a = "b" }
        """
    )
    config = loaded.config
    assert config.log_level is LogLevel.DEBUG
    assert config.log_colours is LogColours.NEVER
    assert config.worker.partition_count == 24
    assert config.retention.journal_ms_max == 7 * 86_400_000
    assert config.retry.attempts_max is None
    assert config.retry.interval_ms_max == 10_000
    assert config.retry.on_max_attempts is OnMaxAttempts.KILL
    assert config.ingress.advertised_address == "https://calls.example/"
    assert config.ingress.request_bytes_max == 1024 * 1024
    assert config.ingress.concurrent_requests_max == 5
    assert config.query.memory_bytes_max == 1024**3
    assert config.invoker.inactivity_timeout_ms == 120_000
    assert config.invoker.eager_state_bytes_max == 0
    assert config.invoker.additional_request_headers == (("x-a", Secret("b")),)
    assert loaded.notices == ()


@pytest.mark.parametrize(
    ("text", "level"),
    [
        ("warn,restate=info", LogLevel.INFO),
        ("warn", LogLevel.WARNING),
        ("restate=trace,hyper=warn", LogLevel.DEBUG),
        ("hyper=warn", LogLevel.INFO),
        ("off", LogLevel.ERROR),
    ],
)
def test_restate_log_filter_sets_log_level(text: str, level: LogLevel) -> None:
    assert load(env={"RESTATE_LOG_FILTER": text}).config.log_level is level


def test_every_translated_key_is_a_setting() -> None:
    assert {translation.path for translation in TRANSLATIONS.values()} <= set(SETTINGS)
    assert not set(TRANSLATIONS) & set(SETTINGS)
    assert not any(is_ignored(path) for path in (*SETTINGS, *TRANSLATIONS))


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("disable-eager-state = true", 0),
        ("disable-eager-state = true\neager-state-size-limit = '1 MiB'", 0),
        ("disable-eager-state = false\neager-state-size-limit = '1 MiB'", MIB),
        ("disable-eager-state = false", Config().invoker.eager_state_bytes_max),
    ],
)
def test_disabled_eager_state_sends_none(text: str, size: int) -> None:
    assert load(f"[worker.invoker]\n{text}").config.invoker.eager_state_bytes_max == size
    variables = {
        f"RESTATE_WORKER__INVOKER__{key.strip().upper().replace('-', '_')}": value.strip(" '")
        for key, _, value in (line.partition("=") for line in text.splitlines())
    }
    assert load(env=variables).config.invoker.eager_state_bytes_max == size


def test_invalid_value_of_disable_eager_state() -> None:
    with pytest.raises(InvalidConfiguration, match="true or false"):
        load("[worker.invoker]\ndisable-eager-state = 1")


def test_old_names_of_the_service_client_give_way_to_new_ones() -> None:
    old = """
        request-identity-private-key-pem-file = "key.pem"
        connect-timeout = "3s"
        additional-request-headers = { x-a = "1" }
        request-compression-threshold = "1 MiB"
        aws-profile = "old"
        aws-assume-role-external-id = "me"
        initial-max-send-streams = 4
        http-proxy = "http://proxy:3128"
        no-proxy = ["localhost"]
        [http-keep-alive-options]
        interval = "7s"
    """
    loaded = load(old)
    client = loaded.config.invoker
    assert str(client.request_identity_private_key_pem_file) == "key.pem"
    assert (client.connect_timeout_ms, client.keep_alive_interval_ms) == (3_000, 7_000)
    assert client.additional_request_headers == (("x-a", Secret("1")),)
    assert client.request_compression_threshold == MIB
    assert (client.aws_profile, client.aws_assume_role_external_id) == ("old", "me")
    assert any("http-proxy (perdure.toml:9) is ignored" in notice for notice in loaded.notices)
    new = "[worker.invoker]\naws-profile = 'new'\nhttp2-keep-alive-interval = '8s'"
    client = load(f"{old}\n{new}").config.invoker
    assert (client.aws_profile, client.keep_alive_interval_ms) == ("new", 8_000)
    assert load(env={"RESTATE_CONNECT_TIMEOUT": "4s"}).config.invoker.connect_timeout_ms == 4_000


def test_endpoint_for_traces_of_services_comes_first() -> None:
    for keys in (("tracing", "tracing-services"), ("tracing-services", "tracing")):
        text = "\n".join(f"{key}-endpoint = 'http://{key}:4318'" for key in keys)
        assert load(text).config.tracing_endpoint == "http://tracing-services:4318/"


def test_ignored_restate_keys_are_reported() -> None:
    loaded = load(
        """
        rocksdb-total-memory-size = "2 GiB"
        [worker.invoker]
        http-proxy = "http://proxy"
        [worker.storage]
        anything = 1
        [admin.query-engine]
        query-parallelism = 4
        [[ingress.kafka-clusters]]
        name = "k"
        [aws]
        profile = "secret"
        """,
        {"RESTATE_ROLES": "[worker]", "RESTATE_FANCY_NEW_THING": "1"},
    )
    assert loaded.config == Config()
    assert loaded.notices == (
        "rocksdb-total-memory-size (perdure.toml:2) is ignored: it has no effect here",
        "worker.invoker.http-proxy (perdure.toml:4) is ignored: services are called directly",
        "worker.storage (perdure.toml:5) is ignored: it has no effect here",
        "admin.query-engine.query-parallelism (perdure.toml:8) is ignored: it has no effect here",
        "ingress.kafka-clusters (perdure.toml) is ignored: "
        "create them with `perdure kafka-clusters create`",
        "aws (perdure.toml:11) is ignored: it has no effect here",
        "RESTATE_FANCY_NEW_THING is ignored: it has no effect here",
        "RESTATE_ROLES is ignored: a node has all roles",
    )


def test_variable_in_lower_case_is_named() -> None:
    loaded = load(env={"perdure_ingress__access": "closed", "perdure_other": "x"})
    assert loaded.notices == ("perdure_ingress__access is ignored: write PERDURE_INGRESS__ACCESS",)


def test_client_and_kubernetes_variables_are_not_settings() -> None:
    loaded = load(
        env={
            "RESTATE_ADMIN_URL": "http://x",
            "RESTATE_SERVICE_HOST": "10.0.0.1",
            "PERDURE_ADMIN_URL": "http://x",
            "PERDURE_CONFIG": "perdure.toml",
            "PERDURE_PORT": "tcp://10.0.0.1:8080",
            "PERDURE_PORT_8080_TCP_ADDR": "10.0.0.1",
            "PERDURE_INGRESS_SERVICE_PORT_HTTP": "8080",
        }
    )
    assert loaded.config == Config()
    assert loaded.notices == ()


# --- Derived ------------------------------------------------------------------------------------


def test_bind_ip_applies_to_listeners_without_bind_address() -> None:
    loaded = load('[admin]\nbind-address = "127.0.0.1:1234"\n', {"PERDURE_BIND_IP": "0.0.0.0"})
    config = loaded.config
    assert config.bind_address == Address("0.0.0.0", 5122)
    assert config.ingress.bind_address == Address("0.0.0.0", 8080)
    assert config.admin.bind_address == Address("127.0.0.1", 1234)
    assert loaded.sources["ingress.bind-address"].name == "PERDURE_BIND_IP"


@pytest.mark.parametrize("variable", ["PERDURE_BIND_IP", "RESTATE_BIND_IP"])
@pytest.mark.parametrize("blank", ["", " ", '""'])
def test_empty_bind_ip_counts_as_unset(variable: str, blank: str) -> None:
    assert load("", {variable: blank}).config == load("", {}).config
    assert load('bind-ip = ""', {}).config == load("", {}).config
    assert load('bind-ip = "10.0.0.1"', {variable: blank}).config.bind_address.host == "10.0.0.1"
    assert load("", {variable: "*"}).config.bind_address.host == ""


@pytest.mark.parametrize(
    ("changes", "flag", "host"),
    [
        ({}, "", ""),
        ({"PERDURE_BIND_IP": ""}, "", ""),
        ({"PERDURE_BIND_IP": '""'}, "", ""),
        ({"PERDURE_BIND_IP": "", "PERDURE_LOG_FORMAT": "pretty"}, "", ""),
        ({"PERDURE_BIND_IP": "10.0.0.1"}, "", "10.0.0.1"),
        ({"PERDURE_BIND_IP": ""}, "10.0.0.2", "10.0.0.2"),
        ({"PERDURE_BIND_IP": None}, "", "127.0.0.1"),
        # A machine that merely has the same settings as the image.
        ({"PERDURE_BIND_IP": "", "_PERDURE_IMAGE": None}, "", "127.0.0.1"),
    ],
)
def test_empty_bind_ip_means_all_interfaces_in_the_image(changes, flag, host) -> None:
    image = read_image(ROOT / "deploy" / "Dockerfile").environment
    environment = {name: text for name, text in {**image, **changes}.items() if text is not None}
    loaded = load(None, environment, {("bind-ip",): (flag, "--bind-ip")})
    assert loaded.config.ingress.bind_address == Address(host, 8080)


@pytest.mark.parametrize("text", ["::1", "[::1]"])
def test_bind_ip_accepts_ipv6_with_and_without_brackets(text: str) -> None:
    config = load(f'bind-ip = "{text}"\n').config
    assert config.bind_ip == "::1"
    assert config.ingress.bind_address == Address("::1", 8080)


def test_single_node_may_use_the_cluster_port() -> None:
    """A second node on the same machine usually gets port 5123."""
    own = 'bind-address = "127.0.0.1:5123"\n'
    assert load(own).config.bind_address.port == 5123
    message = error_message(own + '[cluster]\nmembers = { node-1 = "127.0.0.1:5123" }\n')
    assert "cluster.bind-address and bind-address are both 127.0.0.1:5123" in message


def test_advertised_address() -> None:
    assert advertised(None, Address("0.0.0.0", 0), 8081) == "http://localhost:8081/"
    assert advertised(None, Address("::1", 0), 8081) == "http://[::1]:8081/"
    assert advertised("https://x/", Address("::1", 0), 8081) == "https://x/"


def test_service_defaults_match_registry_defaults() -> None:
    found, expected = to_defaults(Config()), Defaults()
    assert astuple(found.retry) == astuple(expected.retry)
    assert replace(found, retry=expected.retry) == expected


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("", None),
        ('journal-max = "30d"', None),
        ('journal = "1d"', 0),
        ('idempotency = "1d"', 0),
        ('workflow-completion = "1d"\nfailures = "auto"', 0),
        ('journal = "0s"\nfailures = "2s"', 2000),
    ],
)
def test_chosen_retention_turns_off_the_default_archive(lines: str, expected: int | None) -> None:
    assert to_defaults(load(f"[retention]\n{lines}").config).failure_retention_ms == expected


def test_service_defaults_come_from_settings() -> None:
    defaults = to_defaults(
        load(
            """
            [invoker]
            inactivity-timeout = "1ms"
            abort-timeout = "2ms"
            eager-state-bytes-max = 3
            [retention]
            journal = "4ms"
            idempotency = "5ms"
            workflow-completion = "6ms"
            journal-max = "7ms"
            idempotency-max = "8ms"
            workflow-completion-max = "9ms"
            [retry]
            initial-interval = "10ms"
            exponentiation-factor = 11
            interval-max = "12ms"
            attempts-max = 13
            on-max-attempts = "kill"
            """
        ).config
    )
    assert (defaults.inactivity_timeout_ms, defaults.abort_timeout_ms) == (1, 2)
    assert defaults.eager_state_bytes_max == 3
    assert defaults.journal_retention_ms == 4
    assert defaults.idempotency_retention_ms == 5
    assert defaults.workflow_completion_retention_ms == 6
    assert defaults.journal_retention_ms_max == 7
    assert defaults.idempotency_retention_ms_max == 8
    assert defaults.workflow_completion_retention_ms_max == 9
    assert astuple(defaults.retry) == (10, 11, 12, 13, OnMaxAttempts.KILL, None, None)


def test_origins_are_compared_without_case_and_last_slash() -> None:
    text = "https://Worker.example/, http://two.local:8000"
    config = load(None, {"PERDURE_STREAMS__WEBHOOKS": text}).config
    assert config.streams.webhooks == ("https://worker.example", "http://two.local:8000")
    wrong = {"PERDURE_STREAMS__WEBHOOKS": "https://worker.example/hook"}
    assert "only a scheme, host and port" in error_message(None, wrong)


# --- Where the metadata is ----------------------------------------------------------------------


def test_etcd_endpoints_accept_list_or_text() -> None:
    listed = load('[etcd]\nendpoints = ["a:2379", "b:2379"]\n').config
    named = load(None, {"PERDURE_ETCD__ENDPOINTS": "a:2379, b:2379,"}).config
    assert listed.etcd.endpoints == named.etcd.endpoints == ("a:2379", "b:2379")
    assert listed.is_clustered
    assert not load(None, {"PERDURE_ETCD__ENDPOINTS": "none"}).config.is_clustered


@pytest.mark.parametrize("endpoints", ["a", ":2379", "a:0", "http://a:2379"])
def test_invalid_etcd_endpoint_is_rejected(endpoints: str) -> None:
    assert "etcd.endpoints" in error_message(None, {"PERDURE_ETCD__ENDPOINTS": endpoints}) or (
        "PERDURE_ETCD__ENDPOINTS" in error_message(None, {"PERDURE_ETCD__ENDPOINTS": endpoints})
    )


def test_clusters_get_more_partitions_by_default() -> None:
    cluster = {"PERDURE_ETCD__ENDPOINTS": "a:2379"}
    assert load().config.initial_partition_count == 8
    assert load(None, cluster).config.initial_partition_count == 12
    assert load("[worker]\npartition-count = 8", cluster).config.initial_partition_count == 8
