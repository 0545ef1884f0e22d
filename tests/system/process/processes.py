"""The interpreter service as a process, and the exit codes of a server."""

import sys
from pathlib import Path

from tests.support.child_process import ManagedProcess
from tests.support.ports import free_port

# Exit codes of the command.
EXIT_FAILED = 1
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
