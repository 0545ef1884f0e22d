"""A pytest plugin that divides the work of a parallel run evenly among xdist's workers."""

from collections.abc import Generator

import pytest

# The folders whose tests take longest, because they run whole clusters or a browser.
_LONGEST = {"process", "simulation", "ui"}


class ParallelWorker:
    def __init__(self, number: int, count: int) -> None:
        self._share = number / count

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(
        self, collector: pytest.Collector
    ) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
        """Makes each worker start at a different point of each folder.

        Every worker imports every module. In a fresh checkout, most of that time is spent on
        compiling, and workers that went in the same order couldn't use each other's bytecode.
        """
        report = yield
        if isinstance(collector, pytest.Directory):
            start = int(len(report.result) * self._share)
            report.result = [*report.result[start:], *report.result[:start]]
        return report

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> Generator[None]:
        """Gives all workers the same order again, with the slow modules first.

        Workers take one module at a time, so a slow module at the end would leave the others idle.
        """
        items.sort(key=lambda item: item.path.parts)
        yield
        slow = {item.path for item in items if any(map(item.get_closest_marker, ("slow", "long")))}
        items.sort(key=lambda item: (item.path not in slow, item.path.parent.name not in _LONGEST))
