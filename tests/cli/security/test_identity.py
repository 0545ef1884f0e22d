"""``perdure identity``: creates private keys, and shows public keys in the format of the SDKs."""

import errno
import stat
from pathlib import Path

import pytest
from tests.cli.terminal import Terminal

from perdure.cli import exit_codes, private_file


def test_created_key_is_shown_again(terminal: Terminal, tmp_path: Path) -> None:
    file = tmp_path / "key.pem"
    created = terminal.type("identity", "create", "--out", str(file), "--json")
    assert created.code == 0
    assert created.json["file"] == str(file)
    assert created.json["public_key"].startswith("publickeyv1_")
    assert terminal.type("identity", "show", str(file), "--json").json == created.json
    assert created.json["public_key"] in terminal.type("identity", "show", str(file)).out


def test_private_key_file_is_private(terminal: Terminal, tmp_path: Path) -> None:
    file = tmp_path / "key.pem"
    done = terminal.type("identity", "create", "--out", str(file))
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    secret = file.read_text().splitlines()[1]
    assert secret not in done.out + done.err


def test_existing_file_is_not_overwritten(terminal: Terminal, tmp_path: Path) -> None:
    file = tmp_path / "key.pem"
    file.write_text("precious")
    done = terminal.type("identity", "create", "--out", str(file))
    assert done.code == exit_codes.FAILED
    assert "already exists" in done.err
    assert file.read_text() == "precious"


def test_invalid_key_is_configuration_error(terminal: Terminal, tmp_path: Path) -> None:
    file = tmp_path / "key.pem"
    assert terminal.type("identity", "show", str(file)).code == exit_codes.CONFIGURATION
    file.write_text("no key")
    done = terminal.type("identity", "show", str(file))
    assert done.code == exit_codes.CONFIGURATION
    assert "CONF0001" in done.err
    assert "no key" not in done.err.replace("is not an identity key", "")


def test_incomplete_key_file_is_removed(
    terminal: Terminal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(private_file, "sync_descriptor", full)
    path = tmp_path / "key.pem"
    done = terminal.type("identity", "create", "--out", str(path))
    assert (done.code, done.out) == (exit_codes.FAILED, "")
    assert "No space left" in done.err
    assert not path.exists()
