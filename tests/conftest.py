"""Options and fixtures for all tests.

Hypothesis generates other examples in each local run. With ``CI`` in the environment it generates
the same ones each time, so that a failure is caused by the change under test.
"""

import gc
import logging
import os
import sys
from collections.abc import Generator
from importlib.util import find_spec

import pytest
from hypothesis import settings
from tests.support import fixture_warnings, isolation, parallel, skips
from tests.support.costs import Costs
from tests.support.suites import Suite, SuiteSelection
from tools.ci import is_ci

from perdure.cluster.protocol.node_names import set_node_names
from perdure.core import structured_logging
from perdure.core.limits import GC_THRESHOLDS

# At import time, because other conftest files and test modules read the environment as they load.
isolation.reset_inherited_state()

# The tests' tables are too small for sorted runs, which every node in production has.
if find_spec("lmdb"):  # The SDK's tests also run without the server's dependencies.
    from tests.support.sorted_runs import force_runs

    force_runs()

# The helpers in these folders make assertions too, whose failures should show their values.
pytest.register_assert_rewrite("tests.engine", "tests.node", "tests.system.process")

# Without deadlines: a busy machine makes any example slow.
settings.register_profile("local", deadline=None)
settings.register_profile("ci", deadline=None, derandomize=True, print_blob=True)
settings.load_profile("ci" if is_ci() else "local")
# LangChain's plugin takes a second of each start of pytest, also of those that tests begin.
os.environ.setdefault("PYTEST_ADDOPTS", "-p no:langsmith_plugin")


class _Loggers(dict):
    """pytest iterates over all loggers between tests, while a shared node may be creating one."""

    def values(self):
        return [*super().values()]


logging.root.manager.loggerDict = _Loggers(logging.root.manager.loggerDict)


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.register(parallel)
    parser.addoption(
        "--rewrite", action="store_true", help="replace golden files with the current output"
    )
    parser.addoption(
        "--suite", choices=[*map(str, Suite)], help="run only the tests of this make target"
    )


def pytest_unconfigure() -> None:
    isolation.stop_children()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Makes the search for garbage cheap and rare.

    Modules and the list of tests leave none, so that no search has to look at them.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(*GC_THRESHOLDS)
        gc.enable()


def pytest_collection_finish() -> None:
    """Hides Django's settings from subprocesses, where they would activate pytest-django."""
    os.environ.pop("DJANGO_SETTINGS_MODULE", None)


def pytest_configure(config: pytest.Config) -> None:
    if suite := config.getoption("--suite"):
        config.pluginmanager.register(SuiteSelection(Suite(suite), config.rootpath))
    if is_ci() and sys.platform == "linux":  # only Linux can run every test
        config.pluginmanager.register(skips)
    worker = getattr(config, "workerinput", None)
    config.pluginmanager.register(Costs(worker["workercount"] if worker else 1))
    config.pluginmanager.register(fixture_warnings)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Escapes lone surrogates in captured logs, because they crash xdist's workers."""
    report = yield
    report.sections = [
        (name, text.encode(errors="backslashreplace").decode()) for name, text in report.sections
    ]
    return report


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown() -> None:
    """Resets the logging that a test has configured, so that pytest captures that of later ones."""
    root = logging.getLogger(structured_logging.ROOT)
    if not root.propagate:
        root.handlers.clear()
        root.setLevel(logging.NOTSET)
        root.propagate = True


@pytest.fixture
def in_real_processes() -> Generator[None]:
    from perdure.testing import real_processes  # most tests don't need the SDK

    with real_processes():
        yield


@pytest.fixture(autouse=True)
def _forget_node_names() -> None:
    """Keeps the names of an in-process cluster out of later tests' messages."""
    set_node_names({})


@pytest.fixture(autouse=True, scope="module")
def _freeze_survivors() -> Generator[None]:
    """Collects a module's garbage, and hides what remains from later collections.

    Otherwise, each ``gc.collect()`` in a test would take longer the later it runs.
    """
    yield
    gc.collect()
    gc.freeze()
