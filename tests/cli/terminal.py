"""Runs ``perdure`` commands inside a test, and captures their output."""

import io
import json
from dataclasses import dataclass
from typing import Any

import pytest

from perdure.cli.main import run


@dataclass(frozen=True, slots=True)
class Done:
    """Exit code and output of a command."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """The JSON document on stdout."""
        return json.loads(self.out)

    @property
    def table(self) -> list[list[str]]:
        """The table rows on stdout. Columns are separated by at least two spaces."""
        return [
            [cell.strip() for cell in line.split("  ") if cell.strip()]
            for line in self.out.splitlines()
            if line.strip()
        ]


class Terminal:
    """Runs one command after the other."""

    def __init__(
        self, capture: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        self._capture = capture
        self._monkeypatch = monkeypatch

    def type(self, *arguments: str, answer: str | None = "") -> Done:
        """Runs a command. ``answer`` is the input for its question; None: stdin is closed."""
        stdin = None
        if answer is not None:
            stdin = io.TextIOWrapper(io.BytesIO(answer.encode()), encoding="utf-8")
        self._monkeypatch.setattr("sys.stdin", stdin)
        self._capture.readouterr()
        code = run(list(arguments))
        captured = self._capture.readouterr()
        return Done(code, captured.out, captured.err)
