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

from perdure.core.processes.links import Links, find_links, read_python_path

_VARIABLE = "_PERDURE_RELEASE"


class Release(msgspec.Struct, frozen=True, kw_only=True):
    """The paths through which a supervisor finds a program, and where they led at one moment.

    The worker that decodes this may run another version of perdure, so every field has a default.
    """

    python: str = sys.executable
    """The supervisor's interpreter, with its links unresolved."""
    python_path: str = ""
    """The supervisor's ``PYTHONPATH``, with its links unresolved."""
    program: str = ""
    """The program's file or module, as the supervisor names it."""
    links: Links = Links()
    """The links through which the supervisor was started."""
    directory: str = ""
    """The real location of the working directory, if a link leads to it."""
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
            OSError: The working directory had been deleted when the links were first found.
        """
        return cls(
            python_path=read_python_path(),
            program=program.partition(":")[0],
            links=find_links(program),
        ).follow_again()

    def follow_again(self) -> Self:
        """Returns the release that the same links point to now."""
        links, path = self.links, self.program
        folders = [*filter(None, [*self.python_path.split(os.pathsep), *links.folders])]
        is_file = path.endswith(".py")
        real = {each: links.follow(each) for each in folders + [path] * is_file}
        # A virtual environment's interpreter is a link too, which leads out of the environment.
        prefix, *names = self.python.rsplit(os.sep, 2)
        real[self.python] = os.path.join(links.follow(prefix or os.sep), *names)
        targets = {
            each: target
            for each, target in real.items()
            if target != os.path.abspath(os.path.join(links.directory, each))
        }
        directory = links.follow(os.curdir) if links.spell(os.curdir) else ""
        searched = [links.follow(os.curdir), *(real[each] for each in folders)]
        package = "" if is_file else _find_linked_package(path, searched)
        locations = [*targets.values(), package, directory, *map(os.path.realpath, links.named)]
        return msgspec.structs.replace(
            self,
            directory=directory,
            targets=targets,
            package=package,
            locations=tuple(filter(os.path.exists, dict.fromkeys(locations))),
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
        if self.directory:
            variables["PWD"] = self.directory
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
    paths = {Path(folder, name) for folder in folders for name in names}
    found = [path for path in paths if os.path.exists(path)]
    targets = {os.path.realpath(path) for path in found}
    return targets.pop() if len(targets) == 1 and any(map(os.path.islink, found)) else ""
