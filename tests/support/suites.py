"""Assigns each test to exactly one suite, which is named after the make target that runs it.

``pytest --suite NAME`` runs one suite. Every suite starts from the same ``testpaths``, and
``suite_of`` has an answer for every test, so a new test or folder can't be left out or run twice.
"""

import re
from collections.abc import Collection
from enum import StrEnum
from fnmatch import fnmatch
from functools import cache
from pathlib import Path

import pytest
from hypothesis import is_hypothesis_test
from tools import essential_tests


class Suite(StrEnum):
    CHECK = "check"
    TEST = "test"
    ALL = "test-all"
    UI = "test-ui"
    LONG_CLUSTER = "long-cluster"
    LONG_BACKUP = "long-backup"
    LONG_SIMULATION = "long-simulation"
    LONG_SDK = "long-sdk"
    LONG_INTERFACES = "long-interfaces"
    LONG_CONFORMANCE = "long-conformance"
    LONG_DEPLOY = "long-deploy"


_FAST_SUITES = (Suite.CHECK, Suite.TEST, Suite.UI)
# The first matching pattern wins. All other modules belong to `make test`.
_MODULES = {
    "tests/repository/test_*.py": Suite.CHECK,
    "tests/system/ui/test_scripts.py": Suite.CHECK,
    "tests/system/ui/*": Suite.UI,
    "tests/integrations/kafka/*": Suite.ALL,
    "tests/integrations/once/*": Suite.ALL,
    "tests/integrations/postgres/*": Suite.ALL,
    # These need large libraries that `make test` doesn't install.
    "tests/admin/api/test_kafka.py": Suite.ALL,
    "tests/admin/sql/*": Suite.ALL,
    "tests/compatibility/conformance/*": Suite.ALL,  # observes the server through SQL
    "tests/engine/test_incomplete_sagas.py": Suite.ALL,
    "tests/node/snapshots/destination/test_store_self_test.py": Suite.ALL,
    "tests/node/sources/test_aws_msk.py": Suite.ALL,
    "tests/node/sources/test_kafka_loops.py": Suite.ALL,
    "tests/sdk/steps/test_lost_responses.py": Suite.ALL,
    "tests/storage/test_object_store.py": Suite.ALL,
    "tests/integrations/libraries/*": Suite.ALL,
    "tests/ai/*": Suite.ALL,
    "tests/integrations/differential/*": Suite.ALL,
    "examples/python/chat_agent/*": Suite.ALL,
    "examples/python/test_chat.py": Suite.ALL,
    "examples/python/test_spending.py": Suite.ALL,
}
# Where the `long` tests of a module run. The first matching pattern wins.
_LONG_PARTS = {
    Suite.LONG_SIMULATION: ["tests/simulation/*"],
    Suite.LONG_SDK: [
        "tests/sdk/*",
        "tests/ai/*",
        "tests/embed/*",
        "tests/features/*",
        "*/integrations/*",
        "examples/*",
    ],
    Suite.LONG_CONFORMANCE: [
        "tests/compatibility/*",
        "tests/proto/*",
        "tests/web/*",
        "*/test_soak_http.py",
    ],
    Suite.LONG_INTERFACES: ["tests/admin/*", "tests/cli/*"],
    Suite.LONG_DEPLOY: [
        *("tests/server/*", "tests/repository/test_*", "*/containers/*", "*/wheel/*"),
        *("*/benchmarks/test_loads.py", "*/benchmarks/test_stalls.py"),
    ],
    Suite.LONG_BACKUP: [
        *("*snapshot*", "*restore*", "*split*", "*upgrade*", "*releases*"),
        *("*object_store*", "*lost_disk*"),
    ],
    Suite.LONG_CLUSTER: ["*"],
}
# Markers that move a test to `make test-all`. The last one stands for every property test.
_DEFERRED = frozenset(["slow", "long", "hypothesis"])
# A module's markers are guessed from its source. That saves the time to import it, and lets a slow
# module import libraries that `make test` doesn't install. A wrong guess fails the collection.
_MODULE_MARKER = re.compile(r"^pytestmark = \[?\s*pytest\.mark\.(slow|long)\b", re.MULTILINE)
_SMOKE_TEST = re.compile(r"\bmark\.smoke\b|\bbatches\(")
_SLOW_TEST = re.compile(r"\bmark\.slow\b|\bhypothesis\b")


def suite_of(module: str, markers: Collection[str]) -> Suite:
    """Returns the suite of a test, given its module's path in the repository and its markers."""
    default = _default_suite(module)
    if default is Suite.UI or "smoke" in markers:
        return default
    if "long" in markers and "essential" not in markers:
        return _long_part(module)
    return default if _DEFERRED.isdisjoint(markers) else Suite.ALL


@cache
def may_contain(module: str, source: str, suite: Suite) -> bool:
    """Returns whether a module can have tests of a suite. If not, it need not be imported."""
    common = _MODULE_MARKER.findall(source)
    possible = [[], ["long"]]
    if _SMOKE_TEST.search(source):
        possible.append(["smoke"])
    if _SLOW_TEST.search(source):
        possible.append(["slow"])
    if essential_tests.has_some(module):
        possible.append(["long", "essential"])
    return any(suite_of(module, [*common, *markers]) is suite for markers in possible)


class SuiteSelection:
    """The pytest plugin behind ``--suite``. Unlike a conftest file, it also covers the examples."""

    def __init__(self, suite: Suite, root: Path) -> None:
        self._suite = suite
        self._root = root

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        if collection_path.is_dir():  # ignoring a folder avoids importing its conftest.py
            is_deferred = _MODULES.get(f"{self._module(collection_path)}/*") is Suite.ALL
            return True if is_deferred and self._suite in _FAST_SUITES else None
        if not collection_path.match("test_*.py"):
            return None
        module, source = self._module(collection_path), collection_path.read_text()
        return None if may_contain(module, source, self._suite) else True

    # Runs before the hook of Hypothesis, which parses the whole project if it sees a property test.
    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_modifyitems(
        self, config: pytest.Config, items: list[pytest.Item]
    ) -> None:
        modules = {path: self._module(path) for path in {item.path for item in items}}
        sources = {path: path.read_text() for path in modules}
        selected, deselected = list[pytest.Item](), list[pytest.Item]()
        for item in items:
            suite = suite_of(modules[item.path], _markers_of(item))
            if suite is not self._suite:
                is_collected = may_contain(modules[item.path], sources[item.path], suite)
                assert is_collected, f"`make {suite}` would never run {item.nodeid}"
            (selected if suite is self._suite else deselected).append(item)
        if self._suite is Suite.ALL and config.args_source is not pytest.Config.ArgsSource.ARGS:
            unused = essential_tests.unused_patterns([item.nodeid for item in items])
            assert not unused, f"tests/support/essential.txt lists tests that are gone: {unused}"
        config.hook.pytest_deselected(items=deselected)
        items[:] = selected

    def _module(self, path: Path) -> str:
        return path.relative_to(self._root).as_posix()


def _markers_of(item: pytest.Item) -> set[str]:
    markers = {mark.name for mark in item.iter_markers()}
    if essential_tests.is_essential(item.nodeid):
        markers.add("essential")
    return markers | {"hypothesis"} if is_hypothesis_test(item.obj) else markers


@cache
def _default_suite(module: str) -> Suite:
    matches = (suite for pattern, suite in _MODULES.items() if fnmatch(module, pattern))
    return next(matches, Suite.TEST)


@cache
def _long_part(module: str) -> Suite:
    return next(
        part
        for part, patterns in _LONG_PARTS.items()
        if any(fnmatch(module, pattern) for pattern in patterns)
    )
