"""The interpreter service as a process, and what crash tests observe of a server."""

import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TypeVar

from tests.process.calls import NoResponse, request
from tests.support.child_process import (
    ManagedProcess,
    ProcessFailed,
    clean_environment,
    wait_listening,
)
from tests.support.polling import until
from tests.support.ports import free_port
from tests.support.server_process import ServerProcess

# Exit codes of the command.
EXIT_CONFIGURATION = 3
EXIT_START = 4
T = TypeVar("T")
__all__ = ["ProcessFailed", "ServerProcess", "clean_environment", "wait_listening"]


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


async def watch(
    read: Callable[[], Awaitable[T]],
    is_done: Callable[[T], bool],
    timeout_seconds: float,
    describe: Callable[[T], str],
) -> T:
    """Polls until ``is_done`` accepts the value that ``read`` returns, and returns it.

    After the timeout it fails with the text of ``describe``.
    """
    return await until(read, is_done, timeout=timeout_seconds)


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
