"""``perdure dev --json`` reports a program that can't be loaded."""

import json
import subprocess
import sys

import pytest


@pytest.mark.slow
def test_load_failure_is_a_line_of_json(tmp_path):
    (tmp_path / "shop.py").write_text("raise ValueError('no such shop')")
    command = [sys.executable, "-m", "perdure", "dev", "shop.py", "--json", "--no-reload"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert "no such shop" in json.loads(done.stdout)["reason"]
