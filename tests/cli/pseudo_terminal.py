"""Runs a ``perdure`` command on a pseudo-terminal, where it may ask questions."""

import os
import subprocess
import sys
from contextlib import suppress

import pytest

_DEADLINE_S = 60


def type_at_terminal(*arguments: str, answer: str, **redirections: int) -> tuple[int, str]:
    """Returns the exit code and the screen. ``redirections`` replace ``stdin`` or ``stderr``."""
    keyboard, terminal = pytest.importorskip("pty", reason="there are no terminals").openpty()
    os.write(keyboard, f"{answer}\n".encode())
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), terminal) | redirections
    with subprocess.Popen([sys.executable, "-m", "perdure", *arguments], **streams) as process:
        os.close(terminal)
        screen = b""
        with suppress(OSError):  # Linux reports the end of a terminal this way
            while chunk := os.read(keyboard, 4096):
                screen += chunk
        code = process.wait(_DEADLINE_S)
    os.close(keyboard)
    return code, screen.decode()
