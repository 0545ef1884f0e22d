"""A program that gevent has patched is refused, because its steps would hang."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
from gevent import monkey
{}
from perdure import Service

shop = Service("Shop")

@shop.handler
async def buy() -> None: ...
"""
LOAD = "from perdure.sdk.serving.program import load_for_command; load_for_command('shop.py')"


@pytest.mark.parametrize("patch", ["", "monkey.patch_all()"])
def test_gevent_may_be_imported_but_must_not_patch(tmp_path: Path, patch: str) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM.format(patch))
    done = subprocess.run(
        [sys.executable, "-c", LOAD], cwd=tmp_path, capture_output=True, text=True
    )
    assert bool(done.returncode) == bool(patch), done.stderr
    assert ("applies gevent's monkey patches" in done.stderr) == bool(patch)
