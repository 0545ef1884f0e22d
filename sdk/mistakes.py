"""Warns of likely mistakes in a program, without changing what the program does.

The warnings are logged, because ``warnings.warn`` raises under ``-W error``. The pytest plugin adds
them to the warnings summary.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from perdure.sdk.own_log import log as _log

MISTAKE_FORMAT = "likely mistake: %s"
_REPORTED_MAX = 10_000  # far more than a program has faulty lines

reported = set[str]()
"""The warnings so far. Each test starts with an empty set."""


def warn_of_mistake(text: str, *, invocation: str = "") -> None:
    """Logs a warning once, however many invocations repeat the mistake.

    Pass ``invocation`` if the reader needs an example to look up.
    """
    if text not in reported and len(reported) < _REPORTED_MAX:
        reported.add(text)
        _log.warning(MISTAKE_FORMAT, f"{invocation}: {text}" if invocation else text)


@contextmanager
def isolating_check() -> Iterator[None]:
    """Abandons a check that can't inspect the program's objects. Also works as a decorator."""
    try:
        yield
    except Exception:  # bulkhead: looking for a mistake must never fail a working program
        _log.debug("skipped a check for likely mistakes", exc_info=True)
