"""In every mode, each setting either takes effect, draws a warning, or is refused."""

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.system.namespaces.compose import read_image

from perdure import Embedded, Service
from perdure.cli.development.dev_settings import configure_dev
from perdure.core.errors import InvalidConfiguration
from perdure.core.task_supervisor import Supervisor
from perdure.core.variables import find_node_variables
from perdure.node.config.ignored_settings import check_ignored, find_too_late, server_mode
from perdure.node.config.loader import load
from perdure.node.config.model import TABLES, Config, Setting
from perdure.node.config.modes import Mode, Risk
from perdure.node.config.resolution import SETTINGS, ResolvedConfig, resolve
from perdure.sdk.serving.command_line import _find_ignored, _parser
from perdure.server.engine_processes.config import process_configs
from perdure.server.node import Node

_SETTINGS = {each.key: each for each in SETTINGS.values()}
_SERVERS = {
    Mode.SINGLE: {},
    Mode.PROCESSES: {"engine-processes": "2"},
    Mode.CLUSTER: {"cluster.members": "node-1=127.0.0.1:5123"},
}
_SAMPLES = (
    *(
        "3",
        "70s",
        "2h",
        "true",
        "false",
        "100KiB",
        "64MiB",
        "127.0.0.1:7777",
        "https://example.com",
    ),
    *("file:///a", "a=127.0.0.1:7777", "a=https://example.com", "a=b", "example.com"),
    "2026-01-31T12:00:00Z",
)
_PROGRAM = Service("Modes")


@_PROGRAM.handler
async def run() -> None: ...


def _sample(setting: Setting) -> str:
    """Returns a valid value that isn't the default."""
    words = setting.kind.syntax.replace(",", " ").replace(";", " ").split()
    for text in (*_SAMPLES, *reversed(words)):
        try:
            value = setting.kind.parse(text)
        except ValueError:
            continue
        if value not in (setting.default, None):
            return text
    raise AssertionError(f"add a sample for {setting.key}")


def _load(values: dict[str, str]) -> ResolvedConfig:
    return resolve(None, {}, {_SETTINGS[key].path: (text, "--set") for key, text in values.items()})


def _read(config: Config, setting: Setting) -> object:
    value = config
    for name in setting.field_path:
        value = getattr(value, name)
    return value


@pytest.mark.parametrize("mode", [*_SERVERS, Mode.DEV], ids=lambda mode: mode.name)
def test_each_setting_reaches_the_node_or_is_reported(mode: Mode, tmp_path: Path) -> None:
    for key, setting in _SETTINGS.items():
        values = {"base-dir": str(tmp_path), **_SERVERS.get(mode, {})}
        loaded = _load({key: _sample(setting), **values})
        try:
            if mode is Mode.DEV:
                config, notices = configure_dev(loaded, is_in_memory=False)
            else:
                notices = check_ignored(loaded, server_mode(loaded.config), Risk.DATA)
                config = process_configs(loaded.config, loaded.config.engine_processes)[0]
        except InvalidConfiguration as error:
            notices, config = [error.message], None
        is_reported = any(each.startswith(f"{key} (") for each in notices)
        if not is_reported:
            assert config is not None, notices
            assert _read(config, setting) == _read(loaded.config, setting), key


def test_workers_and_embedded_engines_report_each_setting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    options = _parser().parse_args(["shop.py"])
    monkeypatch.setattr("perdure.embed.environment._log.handlers", [caplog.handler])
    refused = set()
    for key, setting in _SETTINGS.items():
        caplog.clear()
        with monkeypatch.context() as patch:
            patch.setenv(setting.variable, _sample(setting))
            assert setting.variable in "".join(_find_ignored(options))
            try:
                Embedded(tmp_path, _PROGRAM, ingress="127.0.0.1:0")
            except InvalidConfiguration:
                refused.add(key)
            else:
                assert key in caplog.text
    assert refused == {
        *("ingress.access", "ingress.cors", "auth.access-file"),
        *("tls.certificate-file", "tls.required", "cluster.restore-from", "cluster.restore-set"),
        "cluster.restore-until",
    }


# These are read before a node starts, or only for the requests that they are about.
_READ_ELSEWHERE = (
    *(
        "bind-ip",
        "cluster.restore-from",
        "cluster.zone",
        "engine-processes",
        "lock-timeout",
        "log-",
    ),
    *("admin.concurrent-requests-max", "auth.key-lifetime-max", "ui.", "retry."),
    *("invoker.aws-", "invoker.lambda-", "invoker.request-compression-threshold"),
)


