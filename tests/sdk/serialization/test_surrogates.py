"""Strings with lone surrogates are written as JSON escapes, and read back unchanged."""

import json
from dataclasses import dataclass, field
from datetime import date
from math import isnan
from pathlib import PurePosixPath
from typing import Any, NamedTuple

import msgspec
import pytest
from pydantic import BaseModel, ConfigDict, SecretStr

from perdure import TerminalError
from perdure.proto import service_pb2 as pb
from perdure.sdk.protocol import wire
from perdure.sdk.serialization.codecs import Use, codec_for
from perdure.sdk.serialization.error_codec import from_failure, to_failure
from perdure.sdk.serialization.untyped import encode_message, encode_untyped

HALF = "hi \ud83d"
TEXTS = [HALF, "\ude00 there", "\ud800", "\ude00\ud83d", "\\\ud83d", "é😀\ufdd0d83d\ud83d"]


@dataclass(frozen=True)
class Note:
    text: str
    day: date = date(2025, 1, 2)
    tags: dict[str, str] = field(default_factory=dict)


@dataclass
class Upload:
    path: PurePosixPath
    caption: str


class Pair(NamedTuple):
    text: str
    count: int


class Packet(msgspec.Struct, frozen=True):
    text: str
    content: bytes


class Post(BaseModel):
    text: str = ""
    title: str | None = None
    counts: dict[str, int] = {}
    details: Any = None


class Entry(BaseModel):
    model_config = ConfigDict(strict=True, frozen=True)
    text: str
    day: date
    count: int = 0


class Reading(BaseModel):
    text: str
    value: float


class Login(BaseModel):
    name: str
    password: SecretStr


class Rejected(TerminalError):
    text: str


def list_values(text: str) -> list[tuple[Any, Any]]:
    return [
        (str, text),
        (str | None, text),
        (Any, {text: [text, None]}),
        (set[str], {text}),
        (dict[int, str], {1: text}),
        (Note, Note(text, tags={text: text})),
        (Pair, Pair(text, 1)),
        (Packet, Packet(text, b"\xff")),
        (Note | Upload, Upload(PurePosixPath(text), text)),
        (Post, Post(text=text)),
        (Post, Post(counts={text + end: ord(end) for end in "\ud83d\ud83e"})),
        (list[Post], [Post(details={"inner": {text: text}})]),
        (dict[str, Post], {text: Post()}),
        (tuple[Post, bytes], (Post(text=text), b"\xff")),
        (Entry, Entry(text=text, day=date(2025, 1, 2))),
        (Login, Login(name=text, password=SecretStr(text))),
    ]


@pytest.mark.parametrize("text", TEXTS, ids=ascii)
@pytest.mark.parametrize("use", [Use.VALUE, Use.STATE, Use.STEP_RESULT])
def test_value_round_trips(text: str, use: Use) -> None:
    for hint, value in list_values(text):
        codec = codec_for(hint, use)
        content, decoded = codec.record(value)
        assert decoded == codec.decode(content) == value, hint
        assert codec.decode(codec.write(value)) == value, hint
        assert "\ufffd" not in content.decode(), hint


def test_only_the_surrogate_is_escaped() -> None:
    expected = '"é😀 \\ud83d"'.encode()
    assert codec_for(str).write("é😀 \ud83d") == encode_untyped("é😀 \ud83d") == expected


@pytest.mark.parametrize("text", ["é😀", "\\ud83d", "\ufffd" * 3, "\ufdd0d83d"], ids=ascii)
def test_valid_text_is_written_as_the_libraries_write_it(text: str) -> None:
    note, post = Note(text), Post(text=text, title=None, counts={text: 1}, details=1e-7)
    assert codec_for(Note).encode(note) == msgspec.json.encode(note)
    assert codec_for(Post).encode(post) == post.model_dump_json().encode()
    assert codec_for(Post).decode(post.model_dump_json().encode()) == post


def test_adjacent_halves_are_read_as_one_character() -> None:
    for (hint, halves), (_, whole) in zip(
        list_values("\ud83d\ude00"), list_values("😀"), strict=True
    ):
        if hint not in (Note | Upload, Login):  # paths and secrets are compared as a whole
            assert codec_for(hint).record(halves)[1] == whole, hint


def test_unset_fields_stay_unset() -> None:
    codec = codec_for(Post)
    post = codec.decode(codec.encode(Post(details={"key\ud800": 1})))
    assert post.model_dump(exclude_unset=True) == {"details": {"key\ud800": 1}}


def test_strict_model_still_rejects_other_types() -> None:
    with pytest.raises(ValueError, match="count"):
        codec_for(Entry).decode(rb'{"text": "\ud83d", "day": "2025-01-02", "count": "1"}')


def test_nan_is_preserved_except_in_messages() -> None:
    text, number = codec_for(Any).record([HALF, float("nan")])[1]
    assert text == HALF and isnan(number)
    assert isnan(codec_for(Reading).record(Reading(text=HALF, value=number))[1].value)
    assert encode_message([HALF, number]) == rb'["hi \ud83d",null]'


def test_colliding_keys_are_still_rejected() -> None:
    with pytest.raises(ValueError, match="two keys"):
        codec_for(Any).encode({1: HALF, "1": HALF})


def test_value_with_a_path_round_trips() -> None:
    upload = Upload(PurePosixPath("a.txt"), HALF)
    assert codec_for(Upload).record(upload)[1] == upload


def test_untyped_values_keep_their_surrogates() -> None:
    for encode in (encode_untyped, encode_message):
        assert json.loads(encode({HALF: [Post(text=HALF)]}))[HALF][0]["text"] == HALF


def test_error_keeps_its_fields_and_escapes_its_text() -> None:
    error = Rejected(HALF, text=HALF)
    error.metadata["reason"] = HALF
    failure = to_failure(error)
    assert from_failure(failure).text == HALF
    stored = pb.Failure.FromString(wire.encode_failure(failure))
    assert stored.message == stored.metadata[0].value == r"hi \ud83d"
