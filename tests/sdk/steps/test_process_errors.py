"""Exceptions keep their class, message and traceback when they leave a step's process."""

import pickle
import threading
import traceback
from dataclasses import dataclass

import pytest

from perdure import RetryLater, TerminalError
from perdure.sdk.steps.process_errors import pack_error, unpack_error


class Locked(Exception):
    def __init__(self, *, owner):
        self.owner, self.lock = owner, threading.Lock()

    def __str__(self):
        return f"{self.owner}: {self.lock.locked()}"


class Throttled(RetryLater):
    def __init__(self):
        super().__init__(7, "throttled")


class SoldOut(TerminalError, code=409):
    left: int


@dataclass(frozen=True)
class Frozen(Exception):
    reason: str


def make_class():
    class Local(ValueError): ...

    return Local


FIRST, SECOND = make_class(), make_class()


def copy(error):
    return unpack_error(pickle.loads(pickle.dumps(pack_error(error))))


@pytest.mark.parametrize(
    "error",
    [
        Locked(owner="ann"),
        Throttled(),
        SoldOut("no tea", left=0),
        Frozen("cold"),
        FIRST("first"),
        SECOND("second"),
        FileNotFoundError(2, "missing", "a.txt"),
        KeyError(threading.Lock()),
        ExceptionGroup("both", [Locked(owner="bob"), SECOND("inner")]),
    ],
    ids=lambda error: type(error).__name__,
)
def test_copy_has_the_same_class_and_traceback(error):
    try:
        try:
            _ = 1 + {}["key"]
        except KeyError as cause:
            raise error from cause
    except Exception:
        restored = copy(error)
    assert isinstance(restored, type(error))
    assert vars(restored).keys() >= vars(error).keys()
    assert traceback.format_exception(restored) == traceback.format_exception(error)


def test_class_that_only_the_process_has_keeps_its_name_and_bases():
    [packed] = pack_error(FIRST("gone"))
    restored = unpack_error([packed._replace(kind=packed.kind._replace(qualname="f.Other"))])
    assert isinstance(restored, ValueError) and repr(restored) == "Other('gone')"
