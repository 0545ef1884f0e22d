"""A pytest plugin that adds each test's cost to the JUnit report, for ``tools/timings.py``.

Elapsed time depends on what the other workers are doing, so the cost is the CPU time of the test
and its child processes. A test that mostly waits still occupies a worker, so it costs at least its
elapsed time divided by the number of workers. Fixtures that tests share are counted separately.
"""

import os
from collections.abc import Generator

import pytest


class Costs:
    def __init__(self, workers: int) -> None:
        self._workers = workers
        self._last = _read_clocks()
        self._shared_fixtures: set[pytest.FixtureDef] = set()  # being set up or torn down
        self._spent = {"cost": 0.0, "shared_cost": 0.0}

    def pytest_runtest_logstart(self) -> None:
        self._last = _read_clocks()
        self._spent = dict.fromkeys(self._spent, 0.0)

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(
        self, fixturedef: pytest.FixtureDef
    ) -> Generator[None, object, object]:
        if fixturedef.scope == "function":
            return (yield)
        self._enter(fixturedef)
        try:
            return (yield)
        finally:
            self._leave(fixturedef)
            fixturedef.addfinalizer(lambda: self._enter(fixturedef))  # the last one runs first

    def pytest_fixture_post_finalizer(self, fixturedef: pytest.FixtureDef) -> None:
        if fixturedef in self._shared_fixtures:
            self._leave(fixturedef)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item: pytest.Item) -> Generator[None]:
        try:
            return (yield)
        finally:
            self._charge()
            item.user_properties.append(("id", item.nodeid))
            item.user_properties += [(name, f"{cost:.3f}") for name, cost in self._spent.items()]

    def _enter(self, fixture: pytest.FixtureDef) -> None:
        self._charge()
        self._shared_fixtures.add(fixture)

    def _leave(self, fixture: pytest.FixtureDef) -> None:
        self._charge()
        self._shared_fixtures.remove(fixture)

    def _charge(self) -> None:
        before, self._last = self._last, _read_clocks()
        cpu, elapsed = (end - start for start, end in zip(before, self._last, strict=True))
        account = "shared_cost" if self._shared_fixtures else "cost"
        self._spent[account] += max(cpu, elapsed / self._workers)


def _read_clocks() -> tuple[float, float]:
    """Returns CPU time and elapsed time, from a source that tests don't replace."""
    *cpu_times, elapsed = os.times()
    return sum(cpu_times), elapsed
