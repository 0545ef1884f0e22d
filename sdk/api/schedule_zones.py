"""Warns of schedules that have no time zone, if UTC probably isn't the one that was meant."""

import re
import sys
from typing import Any

import msgspec

from perdure.core.durations import parse_duration
from perdure.core.timestamps import has_naive_time
from perdure.sdk.api.schedule_shorthands import to_schedule
from perdure.sdk.api.schedules import Schedule, schedule_text
from perdure.sdk.mistakes import isolating_check, warn_of_mistake
from perdure.sdk.options import Duration

_UTC = re.compile(r"(Etc/)?(UTC|UCT|GMT[+-]?0?|Greenwich|Universal|Zulu)")
_HOUR_MS = 3_600_000


@isolating_check()
def warn_of_missing_zone(schedule: Schedule | Duration | str, target: str) -> None:
    """Warns if a schedule without a zone has a naive time, or Django's ``TIME_ZONE`` isn't UTC.

    The warning names only the handler, ``target``, because each customer may have a schedule.
    """
    is_json = isinstance(schedule, str) and schedule.lstrip().startswith("{")
    fields = msgspec.json.decode(schedule_text(schedule if is_json else to_schedule(schedule)))
    if "zone" in fields:
        return
    zone, is_naive = _find_django_zone(), has_naive_time(fields)
    if zone and (is_naive or _depends_on_zone(fields)):
        warn_of_mistake(
            "schedule-zone",
            f"a schedule for {target} has no time zone, so it uses UTC instead of Django's "
            f'TIME_ZONE. Pass Schedule(..., zone="{zone}"), or zone="UTC" to keep its times',
        )
    elif is_naive:
        warn_of_mistake(
            "schedule-zone",
            f"a schedule for {target} has a naive time and no time zone, so the time is read as "
            "UTC. Use an aware datetime, or pass Schedule(..., zone=...)",
        )


def _find_django_zone() -> str | None:
    """Returns ``TIME_ZONE`` if this is a Django project whose zone isn't UTC."""
    module = sys.modules.get("django.conf")
    zone = module.settings.TIME_ZONE if module and module.settings.configured else None
    return zone if zone and not _UTC.fullmatch(zone) else None


def _depends_on_zone(fields: dict[str, Any]) -> bool:
    """Returns whether a schedule recurs, and not in the same way in every hour."""
    cron, every = fields.get("cron", []), fields.get("every")
    for text in [cron] if isinstance(cron, str) else cron:
        if text != "@hourly" and text.split()[-4:] != ["*"] * 4:
            return True
    try:
        return bool(every and _HOUR_MS % parse_duration(every))
    except ValueError:  # months, or an interval with a start
        return True
