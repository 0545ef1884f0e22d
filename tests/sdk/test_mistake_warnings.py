"""A likely mistake appears in pytest's summary for each test, and fails none of them."""

import os
import subprocess
import sys

TESTS = """
import asyncio, pytest
from perdure import Service

async def remind():
    await asyncio.sleep(60)

@Service("Shop").handler
async def buy() -> None:
    asyncio.create_task(remind()).add_done_callback(id)

@pytest.mark.parametrize("number", [1, 2])
def test_buy(durable, number):
    assert durable.run(buy).result is None
"""


def test_warning_fails_no_test_if_warnings_are_errors(tmp_path):
    (tmp_path / "test_shop.py").write_text(TESTS)
    output = subprocess.check_output(
        [sys.executable, "-m", "pytest", "-W", "error", "-p", "perdure.embed.testing.plugin"],
        cwd=tmp_path,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        text=True,
    )
    assert "test_shop.py:6 in remind is still running" in output
    assert "2 passed, 2 warnings" in output
