"""An import hook that lets users name and lay out their programs however they like.

- A file inside a package is imported as a submodule, even if ``__init__.py`` is missing.
- A file is loaded only once, even if it is imported under several names. Otherwise its services
  would be declared twice.
- A file never shadows a standard library module, or a library that the file itself imports. For
  example, a program called ``stripe.py`` can still ``import stripe``.
"""

import ast
import os
import sys
from collections.abc import Sequence
from importlib.abc import Loader
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import spec_from_file_location, spec_from_loader
from pathlib import Path
from types import ModuleType

from perdure.sdk.source_location import is_users

_PACKAGE = "__init__.py"


class ProgramFinder:
    """An import hook for the files of the user's program.

    Each file is loaded only once, and is prevented from shadowing a library of the same name.
    """

    is_inherited_by_steps = True  # the process of a process=True step gets a pickled copy

    def __init__(self) -> None:
        self._folders = set[str]()
        self._locations = dict[str, Path]()  # modules and packages that aren't searched for
        self._names = dict[str, str]()  # the name under which each file was first imported
        self._library_names = {*sys.stdlib_module_names, "perdure"}

    def install(self) -> None:
        """Registers this finder ahead of the one that searches ``sys.path``."""
        sys.meta_path.insert(1, self)  # the first finder may be one that watches all imports

    def add_folder(self, folder: Path) -> None:
        """Registers a program folder, and adds it to ``sys.path`` if necessary."""
        self._folders.add(str(folder))
        if str(folder) not in sys.path:
            sys.path.insert(0, str(folder))

    def pin(self, name: str, location: Path) -> None:
        """Makes a top-level module load from this file or folder, unless a library has its name."""
        if name not in self._library_names:
            self._locations[name] = location

    def name(self, file: Path) -> str:
        """Makes ``file`` importable, and returns its module name.

        The file's folder and package root are added to ``sys.path``. A top-level name that clashes
        with another module gets a prefix: ``email.py`` becomes ``program_email``.
        """
        location = file.parent if file.name == _PACKAGE else file.with_suffix("")
        imports = _find_imports(file)
        root = _find_root(file, imports)
        self.add_folder(file.parent)
        self.add_folder(root)  # goes first, because a package may contain a module of the same name
        first, *others = location.relative_to(root).parts
        top = root / first if others or location == file.parent else file
        if not (others or location == file.parent) and _imports_itself(first, imports):
            self._library_names.add(first)
        if first in self._library_names or not _is_found(first, top):
            first = f"program_{first}".replace(".", "_")
            self._locations[first] = top
        return ".".join([first, *others])

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Returns a module's import spec, or None if the module can't be found.

        Name clashes with libraries are resolved. A user's file is reused if it has already been
        loaded under another name.
        """
        if name in self._locations:
            found = _spec_of(name, self._locations[name])
        else:
            others = sys.meta_path[sys.meta_path.index(self) + 1 :]
            specs = (finder.find_spec(name, path, target) for finder in others)
            found = next((spec for spec in specs if spec is not None), None)
        if path is None and name in self._library_names and self._is_in_program(found):
            entries = [each for each in sys.path if os.path.abspath(each) not in self._folders]
            found = PathFinder.find_spec(name, entries) or found
        if found is None or not found.has_location or not is_users(str(found.origin)):
            return found
        known = self._names.setdefault(os.path.realpath(str(found.origin)), name)
        module = sys.modules.get(known) if known != name else None
        return found if module is None else spec_from_loader(name, _AliasLoader(module))

    def _is_in_program(self, found: ModuleSpec | None) -> bool:
        """Returns whether a module is in one of the program's folders."""
        if found is None:
            return False
        locations = found.submodule_search_locations or [str(found.origin)]
        return any(os.path.dirname(os.path.abspath(each)) in self._folders for each in locations)


class _AliasLoader(Loader):
    """Makes an already loaded module available under another name."""

    def __init__(self, module: ModuleType) -> None:
        self._module, self._spec = module, module.__spec__

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return self._module

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self._spec  # the import has replaced it


def _find_imports(file: Path) -> list[ast.Import | ast.ImportFrom]:
    try:
        tree = ast.parse(file.read_bytes())
    except (SyntaxError, ValueError):  # the import will report it
        return []
    return [node for node in ast.walk(tree) if isinstance(node, ast.Import | ast.ImportFrom)]


def _find_root(file: Path, imports: list[ast.Import | ast.ImportFrom]) -> Path:
    """Returns the folder that must be on ``sys.path`` for ``file`` to be imported.

    For a standalone script, this is the script's own folder. Otherwise, it is the parent of the
    outermost package. That package is inferred from ``__init__.py`` files and from the depth of the
    relative imports.
    """
    folder = file.parent
    while (folder / _PACKAGE).is_file():
        folder = folder.parent
    levels = [node.level for node in imports if isinstance(node, ast.ImportFrom)]
    above = file.parents[min(max(levels, default=0), len(file.parents) - 1)]
    return min(folder, above, key=lambda each: len(each.parts))


def _imports_itself(name: str, imports: list[ast.Import | ast.ImportFrom]) -> bool:
    """Returns whether a file's ``imports`` include its own module name, ``name``.

    Such an import must refer to a library, as when ``stripe.py`` contains ``import stripe``.
    """
    found = set[str]()
    for node in imports:
        if isinstance(node, ast.Import):
            found |= {each.name for each in node.names}
        elif node.module and not node.level:
            found.add(node.module)
    return name in {each.partition(".")[0] for each in found}


def _is_found(name: str, location: Path) -> bool:
    """Returns whether importing ``name`` would load this file or package folder."""
    loaded = sys.modules.get(name)
    found = PathFinder.find_spec(name) if loaded is None else loaded.__spec__
    if found is None:
        return False
    locations = found.submodule_search_locations or [str(found.origin)]
    return any(os.path.realpath(each) == str(location) for each in locations)


def _spec_of(name: str, location: Path) -> ModuleSpec | None:
    if location.is_file():
        return spec_from_file_location(name, location)
    folders = [str(location)]
    if (location / _PACKAGE).is_file():
        return spec_from_file_location(
            name, location / _PACKAGE, submodule_search_locations=folders
        )
    package = ModuleSpec(name, None, is_package=True)
    package.submodule_search_locations = folders
    return package
