"""Paths and unions of dataclasses, which pydantic serializes."""

import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum
from math import inf
from pathlib import Path, PurePath, PureWindowsPath
from types import MappingProxyType
from typing import (
    Annotated,
    Any,
    Generic,
    Literal,
    NamedTuple,
    NotRequired,
    Required,
    TypedDict,
    TypeVar,
    Union,
)
from uuid import UUID

import numpy as np
import pydantic
import pytest

from perdure.sdk.serialization.codec_interface import Ambiguous
from perdure.sdk.serialization.codecs import Use, codec_for

T = TypeVar("T")
A = Path("a")


class Color(Enum):
    RED = "a"
    BLUE = "1"


class Level(IntEnum):
    LOW = 1
    HIGH = 2


class Span(NamedTuple):
    file: Path
    scale: float = 1.0


@dataclass
class Scan:
    file: Path
    kind: Literal["scan"] = "scan"


@dataclass(frozen=True, slots=True)
class Mail:
    file: Path
    kind: Literal["mail"] = "mail"


@dataclass
class Folder:
    entries: list[Union["Folder", Scan]]


@dataclass
class Page(Generic[T]):
    items: list[T]


class Upload(TypedDict):
    file: Path
    note: NotRequired[str]


class Draft(TypedDict, total=False):
    file: "Required[Path]"
    data: bytes


class Sized(Draft):
    size: int


class Box(TypedDict, Generic[T]):
    item: T


class Dated(Box[date]):
    file: Path


class Tree(TypedDict):
    file: Path
    children: list["Tree"]


Header = TypedDict("Header", {"content-type": str})


@dataclass
class Batch:
    uploads: list[Sized | None]
    header: Header


# Release 0.13.0 stored these bytes when pydantic wasn't installed.
_STORED = [
    (Path, Path("/in/ä b.pdf"), '"/in/ä b.pdf"'),
    (PureWindowsPath | None, PureWindowsPath("C:/a.pdf"), r'"C:\\a.pdf"'),
    (dict[Path, list[PurePath]], {A: [PurePath("b")]}, '{"a":["b"]}'),
    (Scan | Mail | None, Mail(A), '{"file":"a","kind":"mail"}'),
    (Annotated[Scan | Mail, "note"], Scan(A), '{"file":"a","kind":"scan"}'),
    (Folder, Folder([Folder([Scan(A)])]), '{"entries":[{"entries":[{"file":"a","kind":"scan"}]}]}'),
    (Page[Scan | Mail], Page([Mail(A)]), '{"items":[{"file":"a","kind":"mail"}]}'),
    (Sequence[Span], [Span(A, 2.0)], '[["a",2.0]]'),
    (tuple[Path, float], (A, inf), '["a",Infinity]'),
    (list[tuple[Path, bytes]], [(A, b"t"), (A, b"\xff\xfe")], '[[\t "a","t"],[\t\t"a","__4="]]'),
    (
        tuple[Path, Color, dict[Level, float]],
        (A, Color.BLUE, {Level.LOW: 1e-7}),
        '["a","1",{"1":1e-7}]',
    ),
    (tuple[Path, datetime], (A, datetime(2026, 1, 2, tzinfo=UTC)), '["a","2026-01-02T00:00:00Z"]'),
    (
        tuple[Path, time, timedelta],
        (A, time(3), timedelta(400, 60)),
        '["a","03:00:00","P1Y35DT1M"]',
    ),
    (tuple[Path, UUID], (A, UUID(int=7)), '["a","00000000-0000-0000-0000-000000000007"]'),
    (tuple[Path, Decimal, Decimal], (A, Decimal("2.50"), Decimal(inf)), '["a","2.50","Infinity"]'),
    (tuple[Path, Any, Any], (A, inf, np.int64(1)), '["a",Infinity,1]'),
    (Mapping[Path, int], MappingProxyType({A: 1}), '{"a":1}'),
    (Upload, {"note": "n", "file": A}, '{"note":"n","file":"a"}'),
    (Draft, {"file": A, "data": b"\xfb\xff"}, '{\t\t"file":"a","data":"-_8="}'),
    (Box[Path], {"item": A}, '{"item":"a"}'),
    (Dated, {"item": date(2026, 1, 2), "file": A}, '{"item":"2026-01-02","file":"a"}'),
    (
        Tree,
        {"file": A, "children": [{"file": A, "children": []}]},
        '{"file":"a","children":[{"file":"a","children":[]}]}',
    ),
    (
        Batch,
        Batch([None, {"file": A, "size": 1}], {"content-type": "t"}),
        '{\t "uploads":[null,{"file":"a","size":1}],"header":{"content-type":"t"}}',
    ),
]

