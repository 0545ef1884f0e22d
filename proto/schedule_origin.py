"""Marks the schedules that an application has created, so that pruning leaves them alone.

The mark is one of the schedule's headers, which every release accepts and stores. It therefore
survives a rolling upgrade, and a client can send it to an older server.
"""

FROM_CLIENT_HEADER = "x-perdure-schedule-from-client"
"""``true`` sets the mark and ``false`` removes it. Without the header, the mark is unchanged."""
