"""Parses the repository's Python files for the tests that check them.

Only outlines are cached. The syntax trees of all files have millions of nodes, which would make
every garbage collection take seconds.
"""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

from tools.repository import ROOT

_BLOCKS = ("body", "orelse", "finalbody", "handlers", "cases")
_INSTALLED = {"node_modules", ".cache"}  # The benchmarks install other systems in bench/.cache.


class Function(NamedTuple):
    name: str
    line: int
    length: int
    is_table: bool
    """Whether the function is one ``match`` that has a single statement for each case."""


class Outline(NamedTuple):
    """What a module imports and defines, at any depth."""

    docstring: str | None
    imports: set[str]
    """Dotted names: ``from a import b`` is listed as ``a.b``."""
    functions: list[Function]
    base_classes: set[str]


@cache
def python_files(*folders: str) -> list[Path]:
    """Returns the Python files below some folders, except for generated and installed ones."""
    return [
        path
        for folder in folders
        for path in sorted((ROOT / folder).rglob("*.py"))
        if "_pb2" not in path.name and not is_installed(path)
    ]


def is_installed(path: Path) -> bool:
    """Returns whether a file in the checkout belongs to another project."""
    return not _INSTALLED.isdisjoint(path.relative_to(ROOT).parts)


def parse(path: Path) -> ast.Module:
    return ast.parse(path.read_bytes(), filename=str(path))


def nodes(path: Path, if_contains: str = "") -> list[ast.AST]:
    """Returns all syntax nodes of a file, or none if its text lacks the pattern ``if_contains``."""
    return list(ast.walk(parse(path))) if re.search(if_contains, path.read_text()) else []


def nested_statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yields the statements and clauses directly inside a node, skipping its expressions."""
    for block in _BLOCKS:
        yield from getattr(node, block, ())


@cache
def outline(path: Path) -> Outline:
    tree = parse(path)
    result = Outline(ast.get_docstring(tree), set(), [], set())
    statements = list(tree.body)
    for item in statements:  # grows during the loop
        statements.extend(nested_statements(item))
        if isinstance(item, ast.Import):
            result.imports.update(alias.name for alias in item.names)
        elif isinstance(item, ast.ImportFrom):
            result.imports.update(f"{item.module}.{alias.name}" for alias in item.names)
        elif isinstance(item, (ast.FunctionDef, ast.AsyncFunctionDef)):
            length = item.end_lineno - item.lineno + 1
            result.functions.append(Function(item.name, item.lineno, length, _is_table(item)))
        elif isinstance(item, ast.ClassDef):
            result.base_classes.update(base.id for base in item.bases if isinstance(base, ast.Name))
    return result


def _is_table(function: ast.FunctionDef | ast.AsyncFunctionDef) -> bool:
    match function.body[ast.get_docstring(function) is not None :]:
        case [ast.Match(cases=cases)] | [ast.Match(cases=cases), ast.Return()]:
            return all(len(case.body) == 1 for case in cases)
        case _:
            return False
