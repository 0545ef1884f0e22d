"""The API key format.

A key consists of ``pdk_``, 43 characters that encode 256 random bits, and 6 characters that encode
the CRC-32 of the preceding text. This lets secret scanners recognize leaked keys, and lets the
server diagnose truncated ones. Digests need no salt, because 256 random bits can't be guessed.
"""

import re
import zlib
from hashlib import sha256

PREFIX = "pdk_"
SECRET_BITS = 256
START_LENGTH = 4
"""The number of characters after the prefix that are stored to help users recognize a key."""
_DIGITS = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
_SECRET_LENGTH = 43
_CHECK_LENGTH = 6
LENGTH = len(PREFIX) + _SECRET_LENGTH + _CHECK_LENGTH
_DIGEST = re.compile(r"sha256:([0-9a-f]{64})")
DIGEST_BYTES = 32  # of SHA-256


def make_key(secret: int) -> str:
    """Encodes a random ``SECRET_BITS``-bit integer as an API key, with prefix and checksum."""
    body = PREFIX + _encode(secret, _SECRET_LENGTH)
    return body + _check(body)


def has_valid_checksum(key: str) -> bool:
    """Returns whether a key has the correct length and checksum."""
    return (
        len(key) == LENGTH
        and key.isascii()
        and _check(key[:-_CHECK_LENGTH]) == key[-_CHECK_LENGTH:]
    )


def digest_of(key: str) -> bytes:
    """Returns an API key's SHA-256 digest, which is stored instead of the key itself."""
    return sha256(key.encode()).digest()


def start_of(key: str) -> str:
    """Returns the first characters after the prefix, which help users recognize a key."""
    return key[len(PREFIX) : len(PREFIX) + START_LENGTH]


def format_digest(digest: bytes) -> str:
    """Formats a digest for ``access.toml``."""
    return f"sha256:{digest.hex()}"


def parse_digest(text: str) -> bytes:
    """Parses a digest of the form ``sha256:…``.

    Raises:
        ValueError: The text is malformed.
    """
    match = _DIGEST.fullmatch(text.strip().lower())
    if match is None:
        raise ValueError("expected sha256: and 64 hexadecimal digits")
    return bytes.fromhex(match[1])


def _check(body: str) -> str:
    return _encode(zlib.crc32(body.encode()), _CHECK_LENGTH)


def _encode(number: int, length: int) -> str:
    """Encodes a number in base 62, zero-padded to ``length`` digits."""
    digits = []
    for _ in range(length):
        number, digit = divmod(number, len(_DIGITS))
        digits.append(_DIGITS[digit])
    return "".join(reversed(digits))
