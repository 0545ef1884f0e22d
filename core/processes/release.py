"""Pins workers to a release, which is what the symlinks that lead to a program point to.

A deploy may switch a link such as ``/srv/current`` long before it reloads the workers, and the
reload may fail. The supervisor therefore follows the links only for a start or a reload, and passes
their targets to every worker that it starts until the next one.
"""

import json
import os
import sys
from functools import cache
from pathlib import Path
from typing import Self

import msgspec

from perdure.core.import_path import python_path

_VARIABLE = "_PERDURE_RELEASE"


class Release(msgspec.Struct, frozen=True, kw_only=True):
    """The paths through which a supervisor finds a program, and where they led at one moment.

    The worker that decodes this may run another version of perdure, so every field has a default.
    """

    python: str = sys.executable
    """The supervisor's interpreter, with its links unresolved."""
    python_path: str = ""
    """The supervisor's ``PYTHONPATH``, with its links unresolved."""
    targets: dict[str, str] = {}
    """The real location of each path that passes through a link."""
    package: str = ""
    """The real location of the program's top-level module or package, if that is itself a link."""
    locations: tuple[str, ...] = ()
    """The real locations that existed when the links were followed."""

    @classmethod
    def follow_links(cls, program: str) -> Self:
        """Returns the release that the links to a file or module point to now.

        Raises:
            OSError: The working directory has been deleted.
        """
        path = program.partition(":")[0]
        search_path = python_path().get("PYTHONPATH", os.environ.get("PYTHONPATH", ""))
        folders = [*filter(None, [*search_path.split(os.pathsep), *sys.path])]
        is_file = path.endswith(".py")
        real = {each: os.path.realpath(each) for each in folders + [path] * is_file}
        # A virtual environment's interpreter is a link too, which leads out of the environment.
        prefix, *names = sys.executable.rsplit(os.sep, 2)
        real[sys.executable] = os.path.join(os.path.realpath(prefix or os.sep), *names)
        targets = {each: real[each] for each in real if real[each] != os.path.abspath(each)}
        package = "" if is_file else _find_linked_package(path, [os.curdir, *folders])
        return cls(
            python_path=search_path,
            targets=targets,
            package=package,
            locations=tuple(filter(os.path.exists, [*targets.values(), package])),
        )

    @property
    def is_deleted(self) -> bool:
        return not all(map(os.path.exists, self.locations))

    def resolve(self, path: str) -> str:
        """Returns where a path leads in this release."""
        return self.targets.get(path, path)

    def to_environment(self) -> dict[str, str]:
        """Returns the variables that pin a worker, and any Python that it starts."""
        if not self.locations:
            return {}
        variables = {_VARIABLE: json.dumps(msgspec.to_builtins(self))}  # paths needn't be UTF-8
        if self.python_path:
            entries = map(self.resolve, self.python_path.split(os.pathsep))
            variables["PYTHONPATH"] = os.pathsep.join(entries)
        return variables


@cache
def take_release() -> Release:
    """Returns the release that this process is pinned to, which is empty if there is none.

    The first call removes it from the environment, so that a step's commands don't inherit it.
    """
    return msgspec.convert(json.loads(os.environ.pop(_VARIABLE, "{}")), Release)


def _find_linked_package(module: str, folders: list[str]) -> str:
    """Returns the target of a module's top-level file or folder, or "" if that isn't a link.

    A name that is found in several places is left alone, since it may be a namespace package.
    """
    top = module.partition(".")[0]
    names = (top, f"{top}.py") if top else ()
    paths = {Path(folder).resolve() / name for folder in folders for name in names}
    found = [path for path in paths if os.path.exists(path)]
    targets = {os.path.realpath(path) for path in found}
    return targets.pop() if len(targets) == 1 and any(map(os.path.islink, found)) else ""
