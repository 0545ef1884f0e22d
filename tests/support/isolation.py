"""Keeps a test run independent of the shell that started it, and cleans up after it."""

import os
import resource
import shutil
import signal
import subprocess
import time
from contextlib import suppress

# Variables that configure perdure, the examples, or libraries that the tests use.
_REMOVED_PREFIXES = (
    *("PERDURE_", "RESTATE_", "OTEL_", "AWS_", "DJANGO_", "PG", "ETCD_"),
    *("AZURE_", "GOOGLE_", "OPENAI_", "LANGCHAIN_", "LANGSMITH_", "BANK_"),
)
_REMOVED = {
    *("DATABASE_URL", "HOST", "MODEL", "PORT", "STEPS_FILE", "STREAMS_URL"),
    *("COLUMNS", "LINES", "NO_COLOR", "FORCE_COLOR", "KUBERNETES_SERVICE_HOST"),
    *("PYTHONASYNCIODEBUG", "PYTHONDEVMODE", "PYTHONOPTIMIZE", "PYTHONWARNINGS"),
}
# `make compat` uses these to select the server under test.
_KEPT = {"PERDURE_UNDER_TEST", "PERDURE_REFERENCE_SERVER"}
_FIXED = {
    "AWS_EC2_METADATA_DISABLED": "true",
    "PYTHONUNBUFFERED": "1",  # tests read the output of running processes
    "TERM": "xterm",
}
_LOOPBACK = "localhost,127.0.0.1,::1"
_SIGNALS = (
    *(signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT),
    *(signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGCHLD),
)
_GRACE_SECONDS = 5.0
# Linux's default. The 256 of macOS are too few for tests that open a hundred connections.
_OPEN_FILES_MIN = 1024


def reset_inherited_state() -> None:
    """Resets what child processes inherit: signals, the umask, limits and the environment.

    For example, a shell starts background jobs with SIGINT ignored. Without a reset, a test could
    not stop its server with Ctrl-C.
    """
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for number in _SIGNALS:
        if signal.getsignal(number) == signal.SIG_IGN:
            is_interrupt = number == signal.SIGINT
            signal.signal(number, signal.default_int_handler if is_interrupt else signal.SIG_DFL)
    os.umask(0o022)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < _OPEN_FILES_MIN:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(_OPEN_FILES_MIN, hard), hard))
    for name in os.environ.keys() - _KEPT:
        if name in _REMOVED or name.startswith(_REMOVED_PREFIXES):
            del os.environ[name]
    os.environ.update(_FIXED)
    # Package managers may need a proxy, but requests to the tests' own servers must bypass it.
    if any(name.lower() in ("http_proxy", "https_proxy", "all_proxy") for name in os.environ):
        exempt = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
        exempt = f"{exempt},{_LOOPBACK}" if exempt else _LOOPBACK
        os.environ.update(no_proxy=exempt, NO_PROXY=exempt)


def stop_children() -> None:
    """Stops the child processes that are still running, typically because a test failed.

    SIGTERM comes first, so that a server can stop its own child processes.
    """
    children = _children()
    for number in (signal.SIGTERM, signal.SIGKILL):
        for pid in filter(_is_running, children):
            with suppress(ProcessLookupError):
                (os.killpg if os.getpgid(pid) == pid else os.kill)(pid, number)
        deadline = time.monotonic() + _GRACE_SECONDS
        while any(map(_is_running, children)) and time.monotonic() < deadline:
            time.sleep(0.05)


def _children() -> list[int]:
    """Lists this process's children, except the helpers that ``multiprocessing`` stops itself."""
    if shutil.which("ps") is None:
        return []
    command = ["ps", "-A", "-ww", "-o", "pid=", "-o", "ppid=", "-o", "args="]
    listing = subprocess.run(command, capture_output=True, check=False).stdout
    rows = (line.split() for line in listing.splitlines() if b"multiprocessing" not in line)
    return [int(pid) for pid, parent, *_ in rows if int(parent) == os.getpid()]


def _is_running(pid: int) -> bool:
    try:
        return os.waitpid(pid, os.WNOHANG) == (0, 0)
    except ChildProcessError:  # it has exited and was reaped
        return False
