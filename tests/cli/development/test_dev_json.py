"""``perdure dev --json`` reports a program that can't be loaded."""

import json

import pytest
from tests.support.command_line import run_perdure


@pytest.mark.slow
def test_load_failure_is_a_line_of_json(tmp_path):
    (tmp_path / "shop.py").write_text("raise ValueError('no such shop')")
    done = run_perdure("dev", "shop.py", "--json", "--no-reload", cwd=tmp_path, code=None)
    assert "no such shop" in json.loads(done.stdout)["reason"]
