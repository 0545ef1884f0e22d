"""Runs the scripted dialogues of the service protocol. ``playbook.py`` lists their commands."""

from pathlib import Path

import pytest
from tests.compatibility.golden.playbook import check_script

SCRIPTS = sorted(Path(__file__).parent.glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=[path.stem for path in SCRIPTS])
def test_dialogue(path: Path, rewrite: bool) -> None:
    check_script(path, rewrite)


def test_scripts_exist() -> None:
    assert len(SCRIPTS) >= 5
