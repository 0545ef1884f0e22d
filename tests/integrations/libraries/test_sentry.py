"""Runs the page on middleware with Sentry and the Prometheus client.

The checks are in ``sentry_checks``, and need their own process because Sentry's patches are global.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.guides import find_block


@pytest.mark.long
def test_page_works_as_written(tmp_path):
    texts = ("propagate(", "def test_tenant", "sentry_sdk", "import Counter", "require_tenant")
    (tmp_path / "shop.py").write_text(
        "\n".join(find_block("middleware.md", each) for each in texts)
    )
    (tmp_path / "logs.py").write_text(find_block("serving.md", "structlog"))
    shutil.copy(Path(__file__).with_name("sentry_checks.py"), tmp_path)
    command = [sys.executable, "-m", "pytest", "-p", "perdure.embed.testing.plugin", "-W", "error"]
    done = subprocess.run(
        [*command, "--tb=short", "sentry_checks.py", "shop.py"],
        cwd=tmp_path,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
