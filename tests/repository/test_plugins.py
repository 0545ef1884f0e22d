"""The pytest plugins that check this project's skips and warnings, and record its tests' costs."""

import os
import re
import subprocess
import sys

from tools import timings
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
_WARNING_TESTS = """
import pytest
from perdure.sdk.mistakes import MISTAKE_FORMAT
from perdure.sdk.own_log import log

@pytest.mark.warns("never awaited", is_declared=True)
@pytest.mark.parametrize("is_declared", [False, True])
@pytest.mark.parametrize("is_reported", [False, True])
def test_mistake(durable, is_reported, is_declared):
    if is_reported:
        log.warning(MISTAKE_FORMAT, *["never awaited"] * MISTAKE_FORMAT.count("%s"))
"""
_COSTS_CONFTEST = """
import os
from tests.support.costs import Costs

def pytest_configure(config):
    config.clocks = [0, 0]  # CPU time and elapsed time
    os.times = lambda: config.clocks
    config.pluginmanager.register(Costs(workers=4))
"""
_COSTLY_TESTS = """
import pytest

@pytest.fixture(scope="module")
def server(pytestconfig):
    pytestconfig.clocks[0] += 10
    yield
    pytestconfig.clocks[0] += 20

@pytest.mark.parametrize(("cpu", "elapsed"), [(1, 4), (3, 4), (1, 20), (2, 2)])
def test_cost(server, pytestconfig, cpu, elapsed):
    pytestconfig.clocks[0] += cpu
    pytestconfig.clocks[1] += elapsed
"""


def run_pytest(folder, *options):
    paths = os.pathsep.join(map(str, (ROOT, ROOT / "src")))
    return subprocess.run(
        [sys.executable, "-m", "pytest", *options],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": paths, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    ).stdout


def test_unlisted_skips_fail(tmp_path):
    folder = tmp_path / "tests/compatibility/conformance"
    folder.mkdir(parents=True)
    (folder / "test_pool_calls.py").write_text(_TESTS)
    (folder / "test_module.py").write_text("import pytest\npytest.importorskip('missing')")

    output = run_pytest(tmp_path, "-p", "tests.support.skips", "--continue-on-collection-errors")

    assert "1 failed, 1 skipped, 1 xfailed, 2 errors" in output
    assert "Skipped in CI: Chromium is not installed" in output


def test_unexpected_and_missing_warnings_fail(tmp_path):
    (tmp_path / "test_module.py").write_text(_WARNING_TESTS)
    plugins = ["-p", "perdure.embed.testing.plugin", "-p", "tests.support.fixture_warnings"]

    output = run_pytest(tmp_path, *plugins)

    assert "2 errors" in output
    assert re.search(r"test_mistake\[True-False\] _+\nUnexpected warning", output)
    assert re.search(r"test_mistake\[False-True\] _+\nNo warning matches", output)


def test_fixture_warnings_do_not_fail_the_tests_of_other_projects(tmp_path):
    (tmp_path / "test_module.py").write_text(_WARNING_TESTS)
    options = ["-p", "perdure.embed.testing.plugin", "-o", "markers=warns", "-W", "error"]

    assert "4 passed, 2 warnings" in run_pytest(tmp_path, *options)


def test_report_names_costly_tests_and_charges_shared_fixtures_to_their_module(tmp_path):
    (tmp_path / "conftest.py").write_text(_COSTS_CONFTEST)
    (tmp_path / "test_module.py").write_text(_COSTLY_TESTS)
    (tmp_path / "stages.txt").write_text("lint 7\ntest 60\n")

    assert "4 passed" in run_pytest(tmp_path, "--junitxml=test.xml")

    assert timings.summarize(tmp_path) == [
        "Costliest modules, with their shared fixtures:",
        "    41.0 s  test_module.py",
        "Tests to mark `long`, or to list in tests/support/essential.txt:",
        "     5.0 s  test_module.py::test_cost[1-20]",
        "     3.0 s  test_module.py::test_cost[3-4]",
        "Stages:",
        "     7.0 s  lint",
        "    60.0 s  test",
    ]
