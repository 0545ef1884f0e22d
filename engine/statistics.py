"""Counts each handler's finished invocations, and the failures that it archives, by UTC day.

The counts are part of the tables, so they are exact after a crash, a failover or a restore, without
any code for those cases. Each Django task counts as a handler of its own.
"""

from enum import Enum

from msgspec.structs import replace

from perdure.core.django_tasks import DJANGO_SERVICE, task_name
from perdure.core.limits import (
    ARCHIVE_BYTES_PER_DAY_MAX,
    ARCHIVE_V12_BYTES_PER_DAY_MAX,
    NAME_BYTES_MAX,
    STATISTICS_DAYS,
    STATISTICS_ROWS_PER_DAY_MAX,
)
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import LONG_DURATIONS, RESERVED_ARCHIVE
from perdure.engine.tables.daily_totals import (
    DAY_MS,
    DURATION_MS,
    FAILED,
    FIRST_LONG_CLASS,
    HISTOGRAM,
    HOUR_MS,
    LONG_HISTOGRAM,
    UNMEASURED,
    DailyTotals,
    day_prefix,
    duration_class,
    totals_key,
)
from perdure.engine.tables.invocations import Target
from perdure.engine.tables.table_rows import Rows

_OTHERS = ("", "", "")


class Charge(Enum):
    """Whether a failure fits into its handler's daily allowance."""

    FITS = 1
    FIRST_REFUSAL = 2
    """It doesn't fit, and is the handler's first failure of the day that doesn't."""
    REFUSED = 3


def count(context: ApplyContext, target: Target, has_failed: bool, duration_ms: int) -> None:
    """Counts an invocation that ends now."""
    key, row = _find_row(context, target)
    hour = context.now_ms % DAY_MS // HOUR_MS
    counts = [*row.counts]
    counts[hour] += 1
    if has_failed:
        counts[FAILED + hour] += 1
    counts[DURATION_MS] += duration_ms
    if (bucket := duration_class(duration_ms)) < FIRST_LONG_CLASS:
        counts[HISTOGRAM + bucket] += 1
    elif context.store.apply_version < LONG_DURATIONS:
        counts[UNMEASURED] += 1
    else:
        index = LONG_HISTOGRAM + bucket - FIRST_LONG_CLASS
        counts += [0] * (index + 1 - len(counts))
        counts[index] += 1
    totals = DailyTotals(row.names, tuple(counts), row.archived_bytes, row.has_refused)
    context.store.daily_totals.put(key, totals)


def charge_allowance(context: ApplyContext, target: Target, size_bytes: int) -> Charge:
    """Charges a failure against its handler's allowance for today.

    A failure that doesn't fit costs nothing, so a smaller one may still fit later.
    """
    key, row = _find_row(context, target)
    is_raised = context.store.apply_version >= RESERVED_ARCHIVE
    bytes_max = ARCHIVE_BYTES_PER_DAY_MAX if is_raised else ARCHIVE_V12_BYTES_PER_DAY_MAX
    if (total_bytes := row.archived_bytes + size_bytes) <= bytes_max:
        context.store.daily_totals.put(key, replace(row, archived_bytes=total_bytes))
        return Charge.FITS
    if row.has_refused:
        return Charge.REFUSED
    context.store.daily_totals.put(key, replace(row, has_refused=True))
    return Charge.FIRST_REFUSAL


def _find_row(context: ApplyContext, target: Target) -> tuple[bytes, DailyTotals]:
    """Returns a handler's row for today, along with its key. The row may not be stored yet."""
    day, task = context.now_ms // DAY_MS, ""
    if DJANGO_SERVICE in target.service:  # This test saves other handlers a call.
        task = (task_name(target.service, target.key) or "")[:NAME_BYTES_MAX]
    names = target.service, target.handler, task
    key = totals_key(day, names)
    if row := context.store.daily_totals.get(key):
        return key, row
    return _new_row(context.store.daily_totals, day, names)


def _new_row(
    table: Rows[DailyTotals], day: int, names: tuple[str, str, str]
) -> tuple[bytes, DailyTotals]:
    """Returns an empty row, or the shared one if the day is full. Deletes expired rows."""
    shared_key = totals_key(day, _OTHERS)
    if shared := table.get(shared_key):
        return shared_key, shared
    row_count = len([*table.keys_back(day_prefix(day), day_prefix(day + 1))])
    if row_count >= STATISTICS_ROWS_PER_DAY_MAX:
        return shared_key, DailyTotals(_OTHERS)
    if not row_count:
        for key in [*table.keys_back(b"", day_prefix(max(day - STATISTICS_DAYS, 0)))]:
            table.delete(key)
    return totals_key(day, names), DailyTotals(names)
