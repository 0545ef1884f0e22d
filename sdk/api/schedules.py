"""Schedules on which the server calls a handler."""

from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any, Literal

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from perdure.sdk.errors import TerminalError
from perdure.sdk.options import Duration, to_seconds
from perdure.sdk.serialization.round_trip import find_differences
from perdure.sdk.serialization.signature import Signature
from perdure.sdk.serialization.untyped import encode_message
from perdure.sdk.source_location import describe_function

METADATA = "perdure.schedule"
"""The server reads the schedule from this field of a handler's metadata."""

DEFAULT_ZONE = b"UTC".decode()
"""The default time zone.

It equals ``"UTC"`` but is a different object, so the Django app can use ``is`` to tell the default
from an explicit ``zone="UTC"``.
"""

Overlap = Literal["skip", "queue-one", "queue-all", "cancel", "kill", "allow"]


class Schedule(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A schedule on which the server calls a handler.

        nightly = Schedule(cron="0 2 * * *", zone="Europe/Berlin", overlap="queue-one")

        @reports.handler(schedule=nightly)
        async def run() -> None: ...

    Set at least one of ``cron``, ``every`` and ``at``. If you set several, the handler runs
    whenever any of them matches.

    Args:
        cron: A cron expression, or a list of them.
        every: An interval, as a duration or a string such as ``"15m"`` or ``"P1M"``.
        at: A specific time, or a list of them.
        zone: The time zone for ``cron``, for dates, and for times without an offset. Defaults to
            UTC.
        key: The key of the object or workflow to call, in which ``{planned-at}`` is replaced with
            the scheduled time. Services don't need one.
        input: The handler's argument, or a dictionary of its arguments if there are several. By
            default, the handler is called without arguments.
        scope: The scope of the calls, for concurrency and rate limits. Unscoped by default.
        limit_key: A key within the scope that limits can match. There is none by default.
        start: The earliest time to run, from which ``every`` is also counted. Defaults to 1970.
        until: The latest time to run. By default, the schedule never ends.
        omitted: Dates (``"2026-12-25"``), date ranges (``"2026-12-24/2027-01-01"``) or cron
            expressions to skip. Empty by default.
        jitter: The maximum random delay added to each run. Defaults to zero.
        overlap: What to do if the previous run hasn't finished. ``"skip"``, the default, drops the
            new run. ``"queue-one"`` and ``"queue-all"`` queue it, ``"cancel"`` and ``"kill"`` stop
            the previous run first, and ``"allow"`` runs both.
        catch_up: How old a missed run may be and still be made up. Defaults to one day.
        catch_up_most: The maximum number of missed runs to make up, counting from the most recent.
            Defaults to 1.
        pause_on_failure: Pauses the schedule after this many consecutive failures. Defaults to 0,
            which never pauses it.
    """

    cron: str | list[str] = ""
    every: Duration | str = ""
    at: datetime | str | list[datetime | str] = ""
    zone: str = DEFAULT_ZONE
    key: str | None = None
    input: Any = UNSET
    scope: str = ""
    limit_key: str = ""
    start: datetime | str = msgspec.field(name="from", default="")
    until: datetime | str = ""
    omitted: str | list[str] = msgspec.field(name="except", default="")
    jitter: Duration | str = ""
    overlap: Overlap = "skip"
    catch_up: Duration | str = ""
    catch_up_most: int = 1
    pause_on_failure: int = 0


class _Given(msgspec.Struct):
    input: msgspec.Raw = msgspec.Raw()


def check_schedule(
    schedule: Schedule | Duration | str, signature: Signature, function: Callable[..., Any]
) -> None:
    """Checks that a schedule's input is valid for the handler.

    Raises:
        TypeError: The input doesn't match the handler's parameters, so every run would fail. Also
            raised if the schedule can't be serialized.
    """
    if problem := _find_problem(schedule, signature):
        raise TypeError(f"{function.__qualname__} ({describe_function(function)}): {problem}")


def _find_problem(schedule: Schedule | Duration | str, signature: Signature) -> str:
    try:
        text = schedule_text(schedule)
    except TypeError as error:
        return f"the schedule can't be serialized: {error}"
    given = b""
    if text.lstrip().startswith("{"):
        try:
            given = bytes(msgspec.json.decode(text, type=_Given).input)
        except msgspec.MsgspecError as error:
            return f"the schedule is not valid JSON: {error}"
    try:
        found = signature.decode(given)
    except TerminalError as failure:
        if given:
            return f"the schedule's `input` doesn't match the handler's arguments: {failure}"
        return (
            f"the schedule has no input, but the handler requires {', '.join(signature.required)}. "
            "Pass `schedule=Schedule(..., input=...)`, or give the arguments default values"
        )
    if given and isinstance(schedule, Schedule):
        was: Any = schedule.input
        now: Any = next(iter(found.values()), was)
        if len(signature.arguments) > 1 and isinstance(was, dict) and found.keys() <= was.keys():
            was, now = {name: was[name] for name in found}, found
        for lost in find_differences(was, now):  # such as ``bytes``, which JSON lacks
            if not (lost.is_declared or lost.is_sequence or lost.is_json_form):
                return f"the schedule's `input` changes when it is serialized: {lost}"
    return ""


def schedule_text(schedule: Schedule | Duration | str) -> str:
    """Serializes a schedule for a handler's metadata."""
    if isinstance(schedule, str):
        return schedule
    if not isinstance(schedule, Schedule):
        schedule = Schedule(every=schedule)
    given = {name: getattr(schedule, name) for name in ("every", "jitter", "catch_up")}
    durations = {
        name: timedelta(seconds=to_seconds(name, duration))
        for name, duration in given.items()
        if not isinstance(duration, str)
    }
    return encode_message(replace(schedule, **durations)).decode()
