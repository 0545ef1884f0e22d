"""A schedule from code can be overridden and restored, but not removed."""

import pytest

from perdure import Schedule, Service, TerminalError

reports = Service("OverriddenReports")
NAME = "OverriddenReports/run"


@reports.handler(schedule=Schedule(cron="0 2 * * *", zone="UTC"))
async def run() -> None: ...


def test_schedule_from_code_is_restored_but_not_removed(durable) -> None:
    durable.run_schedules()
    schedules = durable.client.schedules
    durable.client.call(run)
    with pytest.raises(TerminalError, match="declared in code"):
        schedules.delete(NAME)
    schedules.create(NAME, "0 3 * * *", run)
    assert not schedules.list(prefix=NAME)[0].is_from_code
    schedules.delete(NAME)
    assert schedules.list(prefix=NAME)[0].is_from_code
