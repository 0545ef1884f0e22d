"""``perdure config``, and the options that change settings."""

import json
from pathlib import Path

import pytest
from tests.cli.terminal import Terminal

from perdure.cli import exit_codes
from perdure.cli.config_options import FLAGS
from perdure.node.config.resolution import SETTINGS


def test_config_shows_settings_with_source(
    terminal: Terminal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "perdure.toml"
    file.write_text('cluster-name = "blue"\nrocksdb-bloom = 1\n[retry]\nattempts-max = 3\n')
    monkeypatch.setenv("PERDURE_INGRESS__CORS", "false")
    words = ("config", "--config-file", str(file), "--base-dir", "/data", "--set", "http_core=zttp")
    done = terminal.type(*words)
    assert done.code == 0
    rows = {row[0]: row[1:] for row in done.table[1:]}
    assert set(rows) == {setting.key for setting in SETTINGS.values()}
    assert rows["cluster-name"] == ["blue", "perdure.toml:1"]
    assert rows["retry.attempts-max"] == ["3", "perdure.toml:4"]
    assert rows["ingress.cors"] == ["false", "PERDURE_INGRESS__CORS"]
    assert rows["base-dir"] == ["/data", "--base-dir"]
    assert rows["http-core"] == ["zttp", "--set http_core"]
    assert rows["node-name"] == ["node-1", "default"]
    assert "note: rocksdb-bloom (perdure.toml:2) is ignored: it has no effect here" in done.err
    changed = terminal.type(*words, "--changed", "--json").json
    assert set(changed) == {
        "cluster-name",
        "retry.attempts-max",
        "ingress.cors",
        "base-dir",
        "http-core",
    }
    assert changed["ingress.cors"] == {
        "value": False,
        "text": "false",
        "source": "environment",
        "where": "PERDURE_INGRESS__CORS",
    }


def test_changed_settings_are_empty_by_default(terminal: Terminal) -> None:
    done = terminal.type("config", "--changed")
    assert (done.code, done.out) == (0, "")
    assert "All settings have their default values." in done.err
    assert len(terminal.type("config", "--json").json) == len(SETTINGS)


@pytest.mark.parametrize("flag", FLAGS)
def test_all_setting_options_work(terminal: Terminal, flag: str) -> None:
    setting = SETTINGS[FLAGS[flag]]
    text = {"address": "10.0.0.1:99", "host": "10.0.0.1"}.get(setting.kind.name, "")
    text = text or {"--log-level": "debug", "--log-format": "json"}.get(flag, "other")
    found = terminal.type("config", "--json", flag, text).json[setting.key]
    assert (found["text"], found["where"]) == (text, flag)


def test_bad_value_is_configuration_error(terminal: Terminal) -> None:
    done = terminal.type("config", "--admin-address", "nowhere")
    assert done.code == exit_codes.CONFIGURATION
    assert "[CONF0001] admin.bind-address = 'nowhere' (--admin-address): expected" in done.err


def test_missing_file_is_configuration_error(terminal: Terminal, tmp_path: Path) -> None:
    done = terminal.type("config", "--config-file", str(tmp_path / "nothing.toml"))
    assert done.code == exit_codes.CONFIGURATION
    assert "[CONF0002]" in done.err
    assert "nothing.toml" in done.err


def test_server_checks_configuration_first(terminal: Terminal, tmp_path: Path) -> None:
    base = tmp_path / "data"
    for verb in ("server", "up"):
        done = terminal.type(verb, "--base-dir", str(base), "--set", "shutdown-timeout=soon")
        assert done.code == exit_codes.CONFIGURATION
        assert "shutdown-timeout = 'soon' (--set shutdown-timeout)" in done.err
    assert not base.exists()


@pytest.mark.parametrize(
    ("assignment", "message"),
    [
        ("shutdown-timeout", "--set expects KEY=VALUE"),
        ("shutdown-timeot=1m", "did you mean shutdown-timeout?"),
        ("zzz=1", "run `perdure config`"),
    ],
)
def test_bad_assignment_is_usage_error(terminal: Terminal, assignment: str, message: str) -> None:
    done = terminal.type("config", "--set", assignment)
    assert done.code == exit_codes.USAGE
    assert message in done.err


def test_config_json_is_strict(terminal: Terminal) -> None:
    out = terminal.type("config", "--json").out
    assert out.endswith("}\n")
    assert json.loads(out)["shutdown-timeout"]["value"] == 60_000
