"""The history of all that clients have read and written, and its check.

``checker`` has the models of the objects, in Go. It searches with Porcupine for an order in which
each operation takes effect at one moment between its start and its end. All times are those of the
clients' clock.
"""

import atexit
import itertools
import shutil
import subprocess
import tempfile
import time
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import msgspec
from tests.system.namespaces.machine import NamespaceError

_CHECKER = Path(__file__).parent / "checker"


class Operation(msgspec.Struct, frozen=True):
    """One operation on one object, as its client saw it. Times are in nanoseconds.

    ``output`` and ``finished`` are None without a response: it may have taken effect at any time
    after its start, or never.
    """

    model: str
    object: str
    client: int
    name: str
    input: Sequence[int]
    output: Sequence[int] | None
    started: int
    finished: int | None


class Client:
    """Records the operations of one client, which are one after the other."""

    def __init__(self, history: "History", model: str) -> None:
        self._history = history
        self._model = model
        self._number = next(history.numbers)

    def add(
        self,
        object: str,
        name: str,
        input: Sequence[int],
        output: Sequence[int] | None,
        started: int,
    ) -> None:
        """Adds an operation that has ended now, or that got no response."""
        finished = time.monotonic_ns() if output is not None else None
        operation = Operation(
            self._model, object, self._number, name, input, output, started, finished
        )
        self._history.operations.append(operation)


class History:
    """All operations of a run."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        self.numbers = itertools.count()

    def waiting_times(self, since: float) -> list[float]:
        """Returns how many seconds each response about a number took that came after ``since``."""
        return [
            (item.finished - item.started) / 1e9
            for item in self.operations
            if item.model == "number" and item.finished is not None and item.finished > since * 1e9
        ]

    def check(self, folder: Path) -> list[str]:
        """Returns a line for each object whose operations fit into no order.

        The history, and a picture of each such object, are in ``folder`` then.
        """
        path = folder / "history.jsonl"
        path.write_bytes(msgspec.json.Encoder().encode_lines(self.operations))
        found = subprocess.run([build_checker(), path], capture_output=True, text=True, check=False)
        if found.returncode not in (0, 1):
            raise RuntimeError(f"the checker failed: {found.stderr}")
        return found.stdout.splitlines()


@cache
def build_checker() -> Path:
    """Tests and builds the checker, and returns its path.

    Raises:
        NamespaceError: Go is missing, or can't build it.
    """
    go = shutil.which("go")
    if go is None:
        raise NamespaceError("go is missing: install Go 1.24, which builds the checker")
    folder = Path(tempfile.mkdtemp(prefix="perdure-checker-"))
    atexit.register(shutil.rmtree, folder)
    target = folder / "checker"
    for command in (["test", "."], ["build", "-o", target, "."]):
        done = subprocess.run(
            [go, *command], cwd=_CHECKER, capture_output=True, text=True, check=False
        )
        if done.returncode:
            raise NamespaceError(f"go can't {command[0]} the checker: {done.stdout}{done.stderr}")
    return target
