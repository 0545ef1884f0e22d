"""Rules of docs/STYLE.md that neither the linter nor the type checker can check.

Each test lists all breaches of one rule.
"""

import ast
import re
from collections.abc import Iterable, Iterator
from configparser import ConfigParser
from pathlib import Path

from tests.support.syntax import nodes, outline, python_files
from tools.repository import ROOT, SOURCES

FUNCTION_LINES_MAX = 60
# asyncio's private attributes and functions.
_ASYNCIO_INTERNALS = (
    "_(abort|aborting|aexit|args|callback|callbacks|cancel_and_wait|cancel_message|cancelled"
    "|children|coro|done|exception|exiting|fut_waiter|getters|log_traceback|must_cancel"
    "|on_completed_fut|on_task_done|on_timeout|parent_task|release_waiter|GatheringFuture.*)"
)


def report(breaches: Iterable[str]) -> None:
    """Fails if there are breaches, with all of them."""
    found = list(breaches)
    assert not found, "\n" + "\n".join(found)


def test_modules_have_a_docstring() -> None:
    report(
        f"{path}: say in a sentence what this module is for"
        for path in python_files(*SOURCES, "tests", "tools")
        if not outline(path).docstring and path.read_text()
    )


def test_functions_are_short() -> None:
    report(
        f"{path}:{function.line} {function.name}: {function.length} lines"
        for path in python_files(*SOURCES, "tests", "tools")
        for function in outline(path).functions
        if function.length > FUNCTION_LINES_MAX and not function.is_table
    )


def test_pure_modules_never_await() -> None:
    report(
        f"{path}:{item.lineno}: a pure module can't wait"
        for path in _pure_files()
        for item in nodes(path, if_contains="async|await")
        if isinstance(item, ast.AsyncFunctionDef | ast.Await)
    )


def _pure_files() -> Iterator[Path]:
    config = ConfigParser()
    config.read(ROOT / ".importlinter")
    for module in config["importlinter:contract:pure"]["source_modules"].split():
        name = module.removeprefix("perdure.").replace(".", "/")
        yield from python_files(name) or [ROOT / f"{name}.py"]


def test_sdk_reads_asyncio_internals_in_one_module() -> None:
    report(
        f"{path}:{line}: use {name} through sdk/runtime/asyncio_internals.py"
        for path in python_files("sdk", "embed", "ai")
        if path.name != "asyncio_internals.py"
        for line, name in _foreign_names(nodes(path, if_contains=rf'[."]{_ASYNCIO_INTERNALS}\b'))
        if re.fullmatch(_ASYNCIO_INTERNALS, name)
    )


def _foreign_names(items: list[ast.AST]) -> Iterator[tuple[int, str]]:
    """Yields a module's strings and attributes, except for the attributes that it defines."""
    own = {item.name for item in items if isinstance(item, ast.FunctionDef | ast.AsyncFunctionDef)}
    attributes = [item for item in items if isinstance(item, ast.Attribute)]
    on_self = [item for item in attributes if ast.unparse(item.value) == "self"]
    own |= {item.attr for item in on_self if isinstance(item.ctx, ast.Store)}
    for item in attributes:
        if item.attr not in own or item not in on_self:
            yield item.lineno, item.attr
    for item in items:
        if isinstance(item, ast.Constant) and isinstance(item.value, str) and item.value not in own:
            yield item.lineno, item.value


def test_broad_excepts_are_bulkheads() -> None:
    def breaches() -> Iterator[str]:
        for path in python_files(*SOURCES, "tools"):
            lines = path.read_text().splitlines()
            for item in nodes(path, if_contains=r"except(:|[^:]*Exception\b)"):
                if not isinstance(item, ast.ExceptHandler) or not _is_broad(item.type):
                    continue
                if item.type is not None and ast.unparse(item.body[-1]) == "raise":
                    continue
                comment = lines[item.lineno - 1].partition("#")[2].strip()
                if item.type is None or not comment.startswith("bulkhead: "):
                    yield f"{path}:{item.lineno}: name the exception, or the bulkhead"

    report(breaches())


def _is_broad(kind: ast.expr | None) -> bool:
    match kind:
        case None:
            return True
        case ast.Name():
            return kind.id in ("Exception", "BaseException")
        case ast.Tuple():
            return any(_is_broad(item) for item in kind.elts)
        case _:
            return False


def test_todo_comments_name_an_issue() -> None:
    report(
        f"{path}:{number}: name the issue"
        for path in python_files(*SOURCES, "tools")
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if "TODO" in line and "#" not in line.split("TODO", 1)[1]
    )


def test_tests_sleep_only_while_polling() -> None:
    """A sleep outside a loop guesses how long something takes, which makes a test flaky."""

    def breaches() -> Iterator[str]:
        for path in python_files("tests", "tools"):
            items = nodes(path, if_contains=r"time\.sleep")
            loops = [item for item in items if isinstance(item, ast.While | ast.For)]
            in_loops = {item for loop in loops for item in ast.walk(loop)}
            for item in items:
                if not isinstance(item, ast.Call) or item in in_loops:
                    continue
                if ast.unparse(item.func) == "time.sleep":
                    yield f"{path}:{item.lineno}: poll for a condition instead of sleeping"

    report(breaches())


def test_nothing_imports_a_test_module() -> None:
    files = python_files("tests", "tools", "bench")
    test_modules = {
        path.stem for path in (*files, *python_files("examples")) if path.name.startswith("test_")
    }
    report(
        f"{path} imports {name}: move the shared code to a module that has no tests"
        for path in files
        for name in sorted(outline(path).imports)
        if not name.startswith("perdure.") and test_modules.intersection(name.split("."))
    )
