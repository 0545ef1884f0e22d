"""What ``make power`` plans by default, and how it fails on a machine that can't run it."""

import subprocess
import sys

import pytest
from tests.support.child_process import ROOT
from tests.system.power import self_checks
from tests.system.power.scenarios import SCENARIOS

pytestmark = pytest.mark.slow


def test_default_run_has_enough_cuts():
    cuts = {
        name: sum(scenario.cuts.values())
        for name, scenario in SCENARIOS.items()
        if scenario.play.__module__ != self_checks.__name__
    }
    of_clusters = sum(count for name, count in cuts.items() if name.startswith("cluster-"))

    assert of_clusters >= 30
    assert sum(cuts.values()) - of_clusters >= 200


def test_missing_requirements_fail_with_exit_code_2(tmp_path):
    done = subprocess.run(
        [sys.executable, "-m", "tests.system.power", "--scenario", "teeth"],
        cwd=ROOT,
        env={"PATH": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 2
    assert "the command mkfs.ext4" in done.stderr
    assert not done.stdout
