"""In CI, only the listed skips are accepted."""

import os
import subprocess
import sys

from tools.repository import ROOT

_TESTS = """
import pytest

def test_listed():
    pytest.skip("other languages are tested")

def test_other_reason():
    pytest.skip("Chromium is not installed")

@pytest.mark.skipif(True, reason="PostgreSQL is not installed")
def test_marked(): ...

@pytest.mark.xfail
def test_expected_failure():
    raise ValueError
"""


def test_unlisted_skips_fail(tmp_path):
    folder = tmp_path / "tests/compatibility/conformance"
    folder.mkdir(parents=True)
    (folder / "test_pool_calls.py").write_text(_TESTS)
    (folder / "test_module.py").write_text("import pytest\npytest.importorskip('missing')")
    options = ["-p", "tests.support.skips", "--continue-on-collection-errors"]

    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    )

    assert "1 failed, 1 skipped, 1 xfailed, 2 errors" in done.stdout
    assert "Skipped in CI: Chromium is not installed" in done.stdout