_PLAIN_PROGRAM = """
import sys
from dataclasses import dataclass
from datetime import datetime
from typing import TypedDict
from perdure import Object, State, handler, state, step

class Line(TypedDict):
    data: bytes

@dataclass
class Order:
    lines: list[Line]
    at: datetime | None = None

@step
async def check(order: Order) -> Order:
    return order

class Cart(Object):
    last: State[Order | None] = state(None)

    @handler
    async def add(self, order: Order) -> Order:
        self.last = await check(order)
        return self.last

def test_cart(durable):
    durable.serve(Cart)
    order = Order([{"data": b"a"}])
    assert durable.run(Cart("a").add, order).result == order
    assert not {"pydantic", "pydantic_core"} & sys.modules.keys()
"""


@pytest.mark.parametrize(("hint", "value", "stored"), _STORED)
def test_stored_format_is_unchanged(hint, value, stored):
    for use in Use:
        assert codec_for(hint, use).record(value) == (stored.encode(), value)
        assert codec_for(hint, use).decode(stored.encode()) == value


@pytest.mark.long
def test_plain_program_does_not_import_pydantic(tmp_path):
    (tmp_path / "test_cart.py").write_text(_PLAIN_PROGRAM)
    options = ["-q", "--disable-plugin-autoload", "-p", "perdure.embed.testing.plugin"]
    command = [sys.executable, "-m", "pytest", *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr


def test_required_key_of_a_typed_dict_is_enforced():
    with pytest.raises(ValueError, match="file"):
        codec_for(Sized).decode(b'{"size":1}')


@pytest.mark.skipif(sys.version_info >= (3, 12), reason="needs Python 3.11")
def test_other_typed_dicts_are_unaffected():
    codec_for(Upload)
    with pytest.raises(pydantic.PydanticUserError):
        pydantic.TypeAdapter(Upload)
    assert codec_for(Header | Box[int], Use.STEP_RESULT).encode({"other": 1}) == b'{"other":1}'


def test_model_still_rejects_an_infinite_decimal():
    price = pydantic.create_model("Price", amount=(Decimal, ...))
    with pytest.raises(ValueError, match="finite"):
        codec_for(tuple[Path, price]).decode(b'["a",{"amount":"Infinity"}]')


def test_indistinguishable_member_is_rejected():
    first, second = (make_dataclass(name, [("pages", int)]) for name in ("First", "Second"))
    with pytest.raises(Ambiguous, match=r"Second.*First"):
        codec_for(list[first | second]).encode([second(1)])


@pytest.mark.parametrize("content", [b"", b"{", b"\xff", b'[{"file":1}]', b"[" * 100_000])
def test_invalid_input_is_a_value_error(content):
    with pytest.raises(ValueError):
        codec_for(list[Scan | Mail]).decode(content)


def test_bytes_stay_readable_when_a_path_becomes_a_string():
    content = codec_for(tuple[Path, bytes]).encode((Path("a"), b"text"))
    assert codec_for(tuple[str, bytes]).decode(content) == ("a", b"text")


def test_bytes_stay_readable_when_a_typed_dict_loses_its_path():
    content = codec_for(Draft).encode({"file": A, "data": b"text"})
    now = TypedDict("Now", {"file": str, "data": bytes})  # noqa: UP013
    assert codec_for(now).decode(content) == {"file": "a", "data": b"text"}
