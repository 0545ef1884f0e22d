"""Lets the code that calls a step, such as an agent framework, handle some of the step's errors."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar

from perdure.core.limits import PERSISTENT_FAILURES
from perdure.sdk.retries import UNTIL_IT_WORKS, Retry
from perdure.sdk.runtime.failures import add_advice


class CallerPolicy:
    """Selects the errors that a step hands over to its caller instead of retrying them.

    The caller receives a ``StepFailed`` that is also an instance of the original exception's class.
    A policy is consulted only when an attempt fails, so it never affects a replay. In both methods,
    ``has_own_retry`` is true if the step was given a ``retry`` option.
    """

    def takes_over(self, error: BaseException, attempt: int, *, has_own_retry: bool) -> bool:
        """Returns whether the step should end with the error of this attempt, counting from 1."""
        return False

    def advise(self, error: BaseException, *, has_own_retry: bool) -> str:
        """Returns advice for the report of an error that keeps being retried, if there is any."""
        return ""


caller_policy = ContextVar[CallerPolicy | None]("caller_policy", default=None)


@contextmanager
def using_policy(policy: CallerPolicy | None) -> Iterator[None]:
    """Applies a policy to the steps that are called in the block, replacing any outer policy."""
    token = caller_policy.set(policy)
    try:
        yield
    finally:
        with suppress(ValueError):  # the garbage collector closes coroutines in any context
            caller_policy.reset(token)


def consult_caller(error: BaseException, attempt: int, retry: Retry) -> bool:
    """Returns whether the current policy takes over an error. If not, it may add advice."""
    policy, has_own_retry = caller_policy.get(), retry is not UNTIL_IT_WORKS
    if policy is None:
        return False
    if policy.takes_over(error, attempt, has_own_retry=has_own_retry):
        return True
    if attempt >= PERSISTENT_FAILURES and retry.tries is None:
        add_advice(error, policy.advise(error, has_own_retry=has_own_retry))
    return False
