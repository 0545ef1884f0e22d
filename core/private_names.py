"""Checks that a library still has the private names on which an integration depends.

Any release of a library may rename them. Without this check, the integration would fail in the
middle of an invocation, or silently stop working. Detectors of mistakes don't use it, because they
are skipped instead.
"""

import re
from collections.abc import Iterator
from importlib import import_module
from operator import attrgetter
from types import CodeType, ModuleType
from typing import NamedTuple


class Library(NamedTuple):
    """What an integration needs from one distribution."""

    name: str
    tested: str
    """A version that has all the names."""
    names: tuple[str, ...]
    """Either ``module:Class.attribute``, or ``module#name`` for what can't be looked up.

    The second form is for instance attributes and dictionary keys. It only requires that the
    module's code mentions the name.
    """
    since: tuple[int, ...] = ()
    """The version that has introduced the names. Earlier ones work without them."""


class IncompatibleLibrary(ImportError):
    """The installed version of a library lacks something that an integration needs."""


def require_names(integration: str, *libraries: Library, extra: str = "") -> None:
    """Checks the libraries of an integration, before it patches them.

    Raises:
        IncompatibleLibrary: A name is missing.
        ModuleNotFoundError: A library or one of its dependencies isn't installed.
    """
    for library in libraries:
        if not (missing := [path for path in library.names if not _exists(path)]):
            continue
        version = find_version(library.name)
        if version is None:
            import_module(re.split("[:#]", missing[0])[0])  # fails unless it has been vendored
        elif tuple(map(int, re.findall(r"\d+", version))) < library.since:
            continue
        names = ", ".join(re.sub("[:#]", ".", path) for path in missing)
        package = f"'perdure[{extra}]' " if extra else ""
        raise IncompatibleLibrary(
            f"{integration} doesn't work with {library.name} {version or '(unknown version)'}, "
            f"which lacks {names}. Upgrade perdure, or install a version that is known to work: "
            f"pip install {package}{library.name}=={library.tested}"
        )


def find_version(distribution: str) -> str | None:
    """Returns the installed version of a distribution, or None if it isn't installed."""
    from importlib import metadata  # it is slow to import, and only needed for errors

    try:
        return metadata.version(distribution)
    except metadata.PackageNotFoundError:
        return None


def _exists(path: str) -> bool:
    module_name, separator, name = re.split("([:#])", path)
    try:
        module = import_module(module_name)
    except ModuleNotFoundError as error:
        if not f"{module_name}.".startswith(f"{error.name}."):
            raise
        return False
    if separator == "#":
        return _is_mentioned(name, module)
    try:
        attrgetter(name)(module)
    except AttributeError:
        return False
    return True


def _is_mentioned(name: str, module: ModuleType) -> bool:
    # The loader's code is unaffected by patches, such as those of tracing libraries.
    loader = getattr(module.__spec__, "loader", None)
    try:
        code = loader.get_code(module.__name__)  # type: ignore[union-attr]
    except (AttributeError, ImportError, OSError):
        code = None
    return code is None or name in _find_names(code)  # a compiled application can't be inspected


def _find_names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _find_names(constant)
        elif isinstance(constant, str):
            yield constant
