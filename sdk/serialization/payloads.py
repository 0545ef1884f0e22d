"""Defines the ``PayloadCodec`` interface, and a text format for a codec's output.

A codec transforms payloads, for example by encrypting them.

Errors and stream messages must be text, so their encoded bytes are stored as a token such as
``[encoded ValueError at shop.py:12: BASE64]``. The label before the base64 is only informational.
"""

import re
from base64 import b64decode, b64encode
from typing import Protocol

ENCRYPTED = b"\xffPE1"
"""The prefix of every ``AesGcmCodec`` payload. It isn't valid UTF-8, so it can't start a string."""

TOKEN = re.compile(r"\[encoded [^\[\]]{1,200}: ([A-Za-z0-9+/=]*)\]")
_NOT_IN_LABEL = re.compile(r"[^\w ./:<>-]", re.ASCII)


class PayloadCodec(Protocol):
    """Transforms payloads before they leave the process, for example to encrypt them.

    The server stores what ``encode`` returns. Workers and clients must use the same codec.

    A codec covers arguments, results, state, signals, promises, progress, errors and streams. With
    the attribute ``full_coverage = False``, errors and streams stay in plain text. With
    ``full_coverage = True``, any exception in ``decode`` pauses the invocation.
    """

    def encode(self, content: bytes) -> bytes:
        """Returns the bytes that the server should store.

        Args:
            content: A serialized payload.
        """
        ...

    def decode(self, content: bytes) -> bytes:
        """Returns the original payload.

        Args:
            content: Bytes that ``encode`` returned.
        """
        ...


def has_full_coverage(codec: PayloadCodec | None) -> bool:
    """Returns whether a codec applies to errors and streams too."""
    return codec is not None and bool(getattr(codec, "full_coverage", True))


def decode_text(text: str, codec: PayloadCodec | None) -> str:
    """Decodes an error message, stack trace or stream message that was read from the server.

        reason = decode_text(event["data"]["failure"]["message"], codec)

    Clients and handlers decode text automatically. Use this function for text from a hook's event,
    the admin API or SQL. A stream message decodes to JSON text.

    Args:
        text: The text to decode. Anything that the codec can't decode is left unchanged.
        codec: The codec that encoded the text. If None, the text is returned unchanged.
    """
    if codec is None:
        return text

    def decode(token: re.Match[str]) -> str:
        try:
            return codec.decode(b64decode(token[1])).decode(errors="replace")
        except Exception:  # bulkhead: one unreadable message must not break a whole listing
            return token[0]

    return TOKEN.sub(decode, text)


def make_token(label: str, encoded: bytes) -> str:
    """Formats a codec's output as ``[encoded LABEL: BASE64]``, which needs no escaping in JSON."""
    return f"[encoded {_NOT_IN_LABEL.sub('_', label)[:200]}: {b64encode(encoded).decode()}]"
