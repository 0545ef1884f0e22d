"""Reads the source lines around a location, and notices files that have changed on disk."""

import linecache
import sys
from collections.abc import Iterator
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType

from perdure.proto.inspection import CodeLocation, SourceLine
from perdure.sdk.serving.inspection.values import shorten

_CONTEXT_LINES = 2  # before and after a location
_LINE_CHARACTERS_MAX = 200


class Sources:
    """Reads the source code excerpts for one inspection report.

    The quoted functions are remembered, so that the ``find_changed_files`` method can check them
    for edits.
    """

    def __init__(self) -> None:
        self._functions: dict[str, set[CodeType]] = {}  # the code passed to ``locate``, by file

    def locate(self, code: CodeType, line: int) -> CodeLocation:
        path = code.co_filename
        if path not in self._functions:
            linecache.checkcache(path)
        self._functions.setdefault(path, set()).add(code)
        first = max(line - _CONTEXT_LINES, 1)
        lines = linecache.getlines(path)[first - 1 : line + _CONTEXT_LINES]
        source = tuple(
            SourceLine(number, shorten(text.rstrip(), _LINE_CHARACTERS_MAX))
            for number, text in enumerate(lines, first)
        )
        return CodeLocation(
            file=display_path(path), line=line, function=code.co_name, source=source
        )

    def find_changed_files(self) -> list[str]:
        """Returns the source files that no longer match the loaded code.

        Only the functions that appear in the report are compared.
        """
        paths = self._functions.items()
        return [display_path(path) for path, functions in paths if _has_changed(path, functions)]


def _has_changed(path: str, functions: set[CodeType]) -> bool:
    text = "".join(linecache.getlines(path))
    if not text or not _is_loaded_verbatim(path):
        return False
    try:
        module = compile(text, path, "exec", dont_inherit=True)
    except (SyntaxError, ValueError):
        return True
    return not functions <= {*_walk_code(module)}


def _is_loaded_verbatim(path: str) -> bool:
    """Returns whether a file was imported by Python's standard source loader.

    Other loaders, such as pytest's, may rewrite the file's code.
    """
    loaders = (
        getattr(module, "__dict__", {}).get("__loader__") for module in [*sys.modules.values()]
    )
    return any(type(loader) is SourceFileLoader and loader.path == path for loader in loaders)


def _walk_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _walk_code(constant)


def display_path(path: str) -> str:
    """Makes a path relative to the working directory, if the path is inside that directory."""
    file, directory = Path(path), Path.cwd()
    is_inside = file.is_relative_to(directory) and directory != directory.parent
    return str(file.relative_to(directory)) if is_inside else path
