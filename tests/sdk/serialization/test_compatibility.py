"""What a program has stored, and reads with another declaration."""

from dataclasses import make_dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from perdure.sdk.serialization.codecs import Use, codec_for

Image = make_dataclass("Image", [("content", bytes)])
Picture = make_dataclass("Picture", [("content", str)])


def _order(*fields: Any) -> Any:
    return make_dataclass("Order", [("item", str), *fields])


@pytest.mark.parametrize(
    ("old", "value", "new"),
    [
        (bytes | None, b"\xff", str | None),
        (list[bytes], [b"\xff"], list[str]),
        (dict[str, bytes], {"a": b"text"}, dict[str, Any]),
        (Image, Image(b"text"), Picture),
    ],
)
def test_bytes_that_would_become_text_are_refused(old: Any, value: Any, new: Any) -> None:
    recorded = codec_for(old, Use.STATE).encode(value)
    with pytest.raises(ValueError, match="recorded as bytes"):
        codec_for(new, Use.STATE).decode(recorded)


def test_type_without_its_former_bytes_reads_the_rest() -> None:
    old = _order(("image", Image | None, None))
    read = codec_for(_order(("image", Picture | None, None)), Use.STATE).decode
    assert (
        read(codec_for(old, Use.STATE).encode(old("Milk"))).item == "Milk"
    )  # which could be base64
    read = codec_for(_order(), Use.STATE).decode
    assert read(codec_for(old, Use.STATE).encode(old("Milk", Image(b"text")))).item == "Milk"


def test_text_is_no_optional_bytes() -> None:
    recorded = codec_for(str | None, Use.STATE).encode("a card")
    with pytest.raises(ValueError, match="Invalid base64"):
        codec_for(bytes | None, Use.STATE).decode(recorded)


@pytest.mark.parametrize("value", [b' \t"indented', b" \tnullable", b'"quoted"'])
def test_bytes_come_back_whatever_they_begin_with(value: bytes) -> None:
    codec = codec_for(bytes, Use.STATE)
    assert codec.decode(codec.encode(value)) == value


def test_bytes_that_look_like_optional_ones_are_refused() -> None:
    with pytest.raises(ValueError, match=r"mistaken for a serialized `bytes \| None`"):
        codec_for(bytes, Use.STATE).encode(b' \t"Kg=="')


@pytest.mark.parametrize("value", [timedelta(400, 5), -timedelta(400)])
def test_years_of_pydantic_are_read_after_a_switch_to_msgspec(value: timedelta) -> None:
    pause = make_dataclass("Pause", [("length", timedelta), ("path", Path | None, None)])
    now = make_dataclass("Pause", [("length", timedelta)])
    assert codec_for(now, Use.STATE).decode(
        codec_for(pause, Use.STATE).encode(pause(value))
    ) == now(value)


def test_field_of_a_result_that_may_have_another_name_is_refused() -> None:
    old, new = _order(("cents", int, 0)), _order(("price", int, 0))
    recorded = codec_for(list[old], Use.STATE).encode([old("tea", 5)])
    with pytest.raises(ValueError, match="cents was removed and price was added"):
        codec_for(list[new], Use.STEP_RESULT).decode(recorded)
    assert codec_for(list[_order()], Use.STEP_RESULT).decode(recorded)[0].item == "tea"
    both = _order(("cents", int, 0), ("price", int, 0))
    assert codec_for(list[both], Use.STEP_RESULT).decode(recorded) == [both("tea", 5)]
