"""Child processes that write to a log file and can be restarted."""

import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from tests.support.polling import DEADLINE_SECONDS, until
from tests.support.ports import is_listening

ROOT = Path(__file__).resolve().parents[2]
# A server waits up to a minute for running requests, and then hands over partitions.
SHUTDOWN_SECONDS = 120.0


class ProcessFailed(AssertionError):
    """A process ended by itself, or didn't stop in time."""


def clean_environment() -> dict[str, str]:
    """Returns the environment without settings of a server, which tests choose themselves."""
    prefixes = ("PERDURE_", "RESTATE_")
    return {name: value for name, value in os.environ.items() if not name.startswith(prefixes)}


@dataclass(slots=True)
class ManagedProcess:
    """A child process with a log file, which can be restarted. ``with`` closes it."""

    name: str
    command: Sequence[str]
    log_path: Path
    environment: dict[str, str] = field(default_factory=dict[str, str])
    process: subprocess.Popen[bytes] | None = None
    starts: int = 0
    cwd: Path = ROOT
    has_own_group: bool = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def process_id(self) -> int:
        return self.check_alive().pid

    def start(self, stdout: int | None = None, stderr: int | None = None) -> None:
        """Starts the process. Its output goes to the log unless it is redirected here."""
        assert not self.is_running, f"{self.name} is already running"
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                self.command,
                cwd=self.cwd,
                env={**clean_environment(), **self.environment},
                stdout=stdout or log,
                stderr=stderr or log,
                stdin=subprocess.DEVNULL,
                start_new_session=self.has_own_group,
            )
        self.starts += 1

    def start_and_read_line(self, stderr: int | None = None) -> str:
        """Starts the process, and returns its first line on stdout, which reports that it's ready.

        Further output stays in a pipe, so the process must not print much.
        """
        ManagedProcess.start(self, subprocess.PIPE, stderr)  # An override may call this method.
        assert self.process is not None and self.process.stdout is not None
        if not (line := self.process.stdout.readline()):
            raise ProcessFailed(f"{self.name} ended with code {self.wait_exit()}{self.log_tail()}")
        return line.decode()

    def kill(self) -> None:
        """Kills the process. Fails if it had ended by itself."""
        self.check_alive()
        self.close()

    def terminate(self, timeout_seconds: float = SHUTDOWN_SECONDS) -> int:
        """Sends SIGTERM, waits for the end, and returns the exit code."""
        process = self.check_alive()
        process.send_signal(signal.SIGTERM)
        return self.wait_exit(timeout_seconds)

    def wait_exit(self, timeout_seconds: float = SHUTDOWN_SECONDS) -> int:
        """Waits until the process ends by itself, and returns the exit code."""
        assert self.process is not None, f"{self.name} isn't running"
        try:
            code = self.process.wait(timeout_seconds)
        except subprocess.TimeoutExpired as error:
            raise ProcessFailed(f"{self.name} is still running{self.log_tail()}") from error
        self.close()
        return code

    def check_alive(self) -> subprocess.Popen[bytes]:
        """Returns the running process.

        Raises:
            ProcessFailed: the process ended by itself.
        """
        assert self.process is not None, f"{self.name} isn't running"
        if (code := self.process.poll()) is not None:
            raise ProcessFailed(f"{self.name} ended by itself with code {code}{self.log_tail()}")
        return self.process

    def exit_code(self) -> int | None:
        """Returns the exit code if the process has ended; it can be started again then. None if
        it runs."""
        assert self.process is not None, f"{self.name} isn't running"
        if (code := self.process.poll()) is not None:
            self.close()
        return code

    def stop(self) -> None:
        """Gives the process ten seconds to shut down, and then kills it."""
        with suppress(ProcessFailed):
            self.terminate(10)
        self.close()

    def close(self) -> None:
        """Kills the process if it still runs."""
        if self.process is not None:
            if self.has_own_group and self.is_running:
                os.killpg(self.process.pid, signal.SIGKILL)
            with self.process:  # which closes its pipes, and waits
                self.process.kill()
            self.process = None

    def log_tail(self, line_count: int = 40) -> str:
        """Returns the last lines of the log, for error messages."""
        lines = self.log_path.read_text(errors="replace").splitlines()[-line_count:]
        return "".join(f"\n  {self.name}| {line}" for line in lines)


class ChildProcess(ManagedProcess):
    """A command in its own process group, as a shell starts it. ``kill`` ends the whole group."""

    def __init__(
        self, command: Sequence[str], environment: Mapping[str, str], log: Path, cwd: Path
    ) -> None:
        super().__init__(log.stem, command, log, dict(environment), cwd=cwd, has_own_group=True)
        self.log = log

    def kill(self) -> None:
        self.close()


async def wait_listening(
    process: ManagedProcess, port: int, timeout_seconds: float = DEADLINE_SECONDS
) -> None:
    """Waits until a process accepts connections on its port."""
    await until(
        lambda: process.check_alive() and is_listening(port),
        what=f"{process.name} listens on port {port}",
        details=process.log_tail,
        timeout=timeout_seconds,
    )
