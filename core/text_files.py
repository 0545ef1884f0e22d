"""Reads the text files that users write: settings, schedules, keys, tokens and certificates.

Editors and PowerShell may add a byte order mark, save as UTF-16 or end lines with CRLF. All
user-written files are read through this module, so that these differences don't matter.

``ValueError`` messages are worded to follow the file's name, as in "isn't UTF-8 text".
"""

import json
from pathlib import Path

from perdure.core.limits import TEXT_FILE_BYTES_MAX


def read_text(path: Path, bytes_max: int = TEXT_FILE_BYTES_MAX) -> str:
    """Reads a UTF-8, UTF-16 or UTF-32 text file, and converts its line endings to LF.

    Raises:
        OSError: The file can't be read.
        ValueError: The file is too large, or isn't text in a supported encoding.
    """
    return decode_text(read_bytes(path, bytes_max))


def read_utf8(path: Path, bytes_max: int = TEXT_FILE_BYTES_MAX) -> bytes:
    """Reads a file and converts it with ``to_utf8``, leaving its line endings unchanged."""
    return to_utf8(read_bytes(path, bytes_max))


def read_bytes(path: Path, bytes_max: int = TEXT_FILE_BYTES_MAX) -> bytes:
    """Reads a file as bytes, subject to a size limit.

    Raises:
        OSError: The file can't be read.
        ValueError: The file is too large.
    """
    with path.open("rb") as file:
        content = file.read(bytes_max + 1)
    if len(content) > bytes_max:
        raise ValueError(f"is larger than {bytes_max} bytes: is it the right file?")
    return content


def decode_text(content: bytes) -> str:
    """Decodes the content of a file, and converts its line endings to LF.

    Raises:
        ValueError: The content isn't text in a supported encoding.
    """
    return _decode(content, "strict").replace("\r\n", "\n").replace("\r", "\n")


def to_utf8(content: bytes) -> bytes:
    """Converts text to UTF-8 without a byte order mark.

    Bytes that aren't valid UTF-8 are preserved, because the comments in a PEM file may use any
    encoding.

    Raises:
        ValueError: The content is invalid UTF-16 or UTF-32.
    """
    return _decode(content, "surrogateescape").encode(errors="surrogateescape")


def explain_unreadable(error: OSError | ValueError) -> str:
    """Describes a read error as a phrase that can follow the file's name."""
    return f"can't be read: {error.strerror or error}" if isinstance(error, OSError) else str(error)


def _decode(content: bytes, errors: str) -> str:
    try:
        return content.decode(json.detect_encoding(content), errors)
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding, errors).count("\n") + 1
        raise ValueError(
            f"isn't {error.encoding.upper()} text (line {line}): save it as UTF-8"
        ) from None
