"""Blocking reads of audit files, which the node may be appending to concurrently."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from perdure.access.audit_file import list_files
from perdure.core.errors import BadRequest
from perdure.core.limits import MIB

# The maximum total size of the lines in one response.
AUDIT_PAGE_BYTES = 1 * MIB


class Page(msgspec.Struct, frozen=True):
    """A page of audit lines, oldest first."""

    lines: list[bytes]
    # The cursor for the next page, or None at the end of the log.
    next: str | None


def read_page(folder: Path, start: str, size: int = AUDIT_PAGE_BYTES) -> Page:
    """Returns the page at cursor ``start``, or the first page if ``start`` is empty.

    Raises:
        BadRequest: The cursor is malformed.
    """
    number, colon, position = (start or "0:0").partition(":")
    if not (colon and number.isdecimal() and position.isdecimal()):
        raise BadRequest(f"after={start!r}: expected the `next` value from the previous page")
    offset = int(position)
    for path in list_files(folder):
        if int(path.stem) < int(number):
            continue
        if int(path.stem) > int(number):
            offset = 0  # the cursor's file is exhausted or was deleted
        with suppress(FileNotFoundError), path.open("rb") as file:
            file.seek(offset)
            data = file.read(size)
            end = data.rfind(b"\n") + 1  # skip a trailing partial line
            if end:
                return Page(data[: end - 1].split(b"\n"), f"{int(path.stem)}:{offset + end}")
    return Page([], None)


def read_newest(folder: Path, count: int, text: str) -> list[bytes]:
    """Returns up to ``count`` lines that contain ``text``, newest first."""
    matches = list[bytes]()
    for path in reversed(list_files(folder)):
        for line in _read_backwards(path):
            if text.encode() in line:
                matches.append(line)
                if len(matches) == count:
                    return matches
    return matches


def _read_backwards(path: Path) -> Iterator[bytes]:
    with suppress(FileNotFoundError), path.open("rb") as file:
        position = file.seek(0, 2)
        rest = b""
        is_whole = False  # the last line may be half written
        while position:
            size = min(position, AUDIT_PAGE_BYTES)
            position -= size
            file.seek(position)
            first, *lines = (file.read(size) + rest).split(b"\n")
            if lines and not is_whole:
                lines.pop()
                is_whole = True
            yield from reversed(lines)
            rest = first
        if rest and is_whole:
            yield rest
