"""A shared-memory status table for the engine processes of a clustered machine.

A health check reaches an arbitrary process, but load balancers and rolling updates act on the whole
machine. Each process therefore publishes its status here, and checks the others before it responds.
"""

import mmap
from collections.abc import Iterator, Sequence
from enum import IntFlag

from perdure.core.clock import Clock

# An engine process that is silent for this long is reported as unresponsive. A busy event loop
# never stalls for that long.
ENGINE_SILENCE_MS = 10_000


_SLOT_BYTES = 8
_STATUS_BITS = 8


class Status(IntFlag):
    """Bit flags for the health checks that an engine process currently passes."""

    NONE = 0
    SERVING = 1  # its ports are open, and it isn't stopping
    READY = 2  # it has caught up with the cluster, and isn't cut off from it
    HEALTHY = 4  # it passes the health check of the admin API


class MachineStatus:
    """A table in shared memory that holds the latest ``Status`` of each engine process.

    Create it before forking, so that every process inherits the mapping. Each entry is one aligned
    64-bit word, so no lock is needed. The word packs the status with the time it was reported, and
    is 0 while the process isn't running.
    """

    def __init__(self, names: Sequence[str], clock: Clock) -> None:
        self.names = tuple(names)
        self._clock = clock
        self._slots = memoryview(mmap.mmap(-1, _SLOT_BYTES * len(names))).cast("Q")

    def report(self, name: str, status: Status) -> None:
        """Publishes the status of a running process."""
        self._slots[self.names.index(name)] = self._now_ms() << _STATUS_BITS | status

    def clear(self, name: str) -> None:
        """Records that a process has exited."""
        self._slots[self.names.index(name)] = 0

    def find_failing(self, own: str, check: Status) -> str:
        """Checks that every process except the one named ``own`` reports the status ``check``.

        Returns a message about the first one that doesn't, such as "engine process a-p2 is not
        ready", or an empty string if they all do.
        """
        for name, slot in self._others(own):
            if not slot:
                return f"engine process {name} is not running"
            if self._is_silent(slot):
                return f"engine process {name} is not responding"
            if not slot & check:
                return f"engine process {name} is not {str(check.name).lower()}"
        return ""

    def find_unresponsive(self, own: str) -> list[str]:
        """Returns the other processes that are running but have stopped reporting."""
        return [name for name, slot in self._others(own) if slot and self._is_silent(slot)]

    def siblings_of(self, own: str) -> "Siblings":
        return Siblings(self, own)

    def _others(self, own: str) -> Iterator[tuple[str, int]]:
        return (each for each in zip(self.names, self._slots, strict=True) if each[0] != own)

    def _is_silent(self, slot: int) -> bool:
        return self._now_ms() - (slot >> _STATUS_BITS) > ENGINE_SILENCE_MS

    def _now_ms(self) -> int:
        return round(self._clock.monotonic() * 1000)


class Siblings:
    """A view of ``MachineStatus`` that excludes the current process.

    ``NodeHealth`` uses it to include the machine's other engine processes in its health checks.
    """

    def __init__(self, machine: MachineStatus, own: str) -> None:
        self._machine = machine
        self._own = own

    def are_serving(self) -> bool:
        return not self._machine.find_failing(self._own, Status.SERVING)

    def not_ready_reason(self) -> str:
        return self._machine.find_failing(self._own, Status.READY)

    def unresponsive(self) -> list[str]:
        return self._machine.find_unresponsive(self._own)
