"""The options of services and handlers, which the server applies."""

from collections.abc import Sequence

import msgspec

from perdure.core.labels import check_label
from perdure.sdk.api.gathering import Gather
from perdure.sdk.api.pools import Pool
from perdure.sdk.api.schedules import Schedule
from perdure.sdk.api.unique import Unique
from perdure.sdk.options import Duration, check_duration, to_seconds
from perdure.sdk.retries import Retry


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """Options of a service or handler, which the server applies. None: the server's own setting.

    ``retention``: how long results are kept for repeated requests. ``journal_retention``: how long
    the journal of an ended invocation can be looked at. ``inactivity_timeout``: when a waiting
    handler pauses and frees its resources. ``abort_timeout``: how long it may take to do so.
    ``private``: only other handlers can call it. ``retry``: how a failing invocation is tried
    again; after its last try it is paused, or with ``give_up`` it fails. ``lazy_state``: state is
    sent when it is read, not with each invocation. Times are seconds, or a ``timedelta``.
    """

    retention: Duration | None = None
    journal_retention: Duration | None = None
    inactivity_timeout: Duration | None = None
    abort_timeout: Duration | None = None
    private: bool | None = None
    metadata: dict[str, str] | None = None
    retry: Retry | None = None
    give_up: bool = False
    lazy_state: bool | None = None

    def __post_init__(self) -> None:
        for name in ("retention", "journal_retention", "inactivity_timeout", "abort_timeout"):
            if (duration := getattr(self, name)) is not None:
                check_duration(name, duration)
        if self.retry is not None and self.retry.on:
            raise TypeError(
                "retry has no `on` here: the server tries a handler again, and doesn't know its "
                "exceptions. Set `on` for its steps"
            )


class ServiceOptions(Options, frozen=True, kw_only=True):
    """Options of a service. ``concurrency``: how many of its steps each worker runs at once."""

    concurrency: int | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        limit = self.concurrency
        if limit is not None and (type(limit) is not int or limit < 1):
            raise ValueError(f"concurrency must be a positive integer, not {limit!r}")


class HandlerOptions(Options, frozen=True, kw_only=True):
    """Options of a handler. ``schedule``: when the server calls it by itself.

    ``gather``: when one run takes several calls. ``pools``: the shared pools that its calls count
    in, such as ``@model/{input:/tenant}``, or ``Pool`` objects with limits. ``sticky``: all
    attempts of an invocation run on the same host, so that its steps can share files on a local
    disk. ``labels``: templates by name, such as ``{"customer": "{input:/customer}"}``.
    ``deadline``: how long an invocation may take, including all waits and retries, before it is
    cancelled. ``unique``: a key such as ``{input:/account}``, for which only one invocation runs.
    """

    schedule: Schedule | Duration | str | None = None
    gather: Gather | None = None
    pools: str | Pool | Sequence[str | Pool] = ()
    sticky: bool = False
    unique: Unique | str | None = None
    labels: dict[str, str] | None = None
    deadline: Duration | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.deadline is not None and not to_seconds("deadline", self.deadline) > 0:
            raise ValueError(f"deadline must be positive, not {self.deadline!r}")
        for name, template in self.labels.items() if isinstance(self.labels, dict) else ():
            check_label(name)
            if not isinstance(template, str):
                raise TypeError(f"label {name!r} must be a string or a template, not {template!r}")
