"""The fast path for unset fields gives the same payloads and values as the general codec."""

import random
from enum import StrEnum
from typing import Any, Literal
from unittest.mock import patch

import pytest
from pydantic import BaseModel, Field, create_model, model_validator

from perdure.sdk.serialization import pydantic_codec, unset_fields
from perdure.sdk.serialization.pydantic_codec import model_codec


class Color(StrEnum):
    RED = "red"


class Note(BaseModel):
    text: str | None = None
    stars: int = 1
    tags: list[str] = Field(default_factory=list)


class Tag(BaseModel, frozen=True):
    text: str | None = None


class Bare(BaseModel):
    stars: int


class Counted(BaseModel):
    text: str | None = None
    count: int = 0

    @model_validator(mode="before")
    @classmethod
    def count_fields(cls, data: Any) -> Any:
        return {"count": len(data), **data} if isinstance(data, dict) else data


_TRICKY = ('","text":null}', '{"text":null,', "é\t", "", "\\")
# The type and the default of a field, and the values that it may be given.
_FIELDS = (
    (str | None, None, (None, *_TRICKY)),
    (str, 'a"text":null,', ('a"text":null,', "b")),
    (str, None, ("a",)),
    (int, 1, (1, 10, -1)),
    (int, Field(default=0, gt=0), (3,)),
    (bool, False, (False, True)),
    (float, 0, (0.0, 1.5)),
    (float, ..., (1e-5, 1e-7, 1e16, 2.5e300, 0.25, float("inf"))),
    (Color, "red", (Color.RED,)),
    (Literal["a", "b"], "a", ("a", "b")),
    (tuple[int, ...], [], ((), (1,))),
    (dict[str, Any], {}, ({}, {"text": None}, {'a"text': None, "stars": 1})),
    (list[Note], [], ([], [Note()], [Note(text=None), Note()], [Note(stars=10, tags=["a"])])),
    (Note | None, None, (None, Note(), Note(stars=1))),
    (Note, Note(text="a"), (Note(),)),
    (Bare | Note, ..., (Bare(stars=2), Note(stars=2))),
    (frozenset[Tag], ..., ([Tag()],)),
    (Counted, ..., (Counted(count=0),)),
)
_NAMES = ("text", "stars", "tags", "type", "größe")


def _general_codec(hint: Any) -> Any:
    with patch.object(pydantic_codec, "with_constant_defaults", lambda general, *_: general):
        return model_codec(hint)


def _describe(value: Any) -> Any:
    if isinstance(value, BaseModel):
        return type(value), value.model_fields_set, [_describe(each) for _, each in value]
    if isinstance(value, list | frozenset):
        return [_describe(each) for each in value]
    return repr(value)


def _outcome(function: Any, argument: Any) -> Any:
    try:
        result = function(argument)
    except ValueError as error:
        return str(error)
    return (result[0], _describe(result[1])) if isinstance(result, tuple) else _describe(result)


def _draw_model(dice: random.Random) -> tuple[Any, dict[str, Any]]:
    fields = {name: dice.choice(_FIELDS) for name in dice.sample(_NAMES, dice.randint(1, 3))}
    model = create_model("Drawn", **{name: field[:2] for name, field in fields.items()})
    return model, fields


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_both_codecs_agree(seed: int) -> None:
    dice, stored = random.Random(seed), []
    for _ in range(30):
        model, fields = _draw_model(dice)
        fast, general = model_codec(model), _general_codec(model)
        for _ in range(8):
            given = (name for name in fields if fields[name][1] is ... or dice.random() < 0.5)
            value = model(**{name: dice.choice(fields[name][2]) for name in given})
            recorded = _outcome(general.record, value)
            assert _outcome(fast.record, value) == recorded, value
            stored += [recorded[0]] if isinstance(recorded, tuple) else []
        for payload in stored[-40:]:  # including those of other types
            assert _outcome(fast.decode, payload) == _outcome(general.decode, payload), payload


def test_constant_defaults_are_not_walked() -> None:
    codec, notes = model_codec(list[Note]), [Note(), Note(text="a"), Note(stars=10, tags=["b"])]
    with patch.object(unset_fields, "_find_models", side_effect=AssertionError):
        payload, copy = codec.record(notes)
        assert _describe(codec.decode(payload)) == _describe(copy) == _describe(notes)


def test_changed_default_does_not_alter_a_stored_value() -> None:
    class Before(BaseModel):
        stars: int = 1

    class After(BaseModel):
        stars: int = 2
        note: Note | None = None  # its `stars` still defaults to 1

    assert model_codec(After).decode(model_codec(Before).encode(Before())).stars == 1
