"""Bytes come back after a change of the declaration, also if another library writes the type."""

import json
from dataclasses import make_dataclass
from math import inf
from pathlib import Path
from typing import Any

import pytest
from pydantic import create_model

from perdure.sdk.serialization.codecs import Use, codec_for
from perdure.sdk.serialization.signature import read_signature
from perdure.sdk.serialization.untyped import encode_untyped

Image = create_model("Image", content=(bytes, ...))
Photo = make_dataclass("Photo", [("content", bytes)])
Shot = make_dataclass("Shot", [("content", bytes), ("noise", float), ("path", Path | None, None)])
PhotoWithPath = make_dataclass("Photo", [("content", bytes), ("path", Path | None, None)])


@pytest.mark.parametrize("content", [b"", b"text", b"tex", b"\xff\xfe\xfb"])
@pytest.mark.parametrize(
    ("old", "new"),
    [(Photo, PhotoWithPath), (PhotoWithPath, Photo), (PhotoWithPath, PhotoWithPath)],
)
def test_field_with_bytes_comes_back_beside_a_new_one(old: Any, new: Any, content: bytes) -> None:
    recorded = codec_for(dict[str, old]).encode({"a": old(content)})
    assert codec_for(dict[str, new]).decode(recorded) == {"a": new(content)}
    assert list(json.loads(recorded)) == ["a"]  # for all other programs
    recorded = codec_for(list[old]).encode([old(b"text"), old(content)])
    assert codec_for(list[new]).decode(recorded) == [new(b"text"), new(content)]


@pytest.mark.parametrize("value", [b"\xff", b"text", b" text"])
@pytest.mark.parametrize(("old", "new"), [(bytes, bytes | None), (bytes | None, bytes)])
def test_bytes_that_may_be_missing_from_now_on(old: Any, new: Any, value: bytes) -> None:
    recorded = codec_for(old, Use.STATE).encode(value)
    assert codec_for(new, Use.STEP_RESULT).decode(recorded) == value


def test_lists_that_the_server_joins_come_back() -> None:
    codec = codec_for(list[PhotoWithPath])
    photos = [PhotoWithPath(content) for content in (b"text", b"\xff\xfe\xfb", b"tex", b"")]
    inner = [codec.encode(each).strip()[1:-1].strip() for each in (photos[:2], photos[2:])]
    assert codec.decode(b"[" + b",".join(inner) + b"]") == photos
    assert codec.decode(codec_for(list[Photo]).encode([Photo(b"\xff")])) == [PhotoWithPath(b"\xff")]


def test_dataclass_reads_what_a_model_has_written() -> None:
    recorded = codec_for(list[Image]).encode([Image(content=b"text")])
    assert codec_for(list[Photo]).decode(recorded) == [Photo(b"text")]


def test_model_refuses_the_base64_of_a_dataclass() -> None:
    with pytest.raises(ValueError, match=r"stored as base64.*model_config"):
        codec_for(Image).decode(codec_for(Photo).encode(Photo(b"text")))


def test_missing_bytes_are_no_bytes() -> None:
    with pytest.raises(ValueError, match="got `null`"):
        codec_for(bytes).decode(codec_for(bytes | None).encode(None))


def test_form_of_earlier_releases_is_read() -> None:
    assert codec_for(PhotoWithPath).decode(b'{"content":"text"}') == PhotoWithPath(b"text")
    assert codec_for(Photo).decode(b'{"content":"/w=="}') == Photo(b"\xff")
    assert codec_for(bytes | None).decode(b'"/w=="') == b"\xff"


def test_bytes_beside_nan_keep_their_form() -> None:
    def store(photos: list[Shot], shot: Shot, gain: float) -> None: ...

    shots = [Shot(b"text", inf), Shot(b"\xff\xfe\xfb", inf)]
    signature = read_signature(store)
    found = signature.decode(signature.encode((shots, shots[1], inf), {}))
    assert [*found.values()] == [shots, shots[1], inf]
    assert codec_for(list[Shot]).decode(encode_untyped(shots)) == shots
