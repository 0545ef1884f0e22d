"""Crash loop detection for workers.

A node sees its own workers exit, but has to infer a remote worker's crash from two events. First,
the connection breaks without a graceful shutdown. Then a new process of the same deployment
connects from the same machine.
"""

import re
from typing import NamedTuple

from perdure.core.limits import DEPARTED_WORKERS_MAX

# A crash loop is this many crashes, each within ``CRASH_LOOP_MS`` of the previous one.
CRASH_LOOP_CRASHES = 3
CRASH_LOOP_MS = 120_000
# A frame of a traceback that is followed by the exception rather than by another frame.
_INNERMOST_FRAME = re.compile(r'^  File "(.+)", line (\d+).*\n(?:    .*\n)*(\S.*)', re.MULTILINE)


CrashSite = tuple[str, str]
"""A ``(machine, deployment id)`` pair, used to match a lost worker with its replacement."""


class Streak(NamedTuple):
    """A series of crashes in quick succession by a worker and its replacements."""

    worker: str
    cause: str
    crashes: int
    last_at_ms: int


class CrashLoops:
    """Detects workers that keep crashing soon after they are restarted.

    Crashes are counted separately for each worker and its replacements, so several workers dying at
    once don't look like a loop.
    """

    def __init__(self) -> None:
        self._streaks: dict[str, Streak] = {}  # by name, or by the id of the latest replacement
        self._lost: dict[str, CrashSite] = {}  # workers that have yet to reconnect or be replaced

    def find(self, now_ms: int) -> dict[str, str]:
        """Returns the workers that are in a crash loop.

        Each key describes a worker, and the value is the cause of the latest crash.
        """
        return {
            streak.worker: streak.cause
            for streak in self._streaks.values()
            if streak.crashes >= CRASH_LOOP_CRASHES and now_ms - streak.last_at_ms < CRASH_LOOP_MS
        }

    def on_exit(self, name: str, machine: str, cause: str, now_ms: int) -> None:
        """Records the exit of a supervised worker, whose replacement will have the same name."""
        self._count(name, name, f"{name} on {machine}", cause, now_ms)

    def on_lost(self, id: str, crash_site: CrashSite) -> None:
        """Records that a remote worker disconnected without shutting down gracefully."""
        self._lost[id] = crash_site
        if len(self._lost) > DEPARTED_WORKERS_MAX:
            del self._lost[next(iter(self._lost))]

    def on_connected(self, id: str, crash_site: CrashSite, now_ms: int) -> None:
        """Counts a crash if a newly connected remote worker replaces a lost one.

        A worker that merely reconnects doesn't count, and is no longer considered lost.
        """
        if self._lost.pop(id, None) is not None:
            return
        former = next(
            (each for each in reversed(self._lost) if self._lost[each] == crash_site), None
        )
        if former is not None:
            del self._lost[former]
            cause = "it disconnects without shutting down, and is replaced by a new process"
            self._count(former, id, f"on {crash_site[0]}", cause, now_ms)

    def _count(self, former: str, current: str, worker: str, cause: str, now_ms: int) -> None:
        self._streaks = {
            key: streak
            for key, streak in self._streaks.items()
            if now_ms - streak.last_at_ms < CRASH_LOOP_MS
        }
        streak = self._streaks.pop(former, None)
        self._streaks[current] = Streak(worker, cause, streak.crashes + 1 if streak else 1, now_ms)


def summarize_failure(failure: str) -> str:
    """Reduces a worker's failure to one line, without its traceback or captured output."""
    heading, last_line = failure.partition("\n")[0], failure.rpartition("\n")[2]
    if not heading.endswith("can't be loaded:"):
        return last_line
    if not (frames := _INNERMOST_FRAME.findall(failure)):
        return f"{heading} {last_line}"
    file, line, exception = frames[-1]
    return f"{heading} {exception} ({file}:{line})"
