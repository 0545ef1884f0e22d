"""Journal files, and the check that new code can replay them.

Files are named ``SERVICE/HANDLER/INVOCATION.vN``, as in ``Shop/buy/inv_….v7``. N is the version of
the service protocol. Only a file's owner can read it, because journals contain user data.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote, unquote

import msgspec

from perdure.sdk.serving.app import App
from perdure.sdk.serving.replay import Recording, ReplayProblem, replay
from perdure.storage.disk import OsDisk

_VERSION = re.compile(r"(.+)\.v(\d+)")
# Keys, values and numbers can differ between invocations that took the same code path.
_KEYS = re.compile(r"((?:call of|send to) [^/ ]+)/.*/")
_SHOWN_VALUES = re.compile(r" with .*")
_NUMBERS = re.compile(r"(?<![:\d])\d+")  # except line numbers


class Difference(msgspec.Struct):
    """A journal mismatch, and the number of invocations that it affects."""

    target: str
    text: str
    # The ID of one affected invocation.
    example: str
    # True if the invocations can still continue, using their recorded values.
    is_harmless: bool
    count: int = 0
    # True if only arguments differ, which doesn't fail a test.
    is_warning: bool = False
    hint: str = ""  # the likely cause, if it is known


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


class Comparison:
    """Replays journals against an application's code, and collects the mismatches."""

    def __init__(self, app: App) -> None:
        self.count = 0
        self.examples: dict[str, Recording] = {}  # the journal of each difference's example
        self._app = app
        self._found: dict[tuple[str, str], Difference] = {}

    async def add(self, invocation: str, recording: Recording) -> None:
        """Replays a journal, and records where the code diverges from it."""
        self.count += 1
        result = await replay(self._app, recording)
        problem = result.problem
        if problem is None:
            changed = next((each for each in result.differences if not each.is_expected), None)
            if changed is None:
                return
            problem = ReplayProblem(
                f"  recorded #{changed.command}  {changed.description}\n"
                f"  now          different arguments   {changed.location}",
                is_harmless=True,
            )
        target = f"{recording.service}/{recording.handler}"
        difference = self._found.setdefault(
            (target, _shape(problem.text)),
            Difference(
                target, problem.text, invocation, problem.is_harmless, is_warning=not result.problem
            ),
        )
        difference.count += 1
        self.examples.setdefault(difference.example, recording)

    @property
    def differences(self) -> list[Difference]:
        """The mismatches found so far, with the harmless ones last.

        Mismatches of equal severity are sorted from most to least frequent.
        """
        return sorted(self._found.values(), key=lambda each: (each.is_harmless, -each.count))


def describe(difference: Difference) -> str:
    """Formats a mismatch for the user, with its handler, its impact and an example invocation."""
    noun = "1 invocation" if difference.count == 1 else f"{difference.count} invocations"
    what = "can't continue"
    if difference.is_harmless:
        what = "will keep recorded values that the new code computes differently"
    return (
        f"{difference.target}: {noun} {what}, for example {difference.example}\n{difference.text}"
        + (f"\n  {difference.hint}" if difference.hint else "")
    )


def _shape(text: str) -> str:
    """Returns a key for grouping similar mismatch messages.

    Details that vary between invocations, such as object keys, values and numbers, are masked.
    """
    lines = (_SHOWN_VALUES.sub("", _KEYS.sub(r"\1/*/", line)) for line in text.splitlines())
    return _NUMBERS.sub("0", "\n".join(lines))


def _escape(name: str) -> str:
    """Escapes a name for use as a path segment. Valid service names are unchanged."""
    quoted = quote(name, safe="")
    return f"%2E{quoted[1:]}" if quoted.startswith(".") else quoted
