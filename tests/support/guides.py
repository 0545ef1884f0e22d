"""Runs the code blocks of the manual as they are printed."""

import ast
import asyncio
import re
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import datetime
from importlib.machinery import SourceFileLoader
from importlib.util import module_from_spec, spec_from_loader
from textwrap import indent
from types import ModuleType
from typing import Annotated, Any

import fastapi
import httpx
import pytest
from fastapi.responses import StreamingResponse
from tools.repository import ROOT

import perdure
from perdure import (
    Service,
    StepFailed,
    step,
)

_BLOCK = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)
_ADDRESS = re.compile(r"http://localhost:\d+|https://api\.example\.com")
_FOLDER = ROOT / "docs/python"
_IMPORTS = {
    **{name: getattr(perdure, name) for name in perdure.__all__},
    **{name: getattr(fastapi, name) for name in ("FastAPI", "Header", "Request")},
    **{module.__name__: module for module in (asyncio, httpx, perdure)},
    "Annotated": Annotated,
    "AsyncIterator": AsyncIterator,
    "StreamingResponse": StreamingResponse,
    "asynccontextmanager": asynccontextmanager,
    "datetime": datetime,
}


def find_block(page: str, text: str, body: str = "...") -> str:
    """Returns the only Python block that contains `text`. `page` is relative to docs/python.

    `body` is the statement to use where the block leaves a `...` for the reader to fill in.
    """
    (block,) = (each for each in _BLOCK.findall((_FOLDER / page).read_text()) if text in each)
    return block.replace(" ...\n", f" {body}\n")


class Guide:
    """Executes the code blocks of a page in one module, which has the imports that they omit."""

    def __init__(self, page: str, module: ModuleType) -> None:
        self._page = page
        self.names = vars(module)
        self.names |= _IMPORTS | {"shop": Service("Shop", elsewhere=True)}

    def __getattr__(self, name: str) -> Any:
        return self.names[name]

    def run(self, text: str, url: str = "", body: str = "...", **names: Any) -> Any:
        """Runs the only block that contains `text`. If the block awaits, returns a coroutine.

        `url` replaces the address of the server, and `names` are those that the block assumes.
        """
        block = find_block(self._page, text, body)
        assert bool(url) == bool(_ADDRESS.search(block))
        self.names |= names
        source = _ADDRESS.sub(url, block)
        code = compile(source, _FOLDER / self._page, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        return eval(code, self.names)

    def define(
        self, signature: str, text: str, then: str = "", body: str = "...", **names: Any
    ) -> Any:
        """Returns an async function whose body is a block, followed by the statement `then`."""
        source = indent(find_block(self._page, text, body) + then, "    ")
        self.names |= names
        exec(f"async def {signature}:\n{source}", self.names)
        return self.names[signature.partition("(")[0]]

    def add_steps(self, *names: str) -> list[str]:
        """Defines steps that a block assumes. Returns a list that records their calls."""
        calls: list[str] = []

        def define(name: str) -> None:
            async def record(*arguments: str) -> None:
                calls.append(name)

            self.names[name] = step(record, name=name)

        for name in names:
            define(name)
        return calls

    def add_checkout(self) -> Any:
        """Adds a handler that calls the step `charge`, and catches its failure."""

        async def checkout() -> str:
            try:
                return str(await self.charge("4242", 990))
            except StepFailed:
                return "step failed"

        return self.shop.handler(checkout)


Open = Callable[[str], Guide]


@pytest.fixture
def open_guide(monkeypatch: pytest.MonkeyPatch) -> Open:
    monkeypatch.setattr("perdure.sdk.api.handlers.declared", [])  # isolates the examples' services

    def open_page(page: str) -> Guide:
        # Python 3.15 warns when it formats a traceback through a module without a loader.
        module = module_from_spec(spec_from_loader("guide", SourceFileLoader("guide", page)))
        monkeypatch.setitem(sys.modules, module.__name__, module)
        return Guide(page, module)

    return open_page
