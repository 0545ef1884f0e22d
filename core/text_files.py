"""Reads the text files that users write: settings, schedules, keys, tokens and certificates.

Editors and PowerShell may add a byte order mark, save as UTF-16 or end lines with CRLF. All
user-written files are read through this module, so that these differences don't matter.

``ValueError`` messages are worded to follow the file's name, as in "isn't valid UTF-16".
"""

import codecs
from pathlib import Path

from perdure.core.limits import TEXT_FILE_BYTES_MAX

# UTF-32 must come first, because its little-endian BOM starts with the UTF-16 one.
_MARKS = (
    (codecs.BOM_UTF32_LE, "UTF-32"),
    (codecs.BOM_UTF32_BE, "UTF-32"),
    (codecs.BOM_UTF16_LE, "UTF-16"),
    (codecs.BOM_UTF16_BE, "UTF-16"),
)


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
    try:
        text = to_utf8(content).decode()
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(f"isn't UTF-8 text (line {line}): save it as UTF-8") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def to_utf8(content: bytes) -> bytes:
    """Converts text that starts with a byte order mark to UTF-8, and removes the mark.

    Content without a mark is returned unchanged. It isn't validated as UTF-8, because the comments
    in a PEM file may use any encoding.

    Raises:
        ValueError: The content is invalid UTF-16 or UTF-32, or looks like UTF-16 without a mark.
    """
    for mark, encoding in _MARKS:
        if content.startswith(mark):
            try:
                return content.decode(encoding).encode()
            except UnicodeDecodeError:
                raise ValueError(f"isn't valid {encoding}: save it as UTF-8") from None
    if b"\0" in content[:2]:
        raise ValueError("is in UTF-16 without a byte order mark: save it as UTF-8")
    return content.removeprefix(codecs.BOM_UTF8)


def explain_unreadable(error: OSError | ValueError) -> str:
    """Describes a read error as a phrase that can follow the file's name."""
    return f"can't be read: {error.strerror or error}" if isinstance(error, OSError) else str(error)
