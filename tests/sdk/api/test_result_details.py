"""Time zones and unset fields reach Python in results, signals and promises."""

import json
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel

from perdure import Service, Workflow, handler, promise
from perdure.sdk.serialization.codecs import Use, codec_for
from perdure.sdk.serialization.signature import encode_result, result_headers
from perdure.sdk.serialization.untyped import encode_untyped

NINE = datetime(2026, 3, 28, 9, tzinfo=ZoneInfo("Europe/Berlin"))
LONDON = NINE.astimezone(ZoneInfo("Europe/London"))


class Patch(BaseModel):
    name: str | None = None
    at: datetime | None = None


@dataclass
class Visit:
    at: datetime


def describe(value):
    if isinstance(value, Patch):
        return repr(value.model_dump(exclude_unset=True))
    return repr(value)


VALUES = [
    (datetime, NINE),
    (datetime | None, LONDON),
    (list[datetime], [NINE, LONDON]),
    (dict[str, datetime], {"at": NINE}),
    (Visit, Visit(NINE)),
    (list[Visit], [Visit(NINE), Visit(LONDON)]),
    (Patch, Patch(name="Ada")),
    (Patch, Patch(at=NINE)),
]


@pytest.mark.parametrize(("hint", "value"), VALUES)
def test_python_callers_get_the_result_as_it_was_returned(durable, hint, value):
    service = Service("Diary", elsewhere=True)

    @service.handler
    async def load() -> hint:
        return value

    @service.handler
    async def show() -> list[str]:
        return [describe(await load()), describe(await load.send().result())]

    durable.serve(service)
    assert durable.run(show).result == [describe(value)] * 2
    assert describe(durable.client.call(load)) == describe(value)
    assert describe(durable.client.send(load).result()) == describe(value)


@pytest.mark.parametrize(("hint", "value"), VALUES)
def test_other_callers_get_the_same_json_without_markers(hint, value):
    codec = codec_for(hint, Use.HANDLER_RESULT)
    plain, marked = (encode_result(codec, print, value, lambda c=c: c) for c in (None, "call"))
    assert json.loads(plain) == json.loads(marked) and b"\t" not in plain


@pytest.mark.parametrize("hint", [int, str, list[str], None])
def test_plain_results_need_no_header(hint):
    assert not result_headers(codec_for(hint, Use.HANDLER_RESULT), is_send=False)


@pytest.mark.parametrize(("hint", "value"), VALUES)
def test_signal_arrives_as_it_was_sent(hint, value):
    content = encode_untyped(value)
    assert describe(codec_for(hint, Use.SIGNAL).decode(content)) == describe(value)
    assert codec_for(Any, Use.SIGNAL).decode(content) == json.loads(content)


def test_signal_without_a_named_zone_has_no_shape():
    assert b"\r" not in encode_untyped({"at": NINE.astimezone(UTC)})


def test_promise_keeps_its_time_zone(durable):
    class Booking(Workflow, elsewhere=True):
        at = promise(datetime)

        @handler
        async def run(self) -> str:
            await self.at.resolve(NINE)
            return repr(await self.at)

    durable.serve(Booking)
    assert durable.run(Booking("a").run).result == repr(NINE)
