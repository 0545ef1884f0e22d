"""Runs a ``perdure`` command to its end, in a child process."""

import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support.child_process import ROOT, clean_environment
from tests.support.polling import DEADLINE_SECONDS

PERDURE = (sys.executable, "-m", "perdure")


def run_perdure(
    *words: str | Path,
    environment: Mapping[str, str] | None = None,
    cwd: Path = ROOT,
    command: Sequence[str] = PERDURE,
    code: int | None = 0,
    timeout: float = DEADLINE_SECONDS,
) -> subprocess.CompletedProcess[str]:
    """Runs a command, and checks that it exits with ``code``, unless that is None.

    The command sees only the settings in ``environment``. ``command`` replaces ``perdure``, for
    example with an older release. Coroutines call this through ``asyncio.to_thread``.
    """
    done = subprocess.run(
        [*command, *words],
        cwd=cwd,
        env={**clean_environment(), **(environment or {})},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
    )
    assert code in (None, done.returncode), (words, done.returncode, done.stdout, done.stderr)
    return done
