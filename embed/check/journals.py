"""Saves journals to files, and loads them for replays.

Files are named ``SERVICE/HANDLER/INVOCATION.vN``, as in ``Shop/buy/inv_….v7``. N is the version of
the service protocol. Only a file's owner can read it, because journals contain user data.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote, unquote

from perdure.sdk.serving.replay import Recording
from perdure.storage.disk import OsDisk

_VERSION = re.compile(r"(.+)\.v(\d+)")


def save(folder: Path, invocation: str, recording: Recording) -> Path:
    """Saves a journal under a folder, and returns the file's path.

    Raises:
        OSError: The file can't be written.
    """
    disk = OsDisk(folder)
    place = f"{_escape(recording.service)}/{_escape(recording.handler)}"
    disk.make_folder(place)
    file = f"{place}/{_escape(invocation)}.v{recording.version}"
    disk.replace(file, recording.frames)
    return folder / file


def load_file(file: Path) -> tuple[str, Recording] | None:
    """Reads a file written by ``save``, and returns the invocation ID and the journal.

    Returns None if the file name doesn't end in a protocol version, such as ``.v7``.

    Raises:
        OSError: The file can't be read.
    """
    match = _VERSION.fullmatch(file.name)
    if match is None:
        return None
    folder = file.absolute().parent
    service, handler = unquote(folder.parent.name), unquote(folder.name)
    return match[1], Recording(service, handler, int(match[2]), file.read_bytes())


def load(folder: Path) -> Iterator[tuple[str, Recording]]:
    """Yields the journals in a folder, with the IDs of their invocations.

    Raises:
        FileNotFoundError: The folder contains no journals.
    """
    is_empty = True
    for file in sorted(folder.glob("*/*/*")):
        if saved := load_file(file):
            is_empty = False
            yield saved
    if is_empty:
        raise FileNotFoundError(
            f"{folder} has no journals. Save some with `perdure check --save {folder}`"
        )


def _escape(name: str) -> str:
    """Escapes a name for use as a path segment. Valid service names are unchanged."""
    quoted = quote(name, safe="")
    return f"%2E{quoted[1:]}" if quoted.startswith(".") else quoted
