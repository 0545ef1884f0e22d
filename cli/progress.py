"""Progress messages for commands that can take a long time."""

from collections.abc import Callable

from perdure.cli.output import print_message
from perdure.core.clock import SystemClock

# Often enough to show that a command is working, without flooding a log.
PROGRESS_INTERVAL_MS = 2_000


def throttled_progress(prefix: str = "", *, is_delayed: bool = False) -> Callable[[str], None]:
    """Returns a function that prints its message to stderr, at most once per interval.

    If ``is_delayed`` is true, nothing is printed during the first interval, so a command that
    finishes quickly shows no progress.
    """
    clock, interval_s = SystemClock(), PROGRESS_INTERVAL_MS / 1000
    due_at = clock.monotonic() + (interval_s if is_delayed else 0)

    def report(step: str) -> None:
        nonlocal due_at
        if (now := clock.monotonic()) >= due_at:
            due_at = now + interval_s
            print_message(prefix + step)

    return report
