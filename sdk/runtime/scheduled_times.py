"""Makes the time for which a schedule started an invocation available to its handler and steps."""

from collections.abc import Mapping
from contextlib import suppress
from contextvars import ContextVar
from datetime import datetime

from perdure.core.schedule_times import LOCAL_TIME_HEADER, PLANNED_HEADER

current_time: ContextVar[datetime | None] = ContextVar("scheduled_time", default=None)


def scheduled_time() -> datetime | None:
    """Returns the time for which the current run was scheduled, in the schedule's time zone.

        @reports.handler(schedule="0 2 * * * Europe/Berlin")
        async def nightly() -> None:
            await send_report(scheduled_time().date())

    Use it instead of the current time, so that a run that is late, backfilled or retried does the
    right day's work. It works in a scheduled handler, in its steps and in a periodic Django task.
    Anywhere else, including in the handlers that they call, it returns None.
    """
    return current_time.get()


def read_scheduled_time(headers: Mapping[str, str]) -> datetime | None:
    """Returns the scheduled time in an invocation's headers, or None if it has no valid one."""
    from zoneinfo import ZoneInfo, ZoneInfoNotFoundError  # most programs have no schedules

    text, _, zone = headers.get(LOCAL_TIME_HEADER, headers.get(PLANNED_HEADER, "")).partition("[")
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:  # Another handler has set the header.
        return None
    # The server's offset stands if this machine has no rules for the zone, or different ones.
    with suppress(ZoneInfoNotFoundError, ValueError):
        local = moment.astimezone(ZoneInfo(zone.removesuffix("]")))
        return local if local.utcoffset() == moment.utcoffset() else moment
    return moment
