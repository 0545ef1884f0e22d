"""Every file that a user writes means the same, however an editor has saved it."""

from base64 import b64encode
from collections.abc import Callable
from pathlib import Path

import click
import pytest

from perdure.access.access_file import AccessFile
from perdure.cli.integrations.schedules import _read_schedules
from perdure.cli.options import read_token
from perdure.cluster.transport.authentication import read_secret as read_cluster_secret
from perdure.node.config.loader import load
from perdure.node.webhooks.secrets import read_secret
from perdure.sdk.serving.server_route import credentials
from perdure.storage.encrypted_store import read_sealing_keys
from perdure.web.tls_files import read_file

_READERS: dict[str, tuple[str, Callable[[Path], object]]] = {
    "perdure.toml": ('cluster-name = "a"\n# grün', lambda file: load(file).config),
    "zone": ("a", lambda file: load(None, {}, {"PERDURE_CLUSTER__ZONE_FILE": str(file)}).config),
    "access.toml": ('[doors]\nadmin = "closed"', lambda file: AccessFile(file).read_if_changed()),
    "schedules.toml": ('[a]\ncall = "A/b"', lambda file: _read_schedules(file, is_pruning=False)),
    "schedules.JSON": ('{"a": {"call": 1}}', lambda file: _read_schedules(file, is_pruning=False)),
    "snapshots.key": (b64encode(bytes(32)).decode(), read_sealing_keys),
    "cluster.secret": ("0123456789abcdef", read_cluster_secret),
    "webhook.secret": ("secret", lambda file: read_secret(f"file:{file}")),
    "issuer.token": ("token", lambda file: read_file(file).strip()),
    "worker.token": ("pdk_a", lambda _: credentials()),
    "command.token": ("pdk_a", lambda _: read_token()),
}


@pytest.mark.parametrize("name", _READERS)
def test_encoding_and_line_endings_make_no_difference(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    text, read = _READERS[name]
    file = tmp_path / name
    if name.endswith(".token"):
        monkeypatch.setenv("PERDURE_AUTH_TOKEN_FILE", str(file))
    file.write_text(text, encoding="utf-8")
    expected = read(file)
    assert expected
    for encoding in ("utf-8", "utf-16-le", "utf-16-be", "utf-32-le"):
        file.write_text(f"\ufeff{text}\n", encoding=encoding, newline="\r\n")
        assert read(file) == expected, encoding


def test_webhook_secret_of_zeros_counts_as_empty(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_bytes(bytes(32))
    with pytest.raises(ValueError, match="is empty"):
        read_secret(f"file:{file}")


def test_empty_schedule_file_prunes_nothing(tmp_path: Path) -> None:
    file = tmp_path / "schedules.toml"
    file.write_text("\n")
    with pytest.raises(click.ClickException, match="is empty"):
        _read_schedules(file, is_pruning=True)
    file.write_text("# No schedules\n")
    assert _read_schedules(file, is_pruning=True) == {}


def test_repeated_schedule_field_draws_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "schedules.toml"
    file.write_text('[a]\ncatch-up = "1h"\ncatch_up = "2h"\n')
    assert _read_schedules(file, is_pruning=False) == {"a": {"catch_up": "2h"}}
    assert "'catch_up' occurs twice" in capsys.readouterr().err


def test_missing_token_file_is_only_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PERDURE_AUTH_TOKEN_FILE", str(tmp_path / "token"))
    assert read_token() is None
    assert "PERDURE_AUTH_TOKEN_FILE is ignored" in capsys.readouterr().err
