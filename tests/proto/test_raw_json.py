"""Validating and splitting JSON without decoding it."""

import msgspec
import pytest

from perdure.proto.raw_json import read_raw_items, read_raw_value


def test_values_are_returned_as_written() -> None:
    items = [rb'"\ud83d"', rb'{"\uDE00": "\\ud83d \\\ud83d"}', rb'"\ud83d\ude00"', '"é"'.encode()]
    assert [*map(bytes, read_raw_items(b"[%b]" % b" , ".join(items)))] == items
    assert [read_raw_value(b" %b " % item) for item in items] == items


@pytest.mark.parametrize(
    "content", [rb'["\ud83d"', rb"[\ud83d]", rb'["\ud83"]', rb'"\ud83d"', b'["\\ud83d\xff"]']
)
def test_malformed_array_is_rejected(content: bytes) -> None:
    with pytest.raises(msgspec.DecodeError):
        read_raw_items(content)
