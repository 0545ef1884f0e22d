"""A fixture that extracts an earlier release from the Git history."""

import os
import subprocess
import sys

import pytest
from tests.support.child_process import ROOT

_PREVIOUS_COMMIT = "1c571c35"  # release 0.7.0
CURRENT = (sys.executable, "-m", "perdure")


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, ...]:
    """The command of the previous release."""
    if command := os.environ.get("PREVIOUS_PERDURE"):
        return (command,)
    folder = tmp_path_factory.mktemp("previous")
    archive = subprocess.run(
        ["git", "-C", ROOT, "archive", _PREVIOUS_COMMIT], capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip("the previous release isn't in this checkout's history")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return ("env", f"PYTHONPATH={folder}/src", *CURRENT)
