"""A test run ignores the state that it inherits, and leaves no processes behind."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tools.repository import ROOT

_TESTS = """
import os, resource, signal, subprocess, sys
from pathlib import Path

def test_inherited_state():
    assert "PERDURE_BASE_DIR" not in os.environ
    assert os.umask(0o022) == 0o022
    assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] == 1024
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        child = subprocess.Popen(["sleep", "60"])
        child.send_signal(number)
        assert child.wait(20) == -number

def test_failure():
    Path("pid").write_text(str(subprocess.Popen(["sleep", "60"]).pid))
    assert False
"""
_START = """
import os, resource, signal, sys
signal.signal(signal.SIGINT, signal.SIG_IGN)
signal.signal(signal.SIGHUP, signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.umask(0o077)
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 1024))
os.execv(sys.executable, [sys.executable, "-m", "pytest", "-q", "-p", "tests.conftest"])
"""


def test_run_resets_inherited_state_and_stops_leftover_processes(tmp_path: Path) -> None:
    (tmp_path / "test_inner.py").write_text(_TESTS)
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PERDURE_BASE_DIR": str(tmp_path)}
    done = subprocess.run(
        [sys.executable, "-c", _START],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )

    assert "1 failed, 1 passed" in done.stdout, done.stdout + done.stderr
    if shutil.which("ps") is None:
        pytest.skip("ps is not installed")
    with pytest.raises(ProcessLookupError):
        os.kill(int((tmp_path / "pid").read_text()), 0)