@pytest.mark.slow
def test_single_node_reads_the_settings_that_apply_to_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Catches a setting that claims to apply, although only the code for clusters reads it."""
    addresses = ("bind-address", "ingress.bind-address", "admin.bind-address")
    config = _load({"base-dir": str(tmp_path), **dict.fromkeys(addresses, "127.0.0.1:0")}).config
    read: set[tuple[str, ...]] = set()
    for prefix, table in {(): Config, **{(name,): each for name, each in TABLES.items()}}.items():

        def record(self: object, name: str, prefix: tuple[str, ...] = prefix) -> object:
            read.add((*prefix, name))
            return object.__getattribute__(self, name)

        monkeypatch.setattr(table, "__getattribute__", record)

    async def start_and_stop() -> None:
        node = Node(config, supervisor := Supervisor())
        await node.start()
        await node.stop(is_clean=True)
        await supervisor.aclose()

    asyncio.run(start_and_stop())
    unread = {
        key
        for key, each in _SETTINGS.items()
        if Mode.SINGLE in each.applies.modes and not each.applies.needs
        if each.field_path not in read and not key.startswith(_READ_ELSEWHERE)
    }
    assert not unread, sorted(unread)


def test_conditions_name_settings() -> None:
    for setting in _SETTINGS.values():
        for condition in (*setting.applies.needs, *setting.applies.unless):
            assert condition.partition("=")[0] in _SETTINGS


@pytest.mark.parametrize(
    ("values", "ignored"),
    [
        ({"bind-ip": "*", "cluster.members": ""}, None),
        ({"cluster.replication": "2"}, "cluster.replication"),
        ({"snapshots.retain": "3"}, "snapshots.retain"),
        ({"snapshots.retain": "3", "snapshots.destination": "file:///a"}, None),
        ({"snapshots.region": "a", "snapshots.destination": "file:///a"}, "snapshots.region"),
        ({"snapshots.region": "a", "cluster.restore-from": "s3://bucket"}, None),
        ({"ui.label": "a", "ui.mode": "off"}, "ui.label"),
        ({"shutdown-timeout": "1s"}, "shutdown-timeout"),
        ({"snapshots.region": "a", "snapshots.destination": "gs://abc"}, "snapshots.region"),
        ({"shutdown-timeout": "1s", "snapshots.destination": "file:///a"}, None),
        ({"cluster.restore-set": "a"}, "cluster.restore-set"),
    ],
)
def test_warning_depends_on_other_settings(values: dict[str, str], ignored: str | None) -> None:
    notices = check_ignored(_load(values), Mode.SINGLE, Risk.NONE, has_program=True)
    assert [each.split()[0] for each in notices] == ([ignored] if ignored else [])


@pytest.mark.parametrize(
    "values", [{"cluster.members": "oak=10.0.0.1:5123"}, {"etcd.endpoints": "10.0.0.1:2379"}]
)
def test_shutdown_timeout_applies_to_a_cluster_that_runs_a_program(values: dict[str, str]) -> None:
    loaded = _load(values | {"shutdown-timeout": "1s"})
    assert not list(check_ignored(loaded, server_mode(loaded.config), Risk.NONE, has_program=True))


def test_setting_that_differs_from_existing_data_is_reported() -> None:
    loaded = _load({"worker.partition-count": "24", "cluster.replication": "3"})
    fixed = {"worker.partition-count": "8", "cluster.replication": "3"}
    (found,) = find_too_late(loaded, fixed, Mode.CLUSTER)
    assert found.key == "worker.partition-count"
    assert not list(find_too_late(replace(loaded, given=frozenset()), fixed, Mode.CLUSTER))


def test_dev_applies_variables_but_leaves_the_data_of_a_server_alone() -> None:
    environment = {
        "PERDURE_INGRESS__BIND_ADDRESS": "127.0.0.1:7777",
        "PERDURE_BASE_DIR": "/var/lib/perdure",
        "PERDURE_MISSPELT": "1",
    }
    loaded = resolve(None, environment, {}, is_lenient=True)
    config, notices = configure_dev(loaded, is_in_memory=False)
    assert (config.ingress.bind_address.port, config.base_dir) == (7777, Path(".perdure"))
    assert "PERDURE_MISSPELT" in notices[0] and notices[1].startswith("base-dir")
    with pytest.raises(InvalidConfiguration, match=r"ingress\.access"):
        resolve(None, {"PERDURE_INGRESS__ACCESS": "clsoed"}, {}, is_lenient=True)


@pytest.mark.parametrize("text", [None, "not toml", "misspelt = 1", "log-level = 7"])
def test_invalid_file_of_a_server_is_only_a_warning_elsewhere(
    text: str | None, tmp_path: Path
) -> None:
    file = tmp_path / "perdure.toml"
    if text is not None:
        file.write_text(text)
    (notice,) = load(environment={"PERDURE_CONFIG": str(file)}, is_lenient=True).notices
    assert "perdure.toml" in notice


def test_invalid_key_does_not_disable_the_rest_of_a_file(tmp_path: Path) -> None:
    (file := tmp_path / "perdure.toml").write_text('misspelt = 1\ningress.access = "closed"')
    loaded = load(environment={"PERDURE_CONFIG": str(file)}, is_lenient=True)
    assert loaded.config.ingress.access.value == "closed"


def test_dev_may_use_the_port_of_a_server_for_metrics() -> None:
    flags = {("admin", "bind-address"): ("127.0.0.1:5122", "--admin")}
    assert not resolve(None, {}, flags, is_lenient=True).notices


def test_engine_in_memory_has_no_data_to_restore(monkeypatch: pytest.MonkeyPatch) -> None:
    (notice,) = configure_dev(_load({"cluster.restore-from": "file:///a"}), is_in_memory=True)[1]
    assert notice.startswith("cluster.restore-from")
    monkeypatch.setenv("PERDURE_CLUSTER__RESTORE_FROM", "file:///a")
    Embedded(None, _PROGRAM)


def test_defaults_of_the_image_draw_no_warning() -> None:
    image = read_image(Path(__file__).parents[3] / "deploy" / "Dockerfile").environment
    assert find_node_variables(image) == []
    assert find_node_variables({**image, "PERDURE_BIND_IP": "::1"}) == ["PERDURE_BIND_IP"]
    assert find_node_variables({"PERDURE_BIND_IP": "*"}) == ["PERDURE_BIND_IP"]
