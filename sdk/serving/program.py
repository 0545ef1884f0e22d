"""Loads a Python program for its services."""

import importlib
import sys
import traceback
from pathlib import Path

from perdure.sdk.runtime.logs import filter_all_handlers
from perdure.sdk.serving.app import App, find_app
from perdure.sdk.serving.program_finder import ProgramFinder
from perdure.sdk.source_location import find_raising_line

_OURS = str(Path(__file__).parents[2])
_IMPORT = str(Path(importlib.__file__).parent)


class UnusableProgram(ValueError):
    """A program can't be found, or has nothing to serve."""


def load_app(program: str) -> App:
    """Imports a file (``shop.py``) or a module (``shop``), and returns its services.

    ``shop:app`` names an ``App`` in it.

    Raises:
        UnusableProgram: there is no such file, module or App, it declares no services, or it ends
            the process.
    """
    path, _, name = program.partition(":")
    finder = ProgramFinder()
    finder.install()
    finder.add_folder(Path.cwd())
    file = Path(path).resolve() if path.endswith(".py") else _find_hidden(path)
    try:
        if file is None:
            module = _import_module(path)
        elif file.is_file():
            module = importlib.import_module(finder.name(file))
        else:
            raise UnusableProgram(f"{path} doesn't exist")
    except SystemExit as end:  # commands would end with its code, as if all was well
        text = end.code if isinstance(end.code, str) else f"exit code {end.code or 0}"
        raise UnusableProgram(
            f"{find_raising_line(end)} exits the process while {path} is being imported: {text}. "
            'Move script code under `if __name__ == "__main__":`'
        ) from end
    filter_all_handlers()
    app = getattr(module, name, None) if name else find_app(module)
    if not isinstance(app, App):
        raise UnusableProgram(f"{path} has no App named {name}")
    if not app.services:
        raise UnusableProgram(
            f'{path} declares no services: create one with shop = Service("Shop"), and decorate a '
            "function with @shop.handler"
        )
    return app


def load_for_command(program: str) -> App:
    """Does the same for commands that end if the program fails.

    Raises:
        UnusableProgram: for the reasons above, or with the traceback of the program.
    """
    try:
        return load_app(program)
    except UnusableProgram:
        raise
    except Exception as error:  # bulkhead: any mistake in the user's program
        text = f"{program} can't be loaded:\n{describe_failure(error)}"
        raise UnusableProgram(text) from error


def describe_failure(error: BaseException) -> str:
    """Returns the traceback of a program without the lines of perdure and of the import."""
    found = traceback.TracebackException.from_exception(error)
    lines = [line for line in found.stack if not line.filename.startswith((_OURS, _IMPORT, "<"))]
    found.stack = traceback.StackSummary.from_list(lines)
    return "".join(found.format()).rstrip()


def _import_module(name: str) -> object:
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name != name.partition(".")[0]:
            raise
        raise UnusableProgram(
            f"no module named {name} was found: check the name, or pass the path of its file"
        ) from error


def _find_hidden(name: str) -> Path | None:
    """Returns the file of a module whose name belongs to the standard library, if there is one."""
    if name.partition(".")[0] not in sys.stdlib_module_names:
        return None
    place = Path.cwd().joinpath(*name.split("."))
    files = (place / "__init__.py", place.with_name(f"{place.name}.py"))
    return next((file for file in files if file.is_file()), None)
