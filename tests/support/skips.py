"""A pytest plugin that turns skips into failures in CI, unless they are listed here.

On a contributor's machine, a test skips if a program such as PostgreSQL is missing. In CI, the
same skip would let untested code pass.
"""

from collections.abc import Generator
from fnmatch import fnmatch
from typing import TypeVar

import pytest

# Maps a pattern of test IDs to the reason for which those tests may skip.
ALLOWED = {
    # `make sdks` runs the conformance tests for one language at a time.
    "tests/compatibility/conformance/test_pool_calls.py::*": "other languages are tested",
    # `make test-pythons` runs the tests of `TaskGroup.cancel`.
    "tests/sdk/runtime/*::*group*": "needs Python 3.15",
    "tests/sdk/steps/test_task_exits.py::*eager*": "needs Python 3.12",
    # pydantic only rejects `typing.TypedDict` on the oldest Python.
    "tests/sdk/serialization/*::*other_typed_dicts*": "needs Python 3.11",
}

_Report = TypeVar("_Report", pytest.TestReport, pytest.CollectReport)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _fail_unless_allowed((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _fail_unless_allowed((yield))


def _fail_unless_allowed(report: _Report) -> _Report:
    if not report.skipped or hasattr(report, "wasxfail"):
        return report
    reason = report.longrepr[2].removeprefix("Skipped: ")
    if not any(fnmatch(report.nodeid, ids) and reason == why for ids, why in ALLOWED.items()):
        report.outcome = "failed"
        report.longrepr = (
            f"Skipped in CI: {reason}\n"
            "Install what is missing in .ci/run, or list the skip in tests/support/skips.py."
        )
    return report
