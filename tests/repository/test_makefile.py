"""The Makefile lists its targets, and installs what each needs with the chosen interpreter."""

import os
import re
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest
from tools.repository import ROOT


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A checkout in which the server has been installed with this interpreter."""
    for name in ("Makefile", "pyproject.toml", "setup.py", "constraints.txt"):
        shutil.copy(ROOT / name, tmp_path)
    (tmp_path / "src/perdure/core").mkdir(parents=True)
    venv.create(tmp_path / ".venv", symlinks=True)
    for name in ("bin/pip", ".server", ".group-test"):
        (tmp_path / ".venv" / name).touch()
    return tmp_path


def _change_interpreter(checkout: Path) -> None:
    python = checkout / ".venv/bin/python"
    python.unlink()
    python.write_text("#!/bin/sh\necho another version\n")
    python.chmod(0o755)


def _make(checkout: Path, *arguments: str) -> str:
    environment = {"PATH": os.environ["PATH"]}  # without the variables of the enclosing make
    return subprocess.check_output(["make", *arguments], cwd=checkout, env=environment, text=True)


@pytest.mark.parametrize("missing", [(), (".server",), (".server", "bin/pip")])
def test_another_interpreter_replaces_the_environment(
    checkout: Path, missing: tuple[str, ...]
) -> None:
    _change_interpreter(checkout)
    for name in missing:
        (checkout / ".venv" / name).unlink()

    commands = _make(checkout, "--dry-run", "test", f"PYTHON={sys.executable}")

    _, _, afterwards = commands.partition(f"{sys.executable} -m venv --clear .venv")
    assert ".[server]" in afterwards
    assert "--group test" in afterwards


def test_same_interpreter_keeps_the_environment(checkout: Path) -> None:
    assert "install" not in _make(checkout, "--dry-run", "test", f"PYTHON={sys.executable}")


def test_default_interpreter_keeps_an_earlier_choice(checkout: Path) -> None:
    _change_interpreter(checkout)
    assert "install" not in _make(checkout, "--dry-run", "test")


def test_missing_interpreter_fails_and_keeps_the_environment(checkout: Path) -> None:
    with pytest.raises(subprocess.CalledProcessError):
        _make(checkout, "test", "PYTHON=no-such-python")
    assert (checkout / ".venv/.server").exists()


def test_help_lists_every_target_by_purpose_within_100_columns() -> None:
    text = _make(ROOT)
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)

    headings = re.findall(r"^\S.*", text, re.MULTILINE)
    assert headings == ["Try", "Develop", "Test", "Stress", "Benchmark", "Release"]
    # `proto` is the former name of `generate`.
    assert {*re.findall(r"^  (\S+)", text, re.MULTILINE), "proto"} == set(targets)
    assert [line for line in text.splitlines() if len(line) > 100] == []


@pytest.mark.parametrize(("package", "group"), [("", "test"), ("engine", "test"), ("ai", "dev")])
def test_quick_installs_only_what_it_needs(checkout: Path, package: str, group: str) -> None:
    (checkout / ".venv/.group-test").unlink()

    commands = _make(checkout, "--dry-run", "quick", f"PACKAGE={package}")

    assert re.findall(r"--group (\S+)", commands) == [group]
    assert f"Installing the '{group}' dependency group" in commands
