"""``perdure init``, and the programs of the skill that it writes."""

import subprocess
import sys
from pathlib import Path

import pytest
from tests.cli.terminal import Terminal


def test_existing_files_stay(tmp_path: Path, terminal: Terminal) -> None:
    (tmp_path / "signup.py").write_text("mine = 1")
    done = terminal.type("init", str(tmp_path), "--skills", ".claude/skills")
    assert (tmp_path / "signup.py").read_text() == "mine = 1"
    assert f"{tmp_path}/signup.py, which already exists" in done.err
    skill = (tmp_path / ".claude/skills/perdure/SKILL.md").read_text()
    assert skill.startswith("---\nname: perdure\ndescription: ")


@pytest.mark.long
def test_first_service_passes_its_tests(tmp_path: Path, terminal: Terminal) -> None:
    assert terminal.type("init", str(tmp_path)).code == 0
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0 and "2 passed" in done.stdout, done.stdout
