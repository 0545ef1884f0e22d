"""An image shows every change to a value, or else the value has no image."""

import threading
from collections import deque
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from itertools import count
from math import nan
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, PlainSerializer, computed_field, field_serializer, model_serializer

from perdure.sdk.serialization.codecs import Use, codec_for
from perdure.sdk.serialization.memory_images import take_image

Size = Enum("Size", "S M")
NUMBERS = count()


class Box(BaseModel, extra="allow"):
    content: Any = None


def test_similar_values_have_different_images():
    noon = datetime(2026, 1, 1, 12, tzinfo=UTC)
    zones = (UTC, timezone(timedelta(hours=1)), ZoneInfo("Asia/Tokyo"), ZoneInfo("Asia/Dubai"))
    values = [None, nan, 0, 0.0, -0.0, False, Decimal("0"), Decimal("0.0"), *Size]
    values += [UUID(int=1), UUID(int=2), Path("a"), Path("b"), *map(noon.astimezone, zones)]
    values += [{"a": 1, "b": 1}, {"b": 1, "a": 1}, Box(), Box(content=None), Box(extra=1)]
    images = [take_image(Box(content=[each])) for each in values]
    assert None not in images and len({*images}) == len(values)


@pytest.mark.parametrize("method", ["__getstate__", "__reduce__", "__reduce_ex__"])
@pytest.mark.parametrize("style", ["model", "dataclass", "slots"])
def test_local_class_cannot_hide_a_change_from_pickle(method, style):
    class Secretive(BaseModel if style == "model" else object):
        items: list[int]

    kind = Secretive if style == "model" else dataclass(Secretive, slots=style == "slots")
    setattr(kind, method, lambda *_: (int, ()))
    box = Box(content=kind(items=[]))
    before = take_image(box)
    assert take_image(box) == before
    box.content.items.append(1)
    assert take_image(box) != before


def test_objects_that_may_have_hidden_state_have_no_image():
    class Moment(datetime):
        pass

    @dataclass
    class Rows(list):
        pass

    @dataclass
    class Remote:
        number: int = property(lambda _: next(NUMBERS), lambda *_: None)

    for value in (Moment(2026, 1, 1), Rows(), Remote(), deque(), threading.Lock(), iter([1])):
        assert take_image(Box(content=value)) is None


def test_types_with_custom_output_have_no_image():
    class Computed(BaseModel):
        @computed_field
        def age(self) -> int:
            return next(NUMBERS)

    class Salted(BaseModel):
        number: int = 0

        @field_serializer("number")
        def salt(self, _):
            return next(NUMBERS)

    class Stamped(BaseModel):
        @model_serializer
        def stamp(self):
            return {"at": next(NUMBERS)}

    codec = codec_for(Box, Use.STATE)
    assert codec.take_image(Box()) is not None
    for kind in (Computed, Salted, Stamped):
        assert codec.take_image(Box(content=kind())) is None
    hint = list[Annotated[Box, PlainSerializer(lambda _: next(NUMBERS))]]
    assert codec_for(hint, Use.STATE).take_image([Box()]) is None
