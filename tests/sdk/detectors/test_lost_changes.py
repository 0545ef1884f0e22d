"""A step's change to one of its handler's objects is reported, and other changes are not."""

import asyncio
from functools import cache, cached_property
from io import StringIO
from unittest.mock import Mock

import pytest
from tests.sdk.strict_runs import run

from perdure import TerminalError, step, sync


class Totals:
    __slots__ = ("count",)


class Job:
    def __init__(self):
        self.rows, self.groups, self.totals = [], {"a": set()}, Totals()
        self.done, self.connection, self.mock = 0, None, Mock()
        self._errors = []

    @cached_property
    def token(self):
        return "secret"

    @step
    async def apply(self, change) -> None:
        change(self)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "path"),
    [
        (lambda job: setattr(job, "rows", [1]), "Job.rows"),
        (lambda job: job.rows.append(1), "Job.rows"),
        (lambda job: job._errors.append(1), "Job._errors"),
        (lambda job: delattr(job, "rows"), "Job.rows"),
        (lambda job: job.groups["a"].add(1), "Job.groups[...]"),
        (lambda job: setattr(job.totals, "count", 1), "Job.totals.count"),
    ],
)
def test_change_is_reported_once(change, path, caplog):
    async def work() -> None:
        await asyncio.gather(*[Job().apply(change) for _ in range(20)])

    run(work)
    [message] = caplog.messages
    assert f"modified {path}. " in message
    assert f"test_lost_changes.py:{work.__code__.co_firstlineno + 1}" in message


@pytest.mark.slow
def test_failing_step_of_a_synchronous_handler_is_reported(caplog):
    @sync.step
    def fill(jobs) -> None:
        jobs[0].rows.append(1)
        raise TerminalError("full")

    def work() -> None:
        with pytest.raises(TerminalError):
            fill(jobs=[Job()])

    run(work)
    assert "modified list[...].rows" in caplog.text


def test_caches_connections_and_mocks_are_not_reported(caplog):
    def use(job):
        job._token, job.connection = job.token, StringIO()
        job._countries = ["NO"]
        job.mock.charge(1)

    async def work() -> None:
        await Job().apply(use)

    run(work)
    assert caplog.messages == []


def test_objects_that_outlive_the_handler_are_not_reported(caplog):
    fake, get_job = Job(), cache(Job)

    async def work() -> None:
        outer = Job()
        outer.parts = [fake, get_job()]
        await outer.apply(lambda job: [each.rows.append(1) for each in job.parts])

    run(work)
    assert (fake.rows, caplog.messages) == ([1], [])


def test_handler_may_modify_an_object_while_steps_use_it(caplog):
    async def count(job):
        await job.apply(id)
        job.done += 1

    async def work() -> int:
        job = Job()
        await asyncio.gather(count(job), count(job), count(job))
        return job.done

    def work_in_thread() -> int:
        job = Job()
        for each in [job.apply(id) for _ in range(3)]:
            job.done += 1
            sync.wait(each)
        return job.done

    assert (run(work), run(work_in_thread), caplog.messages) == (3, 3, [])


class Unhashable(type):
    __hash__ = None


class UnboundProxy:
    @property
    def __dict__(self):
        raise RuntimeError("working outside of a request")


@pytest.mark.parametrize("make", [Unhashable("Column", (), {}), UnboundProxy])
def test_object_that_cannot_be_inspected_does_not_fail_the_handler(make, caplog):
    async def work() -> str:
        job = Job()
        job.rows.append(make())
        await job.apply(id)
        return "done"

    assert (run(work), caplog.messages) == ("done", [])
