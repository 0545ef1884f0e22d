"""Lets a supervisor outlive its own release, which a deploy replaces and later deletes.

It keeps its own files. Libraries are too large for that, and some read their data files at
any time, so it finds them through the link.
"""

import os
import sys
from importlib.machinery import SourceFileLoader
from pathlib import Path
from typing import NoReturn

from perdure.core.processes.links import Links, find_links

_links = Links()
_pythons = list[str]()  # the interpreters of this release and the current one, if they can differ


def outlive_release(program: str) -> None:
    """Prepares this process for a change of its links. Does nothing if there are none."""
    global _links
    _links = links = find_links(program)
    if not links.named:
        return
    from perdure.core import own_files

    if has_own_files := bool(links.spell(str(own_files.ROOT))):
        own_files.hold()
    prefix, *names = sys.executable.rsplit(os.sep, 2)
    if linked := links.spell(prefix or os.sep):
        _pythons[:] = (os.path.join(each, *names) for each in (os.path.realpath(prefix), linked))
    if has_own_files or linked:
        _find_libraries_through(links)


def pin_path(path: Path) -> Path:
    """Returns a path that leads to the same place after the release has been replaced."""
    is_affected = _links.named and _links.spell(str(path) if path.is_absolute() else os.curdir)
    return path.resolve() if is_affected else path


def find_python() -> str:
    """Returns the interpreter for a helper process: this release's, or else the current one's."""
    return next(filter(os.path.exists, _pythons), sys.executable)


def restart() -> NoReturn:
    """Replaces this process with a new run of its command, which keeps the links."""
    arguments = sys.orig_argv[1:]
    if _links.spell_directory() and not os.path.exists(_links.directory):
        os.chdir(_links.spell_directory())
    if sys.argv[0] in arguments and not os.path.exists(sys.argv[0]):  # the `perdure` script
        arguments[arguments.index(sys.argv[0])] = _links.follow(sys.argv[0])
    python = find_python()
    os.execve(python, [python, *arguments], os.environ | _links.to_environment())


def _find_libraries_through(links: Links) -> None:
    """Makes imports work without this release. Packages that are partly loaded still prefer it."""
    sys.path[:] = [links.spell(each) or each for each in sys.path]
    for module in [*sys.modules.values()]:
        members = getattr(module, "__dict__", {})
        folders, loader = members.get("__path__"), members.get("__loader__")
        if isinstance(folders, list) and folders and (linked := links.spell(folders[0])):
            folders[:1] = [os.path.realpath(folders[0]), linked]
            if isinstance(loader, SourceFileLoader):  # for `importlib.resources`
                loader.path = os.path.join(linked, os.path.basename(loader.path))
