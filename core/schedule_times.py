"""The headers in which a schedule passes each run its scheduled time."""

SCHEDULE_HEADER = "x-perdure-schedule"
"""The name of the schedule."""

PLANNED_HEADER = "x-perdure-planned-at"
"""The time in UTC, such as ``2026-01-31T23:30:00Z``."""

LOCAL_TIME_HEADER = "x-perdure-schedule-time"
"""The same time in the schedule's zone, such as ``2026-02-01T00:30:00+01:00[Europe/Berlin]``.

The format is that of RFC 9557. Release 0.13.0 doesn't send this header.
"""
