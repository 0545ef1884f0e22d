"""Schedules give their handlers the input that these declare."""

from collections.abc import Callable
from datetime import date, timedelta
from fractions import Fraction
from typing import Any

import msgspec
import pytest
from pydantic import BaseModel

from perdure import Schedule, Service
from perdure.sdk.api.schedules import schedule_text


class Place(BaseModel):
    city: str


def _report(day: date) -> None: ...


def _report_on(day: str, city: str) -> None: ...


def _report_file(content: bytes) -> None: ...


def _report_share(share: Fraction, place: Place | None = None) -> None: ...


def _report_names(names: dict[str, int]) -> None: ...


def _report_any(day: str = "today", city: str = "Paris") -> None: ...


@pytest.mark.parametrize(
    ("schedule", "function", "said"),
    [
        ("@daily", _report, r"has no input, but the handler requires day\. .*input="),
        (timedelta(hours=1), _report_on, "requires day, city"),
        (Schedule(every="1h", input="monday"), _report, "handler's arguments: day: Invalid"),
        (
            Schedule(every="1h", input={"day": 5}),
            _report_on,
            "handler's arguments: day: Expected `str`",
        ),
        ('{"every": "1h", "input": 5}', _report, "handler's arguments: day: Expected `date`"),
        (Schedule(every="1h", input=object()), _report_any, "can't be serialized"),
        (
            Schedule(every="1h", input=b"a"),
            _report_file,
            "changes when it is serialized: the value is of type bytes",
        ),
    ],
)
def test_schedule_without_the_input_of_its_handler_is_refused(
    schedule: Any, function: Callable[..., Any], said: str
) -> None:
    with pytest.raises(TypeError, match=rf"_report\w* \(test_schedules.py:\d+\): the .*{said}"):
        Service("Reports", elsewhere=True).handler(schedule=schedule)(function)


def test_input_may_have_the_name_of_the_argument() -> None:
    schedule = Schedule(every="1h", input={"names": 1})
    Service("Reports", elsewhere=True).handler(schedule=schedule)(_report_names)


@pytest.mark.parametrize("schedule", ["@daily", Schedule(every="1h", input={"city": "Rome"})])
def test_schedule_may_leave_out_what_has_a_default(schedule: Any) -> None:
    made = Service("Reports", elsewhere=True).handler(schedule=schedule)(_report_any)
    assert made.signature.decode(b"") == {}


def test_schedule_gives_values_of_the_types_that_its_handler_declares() -> None:
    given = {"share": Fraction(1, 3), "place": Place(city="Rome")}
    schedule = Schedule(every="1h", input=given)
    made = Service("Reports", elsewhere=True).handler(schedule=schedule)(_report_share)
    text = msgspec.json.decode(schedule_text(schedule), type=dict[str, msgspec.Raw])["input"]
    assert made.signature.decode(bytes(text)) == given


@pytest.mark.parametrize("duration", [90, 90.0, timedelta(seconds=90)])
def test_durations_are_seconds_as_everywhere(duration: Any) -> None:
    fields = msgspec.json.decode(schedule_text(Schedule(every=duration, jitter=duration)))
    assert fields == {"every": "PT90S", "jitter": "PT90S"}
    assert msgspec.json.decode(schedule_text(duration)) == {"every": "PT90S"}
