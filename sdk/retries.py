"""Retry policies for steps and handlers."""

from typing import ClassVar

import msgspec

from perdure.sdk.errors import PauseForPeople, RetryLater
from perdure.sdk.mistakes import issue_warning
from perdure.sdk.options import Duration, ExceptionTypes, check_duration, to_exceptions, to_seconds

TRIES_OF_MISTAKES = 3
"""The number of attempts after which an error not listed in ``Retry.on`` pauses the invocation.

It is more than one because a transient fault, such as a truncated response, can look like a bug.
"""
_LONGEST_S_DEFAULT = 60.0  # its identity distinguishes the default from an explicit 60
_ALWAYS_RETRIED = (TimeoutError, RetryLater, PauseForPeople)


class Retry(msgspec.Struct, frozen=True, kw_only=True):
    """A retry policy with exponential backoff, for a step or a handler.

    By default, ``Retry()`` retries forever. The first retry comes after 0.5 seconds, and the delay
    doubles up to a maximum of one minute.

        @step(retry=Retry(tries=5, on=httpx.HTTPError))
        async def charge(card: str, cents: int) -> str: ...

    When a step runs out of attempts, its handler receives ``StepFailed``. When a handler runs out,
    the invocation is paused, unless you set ``give_up``.

    Args:
        on: The exception class or classes that are worth retrying. Any other exception is treated
            as a bug, and pauses the invocation after three attempts so that you can deploy a fix.
            ``TimeoutError`` and ``RetryLater`` are always retried. By default, every exception is
            retried. Only steps support this option.
        tries: The maximum number of attempts, including the first. Unlimited by default.
        first: The delay before the first retry. Defaults to 0.5 seconds.
        factor: The multiplier applied to the delay after each retry. Defaults to 2.
        longest: The maximum delay between attempts. Defaults to 60 seconds, or to ``first`` if that
            is longer.
        total: The time after which a failed attempt is no longer retried. For a step, it is
            measured from when the handler called the step; for a handler, from its last journal
            entry. Unlimited by default.
        jitter: The maximum random addition to each delay, as a fraction between 0 and 1. Defaults
            to 0 for steps and 0.3 for handlers.
    """

    on: ExceptionTypes = ()
    tries: int | None = None
    first: Duration = 0.5
    factor: float = 2.0
    longest: Duration = _LONGEST_S_DEFAULT
    total: Duration | None = None
    jitter: float | None = None
    _is_scheduled_by_server: ClassVar[bool] = False  # if true, even short delays end the attempt

    def __post_init__(self) -> None:
        tries: object = self.tries
        if tries is not None and not (isinstance(tries, int) and tries >= 1):
            raise TypeError(f"tries must be an integer of at least 1, not {tries!r}")
        to_exceptions("on", self.on)
        check_duration("first", self.first)
        check_duration("longest", self.longest)
        first, longest = self.first, self.longest
        if to_seconds("longest", longest) < to_seconds("first", first):
            if longest == _LONGEST_S_DEFAULT:
                msgspec.structs.force_setattr(self, "longest", first)
            if first != Retry().first and longest is not _LONGEST_S_DEFAULT:
                issue_warning(
                    "retry-delays",
                    f"Retry has first={first}, which exceeds longest={longest}, so retries wait "
                    f"{self.delay(1):g} seconds. Raise longest, or lower first",
                    stacklevel=2,
                )
        if self.total is not None and to_seconds("total", self.total) <= 0:
            raise ValueError(f"total must be a positive duration, not {self.total!r}")
        if self.jitter is not None and not 0 <= self.jitter <= 1:
            raise ValueError(f"jitter must be between 0 and 1, not {self.jitter!r}")

    def is_mistake(self, error: BaseException) -> bool:
        """Returns whether this policy treats an error as a bug in the code.

        An error counts as a bug if the ``on`` option is set and doesn't include the error's type.
        ``TimeoutError``, ``RetryLater`` and ``PauseForPeople`` never count as bugs.
        """
        return self.on != () and not isinstance(
            error, (*to_exceptions("on", self.on), *_ALWAYS_RETRIED)
        )

    def delay(self, tries: int) -> float:
        """Returns the backoff in seconds after ``tries`` failed attempts, without jitter."""
        delay = to_seconds("first", self.first) * self.factor ** min(tries - 1, 100)
        return min(delay, to_seconds("longest", self.longest))


UNTIL_IT_WORKS = Retry()  # its identity distinguishes the default from an explicit ``Retry()``
