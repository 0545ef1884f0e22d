"""Named points in the code where tests can inject failures.

Production code calls ``failpoint("wal.before_sync")`` at critical points. That does nothing until a
test or a simulation arms the name with a function. The function may raise, pause or kill the
process.
"""

from collections.abc import Callable

_armed: dict[str, Callable[[], None]] = {}


def failpoint(name: str) -> None:
    """Marks a place where tests can inject a failure, by passing the same name to ``arm``."""
    if _armed and (action := _armed.get(name)) is not None:
        action()


def arm(name: str, action: Callable[[], None]) -> None:
    """Makes ``failpoint(name)`` call ``action`` from now on."""
    _armed[name] = action


def disarm_all() -> None:
    _armed.clear()
