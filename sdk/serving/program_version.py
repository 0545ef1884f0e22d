"""Derives a program's name and version, which must be the same in every worker.

The version is a hash of the program's source files. Containers from the same image therefore have
the same version. Any code change produces a new version, even if the service definitions are
unchanged.
"""

import re
import sys
from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any

from perdure.sdk.serving.app import App
from perdure.sdk.source_location import is_users

_DIGITS = 12


def name_of(program: str) -> str:
    """Derives a program's name from a file or module, such as ``shop.py`` or ``shop:app``."""
    path = program.partition(":")[0]
    stem = Path(path).stem if path.endswith(".py") else path.replace(".", "-")
    return re.sub(r"[^a-z0-9]+", "-", stem.lower()).strip("-") or "program"


def name_of_module(names: Mapping[str, Any]) -> str:
    """Derives a program's name from its module's globals. A script is named after its file."""
    spec = names.get("__spec__")
    return name_of(spec.name if spec is not None else Path(names["__file__"]).stem)


def find_module(application: object) -> Mapping[str, Any]:
    """Returns the globals of the first loaded module in which ``application`` is a global.

    Raises:
        LookupError: There is no such module.
    """
    for module in [*sys.modules.values()]:
        names = getattr(module, "__dict__", {})
        if any(value is application for value in [*names.values()]) and names.get("__file__"):
            return names
    raise LookupError("no module has the application")


def version_of(app: App) -> str:
    """Returns a hash of a loaded program's source files.

    The hash covers the imported modules. Installed packages are left out unless they declare
    handlers.
    """
    digest = sha256()
    for name, file in sorted(find_sources(app).items()):
        digest.update(f"{name}\0".encode() + sha256(file.read_bytes()).digest())
    return digest.hexdigest()[:_DIGITS]


def find_sources(app: App) -> dict[str, Path]:
    """Returns the program's source files by module name."""
    found, packages = dict[str, Path](), _packages(app)
    for name, module in [*sys.modules.items()]:
        top, path = name.partition(".")[0], getattr(module, "__file__", None)
        if top == "perdure" or not path or not path.endswith(".py"):
            continue
        file = Path(path).resolve()
        if (top in packages or is_users(str(file))) and file.is_file():
            found[name] = file
    return found


def _packages(app: App) -> set[str]:
    """Returns the top-level packages or modules that declare the handlers."""
    handlers = (each for service in app.services.values() for each in service.handlers.values())
    return {each.function.__module__.partition(".")[0] for each in handlers}
