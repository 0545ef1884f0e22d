"""The text of API keys: how one is made, recognised and digested. Pure.

``pdk_``, 43 characters that hold 256 random bits, and 6 characters with the CRC-32 of all before.
So scanners find lost keys, and a key that was copied in part is recognised as such. A digest
without salt is enough: 256 random bits can't be guessed.
"""

import re
import zlib
from hashlib import sha256

PREFIX = "pdk_"
SECRET_BITS = 256
START_LENGTH = 4
"""Characters after the prefix that are kept, so that users recognise a key."""
_DIGITS = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
_SECRET_LENGTH = 43
_CHECK_LENGTH = 6
LENGTH = len(PREFIX) + _SECRET_LENGTH + _CHECK_LENGTH
_DIGEST = re.compile(r"sha256:([0-9a-f]{64})")
DIGEST_BYTES = 32  # of SHA-256


def make_key(secret: int) -> str:
    """Returns the key for a random number of ``SECRET_BITS`` bits."""
    body = PREFIX + _encode(secret, _SECRET_LENGTH)
    return body + _check(body)


def has_valid_checksum(key: str) -> bool:
    """Returns whether the checksum of a key fits: it was copied completely."""
    return (
        len(key) == LENGTH
        and key.isascii()
        and _check(key[:-_CHECK_LENGTH]) == key[-_CHECK_LENGTH:]
    )


def digest_of(key: str) -> bytes:
    """Returns what is stored of a key instead of the key."""
    return sha256(key.encode()).digest()


def start_of(key: str) -> str:
    """Returns the characters by which users recognise a key."""
    return key[len(PREFIX) : len(PREFIX) + START_LENGTH]


def format_digest(digest: bytes) -> str:
    """Returns a digest as ``access.toml`` has it."""
    return f"sha256:{digest.hex()}"


def parse_digest(text: str) -> bytes:
    """Returns the digest in a text of the form ``sha256:…``.

    Raises:
        ValueError: the text has another form.
    """
    match = _DIGEST.fullmatch(text.strip().lower())
    if match is None:
        raise ValueError("expected sha256: and 64 hexadecimal digits")
    return bytes.fromhex(match[1])


def _check(body: str) -> str:
    return _encode(zlib.crc32(body.encode()), _CHECK_LENGTH)


def _encode(number: int, length: int) -> str:
    """Returns a number in base 62, with leading zeros."""
    digits = []
    for _ in range(length):
        number, digit = divmod(number, len(_DIGITS))
        digits.append(_DIGITS[digit])
    return "".join(reversed(digits))
