"""Remembers the code that this process has loaded, so that an inspection can load the same version.

By the time of an inspection, a deployment may have replaced the files on disk.
"""

import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from perdure.sdk.api.handlers import ServiceLike
from perdure.sdk.source_location import is_users


class Origin(NamedTuple):
    """The module whose import sets up an ``App``."""

    module: str
    # The state before the import, which the program may change. Known only if perdure imported it.
    directory: str | None = None
    environment: Mapping[str, str] | None = None
    program: str = ""  # as given on the command line

    @property
    def source(self) -> str:
        """The argument with which a command can load the program, or "" if it is unknown."""
        if self.program or self.module not in sources:
            return self.program
        return sources[self.module].path if self.module == "__main__" else self.module


class Source(NamedTuple):
    path: str
    package: str | None
    content: bytes


sources = dict[str, Source]()
"""The program's source files by module name."""
is_inspecting = False
"""True in a process that was started for an inspection."""
_seen = dict[str, object]()  # each module's spec, which a reload replaces
# The packages and modules of the last scan, because tests create thousands of apps.
_scanned: tuple[set[str], list[object]] = set(), []


def remember_sources(services: Iterable[ServiceLike], *, is_inspectable: bool) -> None:
    """Retains the sources for inspections, and for previous definitions, which hash them."""
    handlers = [each for service in services for each in service.handlers.values()]
    versioned = [each._definitions for each in handlers if each._definitions is not None]
    if is_inspectable or versioned:
        _read_sources(each.function for each in handlers)
    for definitions in versioned:
        definitions.sources = [each.content for each in sources.values()]


def _read_sources(functions: Iterable[object]) -> None:
    """Reads the program's newly imported modules into ``sources``.

    Installed packages are left out unless they declare handlers.
    """
    global _scanned
    packages = {str(getattr(each, "__module__", "")).partition(".")[0] for each in functions}
    modules = sys.modules.copy()
    if packages - {"perdure"} <= _scanned[0] and [*modules.values()] == _scanned[1]:
        return
    _scanned = packages, [*modules.values()]
    for name, module in modules.items():
        if (top := name.partition(".")[0]) == "perdure":
            continue
        try:
            members = object.__getattribute__(module, "__dict__")  # `vars` would load a lazy module
        except AttributeError:
            continue
        spec = members.get("__spec__") or module
        if _seen.get(name) is spec and (name in sources or top not in packages):
            continue
        _seen[name], path = spec, str(members.get("__file__"))
        is_alias = members.get("__name__") != name
        if path.endswith(".py") and not is_alias and (top in packages or is_users(path)):
            with suppress(OSError):  # it is in an archive, for example
                sources[name] = Source(path, members.get("__package__"), Path(path).read_bytes())


def find_origin() -> Origin:
    """Returns the origin of an ``App`` that is being created: the module that called the SDK."""
    frame = sys._getframe()
    while (name := frame.f_globals.get("__name__", "")).startswith(
        ("perdure.sdk.", "perdure.embed.")
    ) and frame.f_back:
        frame = frame.f_back
    return Origin(name)


def check_may_serve() -> None:
    """Prevents a program that serves on import from running steps in an inspection's process."""
    if is_inspecting:
        raise RuntimeError("handlers can't be served while the program is imported for inspection")
