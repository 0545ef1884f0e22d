"""The interpreter service as a process, and what crash tests observe of a server."""

import sys
from pathlib import Path

from tests.support.child_process import (
    ManagedProcess,
)
from tests.support.ports import free_port
from tests.system.process.calls import NoResponse, request

# Exit codes of the command.
EXIT_CONFIGURATION = 3
EXIT_START = 4


class InterpreterProcess(ManagedProcess):
    """The interpreter service (interpreter.py), with its ledger."""

    def __init__(self, folder: Path) -> None:
        self.port = free_port()
        self.ledger_path = folder / "ledger"
        module = [sys.executable, "-m", "tests.system.process.interpreter"]
        super().__init__(
            "service",
            [*module, "--port", str(self.port), "--ledger", str(self.ledger_path)],
            folder / "service.log",
        )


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
