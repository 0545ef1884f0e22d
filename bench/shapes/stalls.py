"""Collects the longest stalls of the event loops of servers and workers.

A stall is the CPU time that a loop's thread uses between two ticks of a timer, so other load on the
machine doesn't lengthen it. Neither does waiting for a disk or for the GIL.
"""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

FIGURES = {role: f"longest stall of the {role}, ms" for role in ("server", "worker")}
RESTART_FIGURE = "longest stall of the restarting server, ms"
"""Has no target, because the server reads its log in one go before it accepts calls."""
_PROBE = Path(__file__).parent / "probe"
_NEXT_TICK_SECONDS = 0.1


class Stalls:
    """The stalls of all nodes of a run. Each node's processes report to a file of their own."""

    def __init__(self) -> None:
        self._offsets: dict[Path, int] = {}
        self._longest_ms: dict[str, int] = {}

    def prepare(self, file: Path) -> dict[str, str]:
        """Creates ``file``, and returns the environment variables that make processes use it."""
        file.touch()
        paths = filter(None, (str(_PROBE), os.environ.get("PYTHONPATH")))
        return {"BENCH_STALLS": str(file), "PYTHONPATH": os.pathsep.join(paths)}

    @contextmanager
    def watch(self, file: Path) -> Iterator[None]:
        """Counts the stalls that are reported to ``file`` during the block."""
        self._offsets[file] = file.stat().st_size
        try:
            yield
            self._collect()
        finally:
            del self._offsets[file]

    @contextmanager
    def restarting(self) -> Iterator[None]:
        """Counts the server's stalls during the block as ``RESTART_FIGURE``."""
        self._collect()
        yield
        self._read(FIGURES | {"server": RESTART_FIGURE})

    def take(self) -> dict[str, float]:
        """Returns the longest stalls since the previous call, for the loops that did any work."""
        self._collect()
        longest_ms, self._longest_ms = self._longest_ms, {}
        return dict(sorted(longest_ms.items()))

    def _collect(self) -> None:
        time.sleep(_NEXT_TICK_SECONDS)  # a response can arrive before its stall is reported
        self._read(FIGURES)

    def _read(self, figures: dict[str, str]) -> None:
        for file, offset in self._offsets.items():
            for line in file.read_text()[offset:].split("\n")[:-1]:
                role, used_ms = line.split()
                figure = figures[role]
                self._longest_ms[figure] = max(int(used_ms), self._longest_ms.get(figure, 0))
                self._offsets[file] += len(line) + 1
