"""On a machine that can't run the chaos tests, the command says what is missing and fails."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.slow
def test_missing_requirements_fail_with_exit_code_2(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tests.system.chaos", "--fault", "loss"],
        cwd=ROOT,
        env={"PATH": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 2
    assert "chaos can't be run here" in done.stderr
    assert "the command nsenter" in done.stderr
    assert "no violation" not in done.stdout
