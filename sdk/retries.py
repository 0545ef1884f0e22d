"""The schedule by which something that fails is tried again."""

import msgspec

from perdure.core.limits import STEP_WAIT_MS
from perdure.sdk.errors import PauseForPeople, RetryLater
from perdure.sdk.options import Duration, check_duration, to_exceptions, to_seconds

TRIES_OF_MISTAKES = 3
"""Before the invocation pauses: an answer that is cut off can look like a mistake of the code."""
_HEALING = (TimeoutError, RetryLater, PauseForPeople)


class Retry(msgspec.Struct, frozen=True, kw_only=True):
    """The number of tries, and the delays between them: seconds, or a ``timedelta``.

    ``tries`` None: until it works. ``on``: the exceptions after which another try may work, such as
    ``(OSError, httpx.HTTPError)``. Any other one is a mistake: after three tries, the invocation
    pauses until people have corrected the code and resume it. Only steps have ``on``.

    Args:
        total: The time after which a failed attempt is not retried. For a step it counts from the
            handler's call. For a handler it counts from its last journal entry.
        jitter: The largest random addition to a delay, as a fraction of it. By default it is 0 for
            steps and 0.3 for handlers.
    """

    on: type[BaseException] | tuple[type[BaseException], ...] = ()
    tries: int | None = None
    first: Duration = 0.5
    factor: float = 2.0
    longest: Duration = 60.0
    total: Duration | None = None
    jitter: float | None = None

    def __post_init__(self) -> None:
        tries: object = self.tries
        if tries is not None and not (isinstance(tries, int) and tries >= 1):
            raise TypeError(f"tries is a number from 1 on, not {tries!r}")
        to_exceptions("on", self.on)
        check_duration("first", self.first)
        check_duration("longest", self.longest)
        if self.total is not None and to_seconds("total", self.total) <= 0:
            raise ValueError(f"total must be a positive duration, not {self.total!r}")
        if self.jitter is not None and not 0 <= self.jitter <= 1:
            raise ValueError(f"jitter must be between 0 and 1, not {self.jitter!r}")

    def is_mistake(self, error: BaseException) -> bool:
        """Returns whether no further try heals an error. That of a time-out may always work."""
        return self.on != () and not isinstance(error, (*to_exceptions("on", self.on), *_HEALING))

    def delay(self, tries: int) -> float:
        """Returns the delay after so many failed tries, in seconds."""
        delay = to_seconds("first", self.first) * self.factor ** min(tries - 1, 100)
        return min(delay, to_seconds("longest", self.longest))


UNTIL_IT_WORKS = Retry()


def tries_before(retry: Retry, attempts: int) -> int:
    """Returns the tries in earlier attempts, of which the server counts only the attempts.

    The first attempt tries as long as delays are short, each later one once.
    """
    if attempts == 0:
        return 0
    tries = 1
    while retry.delay(tries) * 1000 <= STEP_WAIT_MS and retry.delay(tries + 1) > retry.delay(tries):
        tries += 1
    return tries + attempts - 1
