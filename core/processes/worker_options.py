"""The settings that a supervisor passes to its workers."""

import msgspec

from perdure.core import limits


class WorkerOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Settings for a worker: its shutdown grace period, when to recycle it, and what it serves."""

    grace_s: float = limits.STEP_GRACE_MS / 1000
    finishes_sticky: bool = False
    invocations_max: int | None = None
    memory_bytes_max: int | None = None
    only: tuple[str, ...] = ()  # the values of --only

    def to_arguments(self) -> list[str]:
        """Returns the equivalent command-line options for ``perdure run``."""
        options = {
            "grace": self.grace_s,
            "only": ",".join(self.only) if self.only else None,
            "max-invocations": self.invocations_max,
            "max-memory": self.memory_bytes_max and f"{self.memory_bytes_max}B",
        }
        arguments = [f"--{name}={value}" for name, value in options.items() if value is not None]
        return arguments + ["--finish-sticky"] * self.finishes_sticky
