"""The real processes of a crash test: a perdure server and the interpreter service.

Each keeps its ports over restarts.
"""

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

from tests.process.calls import NoResponse, post_json, request
from tests.support.polling import next_pause
from tests.support.ports import free_port

ROOT = Path(__file__).resolve().parents[2]
# Exit codes of the command.
EXIT_CONFIGURATION = 3
EXIT_START = 4
# A server waits up to a minute for running requests, and then hands over partitions.
SHUTDOWN_SECONDS = 120.0

T = TypeVar("T")


class ProcessFailed(AssertionError):
    """A process ended by itself, or didn't start or stop in time."""


def clean_environment() -> dict[str, str]:
    """Returns the environment without settings of a server, which tests choose themselves."""
    prefixes = ("PERDURE_", "RESTATE_")
    return {name: value for name, value in os.environ.items() if not name.startswith(prefixes)}


@dataclass(slots=True)
class ManagedProcess:
    """A child process with a log file, which can be restarted."""

    name: str
    command: Sequence[str]
    log_path: Path
    environment: dict[str, str] = field(default_factory=dict[str, str])
    process: subprocess.Popen[bytes] | None = None
    starts: int = 0

    def start(self) -> None:
        assert self.process is None, f"{self.name} runs already"
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                self.command,
                cwd=ROOT,
                env={**clean_environment(), **self.environment},
                stdout=log,
                stderr=log,
                stdin=subprocess.DEVNULL,
            )
        self.starts += 1

    def kill(self) -> None:
        """Kills the process. Fails if it had ended by itself."""
        process = self.check_alive()
        process.kill()
        process.wait()
        self.process = None

    def terminate(self, timeout_seconds: float = SHUTDOWN_SECONDS) -> int:
        """Sends SIGTERM, waits for the end, and returns the exit code."""
        process = self.check_alive()
        process.send_signal(signal.SIGTERM)
        return self.wait_exit(timeout_seconds)

    def wait_exit(self, timeout_seconds: float = SHUTDOWN_SECONDS) -> int:
        """Waits until the process ends by itself, and returns the exit code."""
        assert self.process is not None, f"{self.name} doesn't run"
        try:
            code = self.process.wait(timeout_seconds)
        except subprocess.TimeoutExpired as error:
            raise ProcessFailed(f"{self.name} goes on{self.log_tail()}") from error
        self.process = None
        return code

    def check_alive(self) -> subprocess.Popen[bytes]:
        """Returns the running process.

        Raises:
            ProcessFailed: the process ended by itself.
        """
        assert self.process is not None, f"{self.name} doesn't run"
        if (code := self.process.poll()) is not None:
            raise ProcessFailed(f"{self.name} ended by itself with code {code}{self.log_tail()}")
        return self.process

    def exit_code(self) -> int | None:
        """Returns the exit code if the process has ended; it can be started again then. None if
        it runs."""
        assert self.process is not None, f"{self.name} doesn't run"
        if (code := self.process.poll()) is not None:
            self.process = None
        return code

    def close(self) -> None:
        """Kills the process if it still runs."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    def log_tail(self, line_count: int = 40) -> str:
        """Returns the last lines of the log, for error messages."""
        lines = self.log_path.read_text(errors="replace").splitlines()[-line_count:]
        return "".join(f"\n  {self.name}| {line}" for line in lines)


class ServerProcess(ManagedProcess):
    """A perdure server with its data directory."""

    def __init__(
        self, folder: Path, *, command: Sequence[str] | None = None, flags: Sequence[str] = ()
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.base_dir = folder / "data"
        self.ingress_port = free_port()
        self.admin_port = free_port()
        launch = command or (sys.executable, "-m", "perdure")
        super().__init__(
            "server",
            [*launch, "server", "--base-dir", str(self.base_dir), "--node-name", "n1", *flags],
            folder / "server.log",
            {
                "PERDURE_INGRESS__BIND_ADDRESS": f"127.0.0.1:{self.ingress_port}",
                "PERDURE_ADMIN__BIND_ADDRESS": f"127.0.0.1:{self.admin_port}",
                "PERDURE_BIND_ADDRESS": "127.0.0.1:0",
            },
        )

    @property
    def data(self) -> Path:
        """The node's folder in the base directory."""
        return self.base_dir / "n1"

    async def wait_healthy(
        self, timeout_seconds: float = 20.0, admin_statuses: tuple[int, ...] = (200,)
    ) -> float:
        """Waits until ingress and admin API are healthy. Returns the seconds that it took."""

        async def is_healthy() -> bool:
            self.check_alive()
            try:
                ingress = await request(self.ingress_port, "GET", "/restate/health")
                admin = await request(self.admin_port, "GET", "/health")
            except NoResponse:
                return False
            return ingress.status == 200 and admin.status in admin_statuses

        started = time.monotonic()
        await watch(
            is_healthy,
            bool,
            timeout_seconds,
            lambda _: f"the server doesn't become healthy{self.log_tail()}",
        )
        return time.monotonic() - started

    async def register(self, service_port: int, *, use_http_11: bool = False) -> None:
        """Registers a service endpoint on this machine."""
        document = {"uri": f"http://127.0.0.1:{service_port}", "use_http_11": use_http_11}
        response = await post_json(self.admin_port, "/deployments", document)
        assert response.status in (200, 201), (response, self.log_tail())


class InterpreterProcess(ManagedProcess):
    """The interpreter service (interpreter.py), with its ledger."""

    def __init__(self, folder: Path) -> None:
        self.port = free_port()
        self.ledger_path = folder / "ledger"
        module = [sys.executable, "-m", "tests.process.interpreter"]
        super().__init__(
            "service",
            [*module, "--port", str(self.port), "--ledger", str(self.ledger_path)],
            folder / "service.log",
        )


async def wait_listening(process: ManagedProcess, port: int, timeout_seconds: float = 20.0) -> None:
    """Waits until a process accepts connections on its port."""

    async def is_listening() -> bool:
        process.check_alive()
        try:
            _, writer = await asyncio.open_connection("127.0.0.1", port)
        except OSError:
            return False
        writer.close()
        return True

    await watch(is_listening, bool, timeout_seconds, lambda _: f"no listener{process.log_tail()}")


async def watch(
    read: Callable[[], Awaitable[T]],
    is_done: Callable[[T], bool],
    timeout_seconds: float,
    describe: Callable[[T], str],
) -> T:
    """Polls until ``is_done`` accepts the value that ``read`` returns, and returns it.

    After the timeout it fails with the text of ``describe``.
    """
    started = time.monotonic()
    while not is_done(seen := await read()):
        if time.monotonic() > started + timeout_seconds:
            raise ProcessFailed(describe(seen))
        await asyncio.sleep(next_pause(started))
    return seen


async def led_partitions(port: int) -> set[int]:
    """Returns the partitions that a node leads, from its metrics; none if it doesn't respond."""
    try:
        response = await request(port, "GET", "/metrics")
    except NoResponse:
        return set()
    return {
        int(line.split('partition="')[1].split('"')[0])
        for line in response.body.decode().splitlines()
        if line.startswith("perdure_partition_is_leading{") and line.endswith(" 1.0")
    }
