"""Repeating intervals: ``15m``, or ISO 8601 such as ``P1M`` and ``R5/2026-01-01T00:00:00Z/PT1H``.

Hours, minutes and seconds measure elapsed time. ISO days, weeks, months and years follow the
calendar in the schedule's time zone: a daily interval keeps its local time across daylight saving
changes, and the 31st becomes the last day of a shorter month.
"""

import re
from calendar import monthrange
from datetime import UTC, datetime, timedelta, tzinfo

import msgspec

from perdure.core.durations import parse_duration

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_DURATION = re.compile(
    r"P(?:(?P<years>\d{1,4})Y)?(?:(?P<months>\d{1,4})M)?(?:(?P<weeks>\d{1,4})W)?"
    r"(?:(?P<days>\d{1,5})D)?"
    r"(?P<time>T(?:(?P<hours>\d{1,6})H)?(?:(?P<minutes>\d{1,8})M)?(?:(?P<seconds>\d{1,9})S)?)?",
    re.ASCII,
)
_REPETITION = re.compile(r"R(\d{0,9})", re.ASCII)
_DAY_SECONDS = 86_400
_MONTH_SECONDS = 2_629_746  # on average
_LENGTH_SECONDS_MAX = 100 * 12 * _MONTH_SECONDS
_SYNTAX = (
    "use a form such as 15m, PT1H or P1M, or include a start time, as in "
    "R5/2026-01-01T00:00:00Z/PT1H"
)


class Interval(msgspec.Struct, frozen=True):
    """A sequence of times that repeat at a regular interval.

    Occurrence ``n`` is at ``start + n * (months, days, seconds)``, where ``0 <= n < count``.
    """

    # A naive datetime, interpreted in ``zone``.
    start: datetime
    zone: tzinfo
    months: int
    days: int
    seconds: int
    # None repeats forever.
    count: int | None

    def after(self, ms: int) -> int | None:
        """Returns the first occurrence after ``ms``, or None if there is none."""
        number = self._first_after(ms)
        return self._time(number) if self.count is None or number < self.count else None

    def before(self, ms: int) -> int | None:
        """Returns the last occurrence before ``ms``, or None if there is none."""
        number = self._first_after(ms - 1)
        if self.count is not None:
            number = min(number, self.count)
        return self._time(number - 1) if number > 0 else None

    def _first_after(self, ms: int) -> int:
        """Returns the index of the first occurrence after ``ms``, ignoring any repeat limit."""
        length = _length(self.months, self.days, self.seconds)
        number = max((ms - self._time(0)) // (1000 * length), 0)  # an estimate, corrected below
        while self._time(number) <= ms:
            number += 1
        while number > 0 and self._time(number - 1) > ms:
            number -= 1
        return number

    def _time(self, number: int) -> int:
        month = self.start.month - 1 + self.months * number
        year, month = self.start.year + month // 12, month % 12 + 1
        day = min(self.start.day, monthrange(year, month)[1])
        local = self.start.replace(year=year, month=month, day=day)
        local += timedelta(days=self.days * number)
        return to_ms(local.replace(tzinfo=self.zone)) + 1000 * self.seconds * number


def read_interval(text: str, start: str, zone: tzinfo) -> Interval:
    """Parses an interval, anchored at ``start`` unless the text includes a start time.

    Raises:
        ValueError: The text is not a valid interval.
    """
    parts = text.strip().split("/")
    count: int | None = None
    if len(parts) > 1 and (repetition := _REPETITION.fullmatch(parts[0].upper())):
        count = int(repetition[1]) if repetition[1] else None
        parts = parts[1:]
    if len(parts) > 2 or (count is not None and len(parts) < 2):
        raise ValueError(f"every {text!r} is not a valid interval: {_SYNTAX}")
    months, days, seconds = _read_length(parts[-1], text)
    first = read_time(parts[0] if len(parts) == 2 else start or "1970-01-01", zone)
    local = datetime.fromtimestamp(first / 1000, zone).replace(tzinfo=None, fold=0)
    return Interval(local, zone, months, days, seconds, count)


def read_time(text: str, zone: tzinfo) -> int:
    """Converts a time such as ``2026-01-31T12:00:00Z`` to Unix milliseconds.

    A time without an offset is interpreted in ``zone``, and a bare date means the start of that
    day.

    Raises:
        ValueError: The text is not a valid time.
    """
    try:
        moment = datetime.fromisoformat(text.strip())
    except ValueError:
        raise ValueError(
            f"{text!r} is not a valid time: use a form such as 2026-01-31T12:00:00Z, or omit the "
            "Z to use the schedule's time zone"
        ) from None
    if not 1970 <= moment.year <= 9000:
        raise ValueError(f"{text!r}: the year must be between 1970 and 9000")
    return to_ms(moment if moment.tzinfo is not None else moment.replace(tzinfo=zone))


def to_ms(moment: datetime) -> int:
    """Converts an aware datetime to Unix milliseconds."""
    return (moment - _EPOCH) // timedelta(milliseconds=1)


def _read_length(text: str, whole: str) -> tuple[int, int, int]:
    """Parses the duration in ``text`` into ``(months, days, seconds)``.

    ``whole`` is the complete interval expression, which is quoted in error messages.
    """
    match = _DURATION.fullmatch(text.strip().upper())
    if match is not None and match["time"] != "T":
        part = {
            name: int(value or 0) for name, value in match.groupdict().items() if name != "time"
        }
        months = 12 * part["years"] + part["months"]
        days = 7 * part["weeks"] + part["days"]
        seconds = 3600 * part["hours"] + 60 * part["minutes"] + part["seconds"]
    else:
        try:
            milliseconds = parse_duration(text)
        except ValueError:
            raise ValueError(f"every {whole!r} is not a valid interval: {_SYNTAX}") from None
        if milliseconds % 1000:
            raise ValueError(f"every {whole!r} is too precise: intervals must be whole seconds")
        months, days, seconds = 0, 0, milliseconds // 1000
    if not 0 < _length(months, days, seconds) <= _LENGTH_SECONDS_MAX:
        raise ValueError(
            f"every {whole!r}: an interval must be between one second and a hundred years"
        )
    return months, days, seconds


def _length(months: int, days: int, seconds: int) -> int:
    """Converts a duration to approximate seconds, assuming months of average length."""
    return months * _MONTH_SECONDS + days * _DAY_SECONDS + seconds
