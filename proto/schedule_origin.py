"""Marks the schedules that an application has created, so that pruning leaves them alone.

The mark is one of the schedule's headers.
"""

FROM_CLIENT_HEADER = "x-perdure-schedule-from-client"
"""``true`` sets the mark and ``false`` removes it. Without the header, the mark is unchanged."""
