"""Classes of errors, as people write them, arrive as themselves. So do copies and pickles."""

import copy
import pickle
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from fractions import Fraction
from http import HTTPStatus
from pathlib import Path
from typing import Any, ClassVar

import pytest

from perdure import RetryLater, TerminalError
from perdure.sdk.errors import Failure
from perdure.sdk.serialization.error_codec import from_failure, to_failure


class SoldOut(TerminalError, code=409):
    limit: ClassVar[int] = 3
    left: int | None
    digest: bytes = b""


@dataclass
class Price:
    cents: int


class NoMoney(TerminalError, code=402):
    def __init__(self, needed: Decimal, has: int) -> None:
        super().__init__(f"needs {needed}, has {has}")
        self.needed = needed
        self._has = has
        self.lock = object()  # stays where it is

    @property
    def missing(self) -> Decimal:
        return self.needed - self._has


class NoCredit(NoMoney):
    def __init__(self, *, until: date | None = None) -> None:
        super().__init__(Decimal("5.5"), has=3)
        self.until = until


class Annotated(TerminalError):
    item: str

    def __init__(self, item: str) -> None:
        super().__init__(f"no {item}")
        self.item = item


class Silent(TerminalError):
    def __init__(self, item: str) -> None:
        self.item = item

    def __str__(self) -> str:
        return f"no {self.item}"


class Coded(TerminalError):
    def __init__(self, code: str) -> None:
        super().__init__("refused")
        self.code = code  # type: ignore[assignment]


class Fixed(TerminalError):
    code = HTTPStatus.GONE
    message = "gone"


@dataclass
class Record(TerminalError, code=422):
    field: str
    worst: int = 1


@dataclass(frozen=True, slots=True)
class Frozen(TerminalError):
    days: list[date]


@dataclass(slots=True)
class Described(TerminalError):
    message: str
    code: int
    item: str


@dataclass
class Scan:
    content: bytes
    path: Path | None = None


class Rejected(TerminalError):
    def __init__(self, scans: list[Scan], shares: dict[str, Fraction], reasons: Any) -> None:
        super().__init__("unreadable")
        self.scans = scans
        self.shares = shares
        self.reasons = reasons


class Computed(TerminalError):
    def __init__(self, item: str) -> None:
        self.item = item

    @property
    def message(self) -> str:  # type: ignore[override]
        return f"no {self.item}"


class Missing(KeyError, TerminalError):
    """Most of its methods are those of another class."""

    def __init__(self, *items: str) -> None:
        Exception.__init__(self, *items)  # from Python 3.14 on, KeyError has no __init__
        self.count = len(items)


class Slotted(TerminalError):
    __slots__ = ("item",)

    def __init__(self, *, item: str) -> None:
        super().__init__(f"no {item}")
        self.item = item


class Listed(TerminalError):
    records: list[Price]

    def __init__(self, records: list[Price], by_name: dict[str, Price] | None = None) -> None:
        super().__init__("too many")
        self.records = records
        self.by_name = by_name


def _seen(error: TerminalError) -> tuple[Any, ...]:
    slots = getattr(type(error), "__slots__", ())
    names = {*vars(error), *error._fields, *slots, "code", "message", "metadata"} - {"lock"}
    attributes = {name: getattr(error, name) for name in names}
    return type(error), to_failure(error)._replace(metadata={}), attributes


ERRORS = [
    SoldOut("no tea", left=None),
    SoldOut("no tea", left=0, digest=b"5", code=410),
    NoMoney(Decimal("5.5"), 3),
    NoCredit(until=date(2026, 12, 24)),
    NoCredit(),
    Annotated("tea"),
    Silent("tea"),
    Coded("E42"),
    Fixed(),
    Record("name"),
    Described("no tea", 410, "tea"),
    Computed("tea"),
    Rejected([Scan(b"text"), Scan(b"\xff")], {"ada": Fraction(1, 3)}, ["dark", None]),
    Frozen([date(2026, 12, 24)]),
    Missing("tea", "pot"),
    Slotted(item="tea"),
    Listed([Price(1)], {"tea": Price(2)}),
]


def _send(error: TerminalError) -> TerminalError:
    return from_failure(to_failure(error))


def _pickle(error: TerminalError) -> TerminalError:
    found: TerminalError = pickle.loads(pickle.dumps(error))
    return found


@pytest.mark.parametrize("error", ERRORS, ids=lambda error: type(error).__name__)
@pytest.mark.parametrize("duplicate", [_send, _pickle, copy.copy])
def test_error_arrives_as_itself(error: TerminalError, duplicate: Callable[..., Any]) -> None:
    found = duplicate(error)
    assert found is not error
    if duplicate is _send and not error.message:
        vars(error)["message"] = found.message  # which ``__init__`` has never set
    assert _seen(found) == _seen(error)


def test_messages_of_errors_that_have_none() -> None:
    assert to_failure(Silent("tea")).message == "no tea"
    assert to_failure(Record("name"))[:2] == (422, "Record(field='name', worst=1)")
    assert to_failure(Fixed())[:2] == (410, "gone")
    assert str(_send(Record("name"))) == "Record(field='name', worst=1)"
    assert _send(NoCredit()).missing == Decimal("2.5")  # type: ignore[attr-defined]


class Refused(TerminalError):
    def __init__(self, detail) -> None:
        super().__init__("refused")
        self.detail = detail


@pytest.mark.parametrize(
    "detail",
    [Decimal("2.50"), date(2030, 1, 31), {"due": [Decimal(1)]}, {1, 2}, "2.50", "", 3, None],
    ids=repr,
)
def test_attribute_without_an_annotation_keeps_its_type(detail: object) -> None:
    assert repr(vars(_send(Refused(detail)))["detail"]) == repr(detail)


def test_attribute_that_needs_an_annotation_arrives_as_json() -> None:
    assert vars(_send(Refused(Price(5))))["detail"] == {"cents": 5}


def test_field_that_cannot_travel_stays_behind() -> None:
    found = _send(SoldOut("no tea", left=object()))
    assert (type(found), found.message, found.code) == (SoldOut, "no tea", 409)
    assert not hasattr(found, "left")


def test_missing_and_unknown_fields_are_refused() -> None:
    for fields in ({}, {"left": 1, "right": 2}):
        with pytest.raises(TypeError, match="SoldOut takes left, digest, but got"):
            SoldOut("no tea", **fields)


def test_recorded_error_of_an_earlier_version_stays_what_it_was() -> None:
    """A handler in flight has gone the way of ``except TerminalError``."""
    place = {"perdure-module": __name__}
    recorded = Failure(402, "needs 5, has 3", {"perdure-error": "NoMoney", **place})
    assert type(from_failure(recorded)) is TerminalError
    fields = {"perdure-error": "SoldOut", "perdure-fields": '{"left": 2, "gone": 1}', **place}
    found = from_failure(Failure(409, "no tea", fields))
    assert isinstance(found, SoldOut)
    assert (found.left, found.metadata) == (2, {})


def test_wish_for_a_later_retry_can_be_copied() -> None:
    found = pickle.loads(pickle.dumps(RetryLater(60, "not yet")))
    assert (found.seconds, str(found)) == (60, "not yet")
