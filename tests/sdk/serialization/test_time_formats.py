"""A handler's ``datetime`` accepts every unambiguous time."""

import json
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal

import pytest
from pydantic import BaseModel, Field, field_validator

from perdure import TerminalError
from perdure.sdk.serialization.signature import read_signature

TIME, READ = "2016-08-12 15:23:28 UTC", datetime.fromisoformat("2016-08-12T15:23:28Z")


@dataclass
class Build:
    at: datetime | None
    note: str
    cost: Decimal
    stages: "dict[str, list[Build]]"


class Push(BaseModel):
    pushed_at: datetime = Field(alias="pushedAt")
    either: datetime | str
    own: datetime | None = None

    @field_validator("own", mode="before")
    @classmethod
    def read_own(cls, text):
        return datetime.fromisoformat(text.replace(" UTC", "+01:00"))


def finished(id: int, at: datetime): ...
def built(build: Build): ...
def pushed(push: Push): ...


def read_time(text: str) -> datetime:
    return read_signature(finished).decode(json.dumps({"id": 1, "at": text}).encode())["at"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (TIME, "2016-08-12T15:23:28+00:00"),
        ("2016-08-12 15:23:28 +0200", "2016-08-12T15:23:28+02:00"),
        ("2016-08-12 15:23:28.25 -03:30", "2016-08-12T15:23:28.250000-03:30"),
        ("2016-08-12 15:23+02", "2016-08-12T15:23:00+02:00"),
        ("Fri, 12 Aug 2016 15:23:28 GMT", "2016-08-12T15:23:28+00:00"),
        ("12 Aug 2016 15:23:28 -0000", "2016-08-12T15:23:28+00:00"),
        ("Fri, 12 Aug 2016 15:23:28 +02", "2016-08-12T15:23:28+02:00"),
    ],
)
def test_unambiguous_time_is_read(text, expected):
    assert read_time(text).isoformat() == expected


@pytest.mark.parametrize(
    "text",
    [
        "2016-08-12 15:23:28 CST",
        "2016-08-12 15:23:28 GMT+2",
        "08/12/2016 15:23:28 UTC",
        "12 Aug 16 15:23:28 UTC",
        "2016-02-30 15:23:28 UTC",
        "2016-08-12 15:23:28 +9900",
    ],
)
def test_ambiguous_or_invalid_time_is_rejected(text):
    with pytest.raises(TerminalError, match=r"^at: "):
        read_time(text)


def test_only_declared_times_are_rewritten():
    inner = (
        f'{{"at": "{TIME}", "note": "{TIME}", "cost": 0.1000000000000000000001, "stages": {{}}}}'
    )
    body = f' {{"at": null, "note": "", "cost": 1, "stages": {{"test": [{inner}]}}}}'
    (stage,) = read_signature(built).decode(body.encode())["build"].stages["test"]
    assert stage == Build(READ, TIME, Decimal("0.1000000000000000000001"), {})


def test_model_reads_times():
    body = json.dumps({"pushedAt": TIME, "either": TIME}).encode()
    push = read_signature(pushed).decode(body)["push"]
    assert (push.pushed_at, push.either) == (READ, TIME)


def test_validator_receives_the_original_text():
    body = json.dumps({"pushedAt": READ.isoformat(), "either": "", "own": TIME}).encode()
    assert read_signature(pushed).decode(body)["push"].own.isoformat().endswith("+01:00")


@pytest.mark.parametrize("body", [b'\xef\xbb\xbf{"note": "12:30"}', b'{"note": "12:30"', b"12:30"])
def test_invalid_input_with_a_time_is_still_a_terminal_error(body):
    with pytest.raises(TerminalError):
        read_signature(built).decode(body)
