"""Runs ``restate``, Restate's own command line tool, against the server under test."""

import os
import re
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services import install_packages, nodejs_binary
from tests.support.polling import DEADLINE_SECONDS

_FOLDER = Path(__file__).parent / "cli"
_SCRIPT = _FOLDER / "node_modules" / "@restatedev" / "restate" / "lib" / "index.js"
_EDITOR = """#!{python}
import pathlib, sys, urllib.request
path = pathlib.Path(sys.argv[1])
text = path.read_text()
{changes}
path.write_text(text)
"""
_ANSI_STYLES = re.compile(r"\x1b\[[0-9;]*m")


@dataclass(frozen=True, slots=True)
class CommandResult:
    """Result of a command. ``text`` is standard output and standard error, without styles."""

    exit_code: int
    output: str
    text: str

    def rows(self) -> list[list[str]]:
        """Returns the words of each line that isn't empty."""
        return [line.split() for line in self.text.splitlines() if line.strip()]

    def row(self, *first_words: str) -> list[str]:
        """Finds the first line that begins with these words, and returns the words after them."""
        for words in self.rows():
            if words[: len(first_words)] == list(first_words):
                return words[len(first_words) :]
        raise AssertionError(f"no line begins with {' '.join(first_words)!r}:\n{self.text}")


class CommandLine:
    """Runs ``restate --yes …`` with its configuration in ``home``.

    ``environment``: variables to add or replace.
    """

    def __init__(
        self, server: Server, home: Path, environment: Mapping[str, str] | None = None
    ) -> None:
        install_packages(_FOLDER)
        self._home = home
        self._environment = {
            **os.environ,
            "RESTATE_ADMIN_URL": server.admin.url,
            "RESTATE_INGRESS_URL": server.ingress.url,
            "RESTATE_CLI_CONFIG_HOME": str(home),
            "DO_NOT_TRACK": "1",
            "NO_COLOR": "1",
            "NODE_NO_WARNINGS": "1",
            **(environment or {}),
        }

    def run(self, *arguments: str) -> CommandResult:
        """Runs a command that must succeed."""
        result = self.run_unchecked(*arguments)
        assert result.exit_code == 0, result.text
        return result

    def run_failing(self, *arguments: str) -> CommandResult:
        """Runs a command that must fail with exit code 1."""
        result = self.run_unchecked(*arguments)
        assert result.exit_code == 1, result.text
        return result

    def run_unchecked(self, *arguments: str) -> CommandResult:
        """Runs a command that may fail."""
        done = subprocess.run(
            [str(nodejs_binary()), str(_SCRIPT), "--yes", *arguments],
            cwd=self._home,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=DEADLINE_SECONDS,
            check=False,
        )
        text = _ANSI_STYLES.sub("", done.stdout + done.stderr)
        return CommandResult(done.returncode, done.stdout, text)

    def run_with_editor(self, changes: str, *arguments: str) -> CommandResult:
        """Runs a command that opens an editor, and must succeed.

        ``changes`` are Python statements that edit the file's content, the variable ``text``.
        """
        editor = self._home / "editor"
        editor.write_text(_EDITOR.format(python=sys.executable, changes=changes))
        editor.chmod(0o755)
        self._environment["VISUAL"] = str(editor)
        try:
            return self.run(*arguments)
        finally:
            del self._environment["VISUAL"]
