"""Starts a node from the command line, in its own process."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Generator
from pathlib import Path
from typing import IO

ROOT = Path(__file__).resolve().parents[2]


@contextlib.contextmanager
def running(log: Path, *words: str) -> Generator[tuple[subprocess.Popen[str], str], None, None]:
    """Starts a process, and returns it with its first line on stdout."""
    environment = {name: value for name, value in os.environ.items() if "PERDURE" not in name}
    with (
        log.open("w") as stderr,
        subprocess.Popen(
            [sys.executable, "-m", *words],
            cwd=ROOT,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
        ) as process,
    ):
        stdout: IO[str] | None = process.stdout
        assert stdout is not None
        try:
            line = stdout.readline()
            assert line, log.read_text()
            yield process, line
        finally:
            process.kill()


def node_words(verb: str, folder: Path) -> list[str]:
    addresses = ("--ingress-address", "--admin-address", "--bind-address")
    flags = [word for flag in addresses for word in (flag, "127.0.0.1:0")]
    return ["perdure", verb, "--json", "--base-dir", str(folder / "data"), *flags]
