"""Finds the symlinks through which a process was started, such as ``/srv/current``.

The kernel resolves a working directory once, and installers write real paths into scripts, so a
process often knows its release only by its real path. One rule makes up for that: if any path of
the start names a link, everything in that link's target moves with the link.
"""

import json
import os
import sys
from collections.abc import Iterable
from pathlib import Path

import msgspec

from perdure.core.import_path import python_path

_VARIABLE = "_PERDURE_LINKS"
_USUAL_NAME = "current"


class Links(msgspec.Struct, frozen=True, kw_only=True):
    """The links to folders through which a process was started."""

    directory: str = ""
    """The real location of the working directory at the start."""
    folders: tuple[str, ...] = ()
    """The entries of ``sys.path`` at the start."""
    named: dict[str, str] = {}
    """The original target of each link that a path of the start passes through."""
    unnamed: dict[str, str] = {}
    """The same for a link that may have led to the working directory, although no path names it."""

    def spell(self, path: str) -> str:
        """Returns a path by way of the links that led to it, or "" if none did."""
        absolute = os.path.join(self.directory, path)
        given = os.path.normpath(absolute)
        if any(map(Path(given).is_relative_to, self.named)):
            return _spell(given, self.named) or given
        return _spell(given, self.named) or _spell(os.path.realpath(absolute), self.named)

    def follow(self, path: str) -> str:
        """Returns the real location of a path, in the release that the links point to now."""
        absolute, moved = os.path.join(self.directory, path), _select_moved(self.named)
        real = os.path.realpath(absolute)
        if any(Path(real).is_relative_to(os.path.realpath(link)) for link in moved):
            return real
        spelled = _spell(os.path.normpath(absolute), moved) or _spell(real, moved)
        return os.path.realpath(spelled) if spelled else real

    def spell_directory(self) -> str:
        """Returns the working directory by way of a link, or "" if no link leads to it."""
        return _spell(self.directory, self.named | self.unnamed)

    def explain_refusal(self, data: Path | None) -> str:
        """Returns why workers mustn't be reloaded, or "". ``data`` is the node's data directory."""
        for link in _select_moved(self.unnamed):
            return (
                f"{link} now points to another release, but perdure was started in "
                f"{self.directory} without naming that link, so a reload would run the old code. "
                f"Restart perdure with the program's path through {link}, or with PWD set to it"
            )
        real = os.path.realpath(os.path.join(self.directory, data)) if data else ""
        for link, target in _select_moved(self.named).items():
            if real and Path(real).is_relative_to(target):
                return (
                    f"{link} now points to another release, but the data directory {real} is in "
                    "the old one, and would be lost with it. Stop perdure, move the data out of "
                    "the release, and start it with --base-dir"
                )
        return ""

    def to_environment(self) -> dict[str, str]:
        """Returns the variables with which a process keeps these links when it restarts itself."""
        is_empty = not (self.named or self.unnamed)
        return {} if is_empty else {_VARIABLE: json.dumps(msgspec.to_builtins(self))}


_found = dict[str, Links]()


def find_links(program: str) -> Links:
    """Returns the links through which this process found itself and a file or module.

    The first call for a program determines the result, so make it before a link can have moved.
    """
    if program not in _found:
        text = os.environ.pop(_VARIABLE, "")
        _found[program] = msgspec.convert(json.loads(text), Links) if text else _search(program)
    return _found[program]


def read_python_path() -> str:
    """Returns the ``PYTHONPATH`` that child processes inherit."""
    return python_path().get("PYTHONPATH", os.environ.get("PYTHONPATH", ""))


def _search(program: str) -> Links:
    try:
        directory, entered = os.getcwd(), os.environ.get("PWD", "")
    except FileNotFoundError:
        return Links()
    # A launcher that changes the directory leaves PWD as it was.
    is_entered = os.path.isabs(entered) and os.path.realpath(entered) == directory
    files = (program.partition(":")[0], sys.executable, *sys.argv[:1])
    folders = [*map(os.path.dirname, files), *read_python_path().split(os.pathsep), *sys.path]
    paths = [Path(directory, each) for each in [entered] * is_entered + folders]
    named = _find_targets(each for path in paths for each in (path, *path.parents))
    named.pop(os.path.join(sys.prefix, sys.platlibdir), None)  # `lib64` never moves by itself
    # Unlike shells, service managers don't say how they entered the directory.
    parents = () if is_entered else Path(directory).parents
    nearby = _find_targets(parent / _USUAL_NAME for parent in parents)
    unnamed = {
        link: target
        for link, target in nearby.items()
        if Path(directory).is_relative_to(target) and target not in named.values()
    }
    return Links(directory=directory, folders=tuple(sys.path), named=named, unnamed=unnamed)


def _find_targets(paths: Iterable[Path]) -> dict[str, str]:
    links = filter(os.path.islink, dict.fromkeys(map(str, paths)))
    return {link: os.path.realpath(link) for link in links if os.path.isdir(link)}


def _select_moved(links: dict[str, str]) -> dict[str, str]:
    return {link: target for link, target in links.items() if os.path.realpath(link) != target}


def _spell(path: str, links: dict[str, str]) -> str:
    for link, target in sorted(links.items(), key=lambda item: -len(item[1])):
        if Path(path).is_relative_to(target):
            spelled = str(link / Path(path).relative_to(target))
            others = {each: links[each] for each in links if each != link}
            return _spell(spelled, others) or spelled  # the link may itself be in a release
    return ""
