"""Syntax trees of Python files. All tests of a process share them: parsing takes seconds."""

import ast
import gc
from functools import cache
from pathlib import Path


@cache
def nodes(path: Path) -> tuple[ast.AST, ...]:
    """Returns the syntax tree of a file, its module first, and the other nodes in any order."""
    was_collecting = gc.isenabled()
    gc.disable()  # a tree has no garbage, and searching it takes longer than parsing
    try:
        return (*ast.walk(ast.parse(path.read_text(), filename=str(path))),)
    finally:
        if was_collecting:
            gc.enable()
