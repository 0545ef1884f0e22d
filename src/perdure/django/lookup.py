"""Finds a task by its name, which defaults to its dotted path."""

import ast
import sys
from dataclasses import MISSING, fields
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NoReturn

from django.apps import apps
from django.utils.module_loading import autodiscover_modules, import_string

from perdure.django.declarations import named_tasks
from perdure.django.tasks_api import Task, set_fields


def find_task(name: str) -> Any:
    """Returns the task with the given name or dotted path.

    Raises:
        LookupError: There is no such task, or its module can't be imported.
    """
    try:
        return _import_task(named_tasks.get(name, name))
    except LookupError:
        try:
            autodiscover_modules("tasks")  # only workers have done this at startup
        except Exception as error:  # bulkhead: importing runs the project's code
            raise LookupError(f"this project has no task {name}: {error!r}") from error
        if name not in named_tasks:
            raise
    return _import_task(named_tasks[name])


def restore_task(path: str, **changes: Any) -> Any:
    """Returns a copy of the task at ``path``, with ``changes`` applied to its fields.

    This works even if the task or its queue has been removed since it was enqueued. A missing task
    gets a placeholder function that raises ``LookupError``.
    """
    try:
        found = find_task(path)
    except LookupError as error:
        kind = Task
        values = {each.name: each.default for each in fields(Task) if each.default is not MISSING}
        values["func"] = _make_missing(path, str(error), error.__cause__)
    else:
        kind, values = type(found), {each.name: getattr(found, each.name) for each in fields(found)}
    task = object.__new__(kind)  # the constructor would validate against the current settings
    set_fields(task, **values | changes)
    return task


def _import_task(path: str) -> Any:
    """Imports a task by its dotted path.

    The path comes from the caller and can't be trusted, so a module is imported only if it belongs
    to an installed app, or if its source declares this task.
    """
    module, _, name = path.rpartition(".")
    if not (
        module in sys.modules or apps.get_containing_app_config(path) or _declares(module, name)
    ):
        raise LookupError(
            f"this project has no task {path}. If it hasn't been renamed or removed, move it to "
            "an app in INSTALLED_APPS"
        )
    try:
        found = import_string(path)
    except (Exception, SystemExit) as error:  # bulkhead: importing runs the project's code
        raise LookupError(f"this project has no task {path}: {error!r}") from error
    if not isinstance(found, Task):
        raise LookupError(f"this project has no task {path}: that name isn't a Task")
    return found


def _make_missing(path: str, message: str, cause: BaseException | None) -> Any:
    def missing(*_: Any, **__: Any) -> NoReturn:
        raise LookupError(message) from cause

    missing.__module__, _, missing.__name__ = path.rpartition(".")
    missing.__qualname__ = missing.__name__
    return missing


def _declares(module: str, name: str) -> bool:
    """Guesses from a module's source whether ``name`` is a task, without importing the module.

    It looks for a function of that name with a decorator that contains the text "task".
    """
    try:
        source = _find_source(module)
        nodes = ast.walk(ast.parse(source.read_bytes())) if source is not None else ()
    except (ImportError, OSError, SyntaxError, ValueError):
        return False
    return any(
        "task" in ast.unparse(decorator).lower()
        for node in nodes
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name == name
        for decorator in node.decorator_list
    )


def _find_source(module: str) -> Path | None:
    top, *parts = module.split(".")
    spec = find_spec(top) if all(map(str.isidentifier, [top, *parts])) else None
    if spec is None:
        return None
    if not parts:
        return Path(spec.origin) if spec.origin else None
    places = (Path(folder, *parts) for folder in spec.submodule_search_locations or ())
    files = (file for each in places for file in (each / "__init__.py", each.with_suffix(".py")))
    return next(filter(Path.is_file, files), None)
