"""A pytest plugin that divides the work of a parallel run evenly among xdist's workers.

Normally, every worker imports every module, and takes the next one whenever it is idle. That suits
slow tests, whose durations vary widely. For fast tests, the repeated imports cost more than this
balancing saves, so ``--divide-modules`` gives each module to one worker before it is imported.
"""

from collections.abc import Sequence
from itertools import cycle

import pytest
from xdist.scheduler import EachScheduling

# The folders whose tests take longest, because they run whole clusters or a browser.
_LONGEST = {"process", "simulation", "ui"}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--divide-modules",
        action="store_true",
        help="import each module in only one worker; select tests by path, not by ID",
    )


def pytest_configure(config: pytest.Config) -> None:
    if not config.getoption("--divide-modules"):
        return
    if worker := getattr(config, "workerinput", None):
        config.pluginmanager.register(_Share(worker))
    elif config.getoption("--numprocesses"):
        config.pluginmanager.register(_Controller(config))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Starts with the slow modules, because one at the end would leave the other workers idle."""
    if hasattr(config, "workerinput"):
        slow = {item.path for item in items if any(map(item.get_closest_marker, ("slow", "long")))}
        items.sort(key=lambda item: (item.path not in slow, item.path.parent.name not in _LONGEST))


class _Share:
    """Limits a worker to every nth module.

    Neighbouring modules cost about the same, so this is balanced without recorded durations.
    """

    def __init__(self, worker: dict) -> None:
        number = int(worker["workerid"].removeprefix("gw"))
        self._turns = cycle(each == number for each in range(worker["workercount"]))

    @pytest.hookimpl(tryfirst=True)
    def pytest_make_collect_report(
        self, collector: pytest.Collector
    ) -> pytest.CollectReport | None:
        if isinstance(collector, pytest.Module) and not next(self._turns):
            return pytest.CollectReport(collector.nodeid, "passed", None, result=[])
        return None


class _Controller:
    """Makes each worker run all the tests that it has collected."""

    def __init__(self, config: pytest.Config) -> None:
        config.option.maxworkerrestart = "0"  # a replacement wouldn't know its share
        self._collected = 0

    def pytest_sessionstart(self, session: pytest.Session) -> None:
        self._session = session

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_make_scheduler(self, config: pytest.Config) -> EachScheduling:
        return EachScheduling(config)

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: Sequence[str]) -> None:
        self._collected += len(ids)

    def pytest_runtest_logstart(self) -> None:
        """Corrects the total, for which xdist counts only the tests of one worker."""
        self._session.testscollected = self._collected

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, error: object) -> None:
        """Fails the run if a worker crashes, even outside a test, because its share is lost."""
        if error:
            self._session.testsfailed += 1
