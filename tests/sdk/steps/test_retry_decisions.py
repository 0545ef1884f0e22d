"""The decision that follows a step's failure, for each kind of error and policy."""

import pytest

from perdure import PauseForPeople, Retry, RetryLater, TerminalError
from perdure.sdk.steps.once.transactions import TasksUnsent
from perdure.sdk.steps.retry_decisions import FailedAttempt, Record, classify
from perdure.sdk.steps.step_options import StepOptions


def decide(error, retry, facts):
    attempt = FailedAttempt("pay", **{"number": 1, **facts})
    decision = classify(error, attempt, StepOptions(retry=retry, final=EOFError))
    if isinstance(decision, Record):
        return type(decision.result).__name__
    name = type(decision).__name__
    return name if name == "Pause" else f"{name} {decision.wait_s:g}"


def group(*errors):
    return ExceptionGroup("several", errors)


@pytest.mark.parametrize(
    ("error", "retry", "facts", "expected"),
    [
        (OSError(), Retry(), {}, "RetryHere 0.5"),
        (OSError(), Retry(), {"number": 2, "wait_s_max": 1}, "RetryHere 1"),
        (OSError(), Retry(), {"number": 2, "wait_s_max": 1, "jitter": 0.5}, "RetryHere 1.5"),
        (OSError(), Retry(), {"number": 3, "wait_s_max": 1}, "RetryOnServer 2"),
        (OSError(), Retry(tries=3), {"number": 3}, "StepFailed"),
        (OSError(), Retry(), {"time_left_s": 0.4}, "StepFailed"),
        (OSError(), Retry(), {"time_left_s": 0.6, "jitter": 1}, "RetryHere 0.6"),
        (RetryLater(30), Retry(on=OSError), {"number": 9}, "RetryHere 30"),
        (RetryLater(30), Retry(tries=1), {}, "StepFailed"),
        (TimeoutError(), Retry(on=KeyError), {"number": 3}, "RetryHere 2"),
        (TerminalError(), Retry(), {}, "TerminalError"),
        (EOFError(), Retry(), {}, "TerminalError"),
        (group(EOFError(), OSError()), Retry(), {}, "RetryHere 0.5"),
        (PauseForPeople(), Retry(tries=1), {}, "Pause"),
        (KeyError(), Retry(on=OSError), {"number": 2}, "RetryHere 1"),
        (KeyError(), Retry(on=OSError), {"number": 3}, "Pause"),
        (KeyError(), Retry(on=OSError, tries=1), {}, "Pause"),
        (OSError(), Retry(), {"is_in_doubt": True}, "RetryHere 0.5"),
        (OSError(), Retry(tries=1), {"is_in_doubt": True}, "Pause"),
        (EOFError(), Retry(), {"is_in_doubt": True}, "Pause"),
        (TerminalError(), Retry(), {"is_in_doubt": True}, "TerminalError"),
        (TasksUnsent(1), Retry(tries=1), {"is_in_doubt": True}, "RetryHere 1"),
    ],
)
def test_ordinary_step(error, retry, facts, expected):
    assert decide(error, retry, facts) == expected


class ReadTimeout(Exception):
    """A library's timeout, which isn't a ``TimeoutError``."""


def after_timeout(error):
    error.__context__ = TimeoutError()
    return error


@pytest.mark.parametrize(
    ("error", "retry", "facts", "expected"),
    [
        (OSError(), Retry(), {}, "StepFailed"),
        (OSError(), Retry(on=KeyError), {}, "StepFailed"),
        (OSError(), Retry(on=OSError), {}, "RetryHere 0.5"),
        (OSError(), Retry(on=OSError, tries=1), {}, "StepFailed"),
        (OSError(), Retry(on=OSError), {"is_inconclusive": True}, "OutcomeUnknown"),
        (OSError(), Retry(), {"is_in_doubt": True}, "OutcomeUnknown"),
        (RetryLater(9), Retry(), {}, "RetryHere 9"),
        (RetryLater(9), Retry(), {"is_inconclusive": True}, "OutcomeUnknown"),
        (TimeoutError(), Retry(on=TimeoutError), {}, "OutcomeUnknown"),
        (ConnectionResetError(), Retry(on=OSError), {}, "OutcomeUnknown"),
        (ConnectionResetError(), Retry(on=ConnectionResetError), {}, "RetryHere 0.5"),
        (ConnectionRefusedError(), Retry(), {}, "StepFailed"),
        (ConnectionError(), Retry(), {}, "OutcomeUnknown"),
        (ConnectionError(), Retry(on=OSError), {}, "RetryHere 0.5"),
        (group(KeyError(), ValueError(BrokenPipeError())), Retry(), {}, "OutcomeUnknown"),
        (ReadTimeout(), Retry(on=Exception), {}, "OutcomeUnknown"),
        (after_timeout(OSError()), Retry(on=OSError), {}, "OutcomeUnknown"),
        (after_timeout(RetryLater(9)), Retry(), {}, "RetryHere 9"),
        (group(RetryLater(9), KeyError()), Retry(), {}, "StepFailed"),
        (group(OSError(), TimeoutError()), Retry(on=OSError), {}, "OutcomeUnknown"),
        (group(OSError(), TerminalError()), Retry(on=Exception), {}, "StepFailed"),
        (EOFError(), Retry(on=Exception), {}, "TerminalError"),
        (TerminalError(), Retry(on=Exception), {}, "TerminalError"),
        (PauseForPeople(), Retry(on=Exception), {}, "Pause"),
    ],
)
def test_at_most_once_step(error, retry, facts, expected):
    assert decide(error, retry, {"is_at_most_once": True, **facts}) == expected
