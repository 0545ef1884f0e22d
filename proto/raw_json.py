"""Validates and splits JSON without decoding its values.

msgspec does this quickly, but rejects the escape for a lone surrogate, such as ``\\ud83d``. That is
valid JSON, which a browser sends if it has cut a text in the middle of an emoji.
"""

import re
from collections.abc import Callable, Sequence

import msgspec

# Escaped backslashes are matched too, so that the text after one isn't mistaken for an escape.
_SURROGATE = re.compile(rb"\\\\|\\u(?=[dD][89a-fA-F][0-9a-fA-F]{2})")
# Hides such an escape from msgspec. It can't occur in UTF-8, which ``Raw`` doesn't validate.
_MASK = b"\xff"
_VALUE = msgspec.json.Decoder(msgspec.Raw).decode
_ITEMS = msgspec.json.Decoder(list[msgspec.Raw]).decode

RawValues = Sequence[msgspec.Raw | bytes]


def read_raw_value(content: bytes) -> bytes:
    """Returns a JSON value without the whitespace around it.

    Raises:
        msgspec.DecodeError: The JSON is malformed.
    """
    return bytes(read_raw(lambda text: [_VALUE(text)], content)[0])


def read_raw_items(content: bytes) -> RawValues:
    """Returns the items of a JSON array.

    Raises:
        msgspec.DecodeError: The JSON is malformed, or isn't an array.
    """
    return read_raw(_ITEMS, content)


def read_raw(decode: Callable[[bytes], Sequence[msgspec.Raw]], content: bytes) -> RawValues:
    """Returns the values that ``decode`` selects from a JSON document, exactly as written."""
    try:
        return decode(content)
    except msgspec.DecodeError:
        if _MASK in content:
            raise
    masked = _SURROGATE.sub(lambda escape: _MASK if escape[0] == b"\\u" else escape[0], content)
    return [bytes(value).replace(_MASK, b"\\u") for value in decode(masked)]
