"""PostgreSQL with its default settings, under which every commit is synced to disk."""

import os
import pwd
import shutil
import subprocess
import time
from pathlib import Path

from bench.processes import READY_SECONDS, BenchFailed, Process, SystemUnavailable
from bench.systems.base import System


def find(program: str) -> str:
    """Returns the path of a PostgreSQL program, found on PATH or where Debian installs it."""
    folders = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    found = shutil.which(program) or next(
        (path for folder in folders if (path := shutil.which(program, path=str(folder)))), None
    )
    if found is None:
        raise SystemUnavailable("PostgreSQL is not installed (Debian: apt-get install postgresql)")
    return found


def launch(system: System, port: int) -> str:
    """Starts or restarts PostgreSQL as one of a system's measured processes. Returns its URL."""
    data = system.folder / "postgres"
    user = "postgres" if os.geteuid() == 0 else ""  # PostgreSQL refuses to run as root
    if not data.exists():
        _initialize(data, user)
    command = [find("postgres"), "-D", str(data), "-p", str(port), "-h", "127.0.0.1", "-k", ""]
    if user:
        command = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", *command]
    server = Process(command, {}, system.folder / "postgres.log")
    system.measured.append(server)
    server.wait_listening(port)
    _wait_recovered(port)
    return f"postgresql://bench@127.0.0.1:{port}/postgres"


def _initialize(data: Path, user: str) -> None:
    data.mkdir(mode=0o700)
    if user:
        account = pwd.getpwnam(user)
        os.chown(data, account.pw_uid, account.pw_gid)
        for parent in data.parents:
            if parent.stat().st_uid == 0 and parent.stat().st_mode & 0o777 == 0o700:
                parent.chmod(0o711)
    result = subprocess.run(
        [find("initdb"), "-D", str(data), "-U", "bench", "-A", "trust", "-E", "UTF8"],
        capture_output=True,
        text=True,
        cwd="/",
        user=user or None,
        group=user or None,
        extra_groups=[] if user else None,
    )
    if result.returncode:
        raise BenchFailed(f"initdb: {result.stderr}")


def _wait_recovered(port: int) -> None:
    """Waits until PostgreSQL accepts clients: after a kill, it listens long before that."""
    command = [find("pg_isready"), "-h", "127.0.0.1", "-p", str(port)]
    deadline = time.perf_counter() + READY_SECONDS
    while subprocess.run(command, stdout=subprocess.DEVNULL).returncode:
        if time.perf_counter() > deadline:
            raise BenchFailed(f"PostgreSQL didn't recover within {READY_SECONDS:.0f} s")
        time.sleep(0.02)
