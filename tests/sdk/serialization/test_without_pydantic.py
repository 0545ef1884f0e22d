"""Paths and unions of dataclasses work without pydantic, and are stored as they are with it."""

import json
import random
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import MISSING, dataclass, field, fields, is_dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum
from pathlib import Path, PurePath, PurePosixPath, PureWindowsPath
from typing import (
    Annotated,
    Any,
    Generic,
    Literal,
    NamedTuple,
    NotRequired,
    TypedDict,
    TypeVar,
    Union,
    get_args,
    get_origin,
)
from uuid import UUID

import pytest

from perdure.sdk.serialization import types
from perdure.sdk.serialization.codec_interface import Ambiguous
from perdure.sdk.serialization.codecs import Use, codec_for
from perdure.sdk.serialization.fallback_codec import fallback_codec
from perdure.sdk.serialization.pydantic_codec import model_codec
from perdure.sdk.serialization.untyped import encode_untyped

T = TypeVar("T")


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


@pytest.fixture
def without_pydantic(monkeypatch):
    monkeypatch.setitem(sys.modules, "perdure.sdk.serialization.pydantic_codec", None)
    monkeypatch.setattr(types, "_make_cached", types._make)


_EXAMPLES = [
    (Path, Path("/in/ä b.pdf")),
    (PureWindowsPath | None, PureWindowsPath("C:/in/a.pdf")),
    (dict[Path, list[PurePath]], {Path("a"): [PurePath("b")]}),
    (Scan | Mail | None, Mail(Path("a"))),
    (Annotated[Scan | Mail, "note"], Scan(Path("a"))),
    (Folder, Folder([Folder([Scan(Path("a"))])])),
    (Page[Scan | Mail], Page([Mail(Path("a")), Scan(Path("b"))])),
    (Span, Span(Path("a"), float("inf"))),
    (Sequence[Span], [Span(Path("a"), 2)]),
    (list[tuple[Path, bytes]], [(Path("a"), b"text"), (Path("b"), b"\xff\xfe")]),
]


@pytest.mark.parametrize(("hint", "value"), _EXAMPLES)
def test_every_use_stores_the_same_bytes(hint, value, request):
    stored = {use: codec_for(hint, use).encode(value) for use in Use}
    request.getfixturevalue("without_pydantic")
    for use, content in stored.items():
        assert codec_for(hint, use).record(value) == (content, value)
        assert codec_for(hint, use).decode(content) == value


@pytest.mark.parametrize("value", [Path("a"), Scan(Path("a")), {Path("a"): [Mail(Path("b"))]}])
def test_signals_are_sent_as_the_same_bytes(value, request):
    content = encode_untyped(value)
    request.getfixturevalue("without_pydantic")
    assert encode_untyped(value) == content


def test_typed_dict_works_with_and_without_pydantic(request):
    assert codec_for(Upload).encode({"file": Path("a")}) == b'{"file":"a"}'
    request.getfixturevalue("without_pydantic")
    assert codec_for(Upload).decode(b'{"file":"a"}') == {"file": Path("a")}


def test_indistinguishable_member_is_rejected(without_pydantic):
    first, second = (make_dataclass(name, [("pages", int)]) for name in ("First", "Second"))
    with pytest.raises(Ambiguous, match=r"Second.*First"):
        codec_for(list[first | second]).encode([second(1)])


@pytest.mark.parametrize("content", [b"", b"{", b"\xff", b'[{"file":1}]', b"[" * 100_000])
def test_invalid_input_is_a_value_error(content, without_pydantic):
    with pytest.raises(ValueError):
        codec_for(list[Scan | Mail]).decode(content)


def test_unsupported_part_is_still_rejected(without_pydantic):
    with pytest.raises(TypeError):
        codec_for(tuple[Path, complex])


def test_bytes_stay_readable_when_a_path_becomes_a_string(without_pydantic):
    content = codec_for(tuple[Path, bytes]).encode((Path("a"), b"text"))
    assert codec_for(tuple[str, bytes]).decode(content) == ("a", b"text")


def test_schema_describes_paths_and_members(without_pydantic):
    schema = codec_for(Scan | Mail).schema()
    assert schema["anyOf"] == [{"$ref": "#/$defs/Scan"}, {"$ref": "#/$defs/Mail"}]
    assert schema["$defs"]["Scan"] == codec_for(Scan).schema()
    assert schema["$defs"]["Scan"]["required"] == ["file"]
    assert schema["$defs"]["Scan"]["properties"] == {
        "file": {"type": "string", "format": "path"},
        "kind": {"enum": ["scan"], "default": "scan"},
    }
    assert codec_for(Folder).schema()["$defs"].keys() == {"Folder", "Scan"}


_PROGRAM = """
import sys
sys.modules["pydantic"] = sys.modules["pydantic_core"] = None
from dataclasses import dataclass
from pathlib import Path
from perdure import Object, State, handler, signal, state, step

@dataclass
class Scan:
    file: Path

@dataclass
class Note:
    text: str

@step
async def read(file: Path) -> Scan | Note:
    return Scan(file)

class Inbox(Object):
    last: State[Scan | Note | None] = state(None)

    @handler
    async def add(self, file: Path) -> list[Scan | Note | None]:
        self.last = await read(file)
        return [self.last, await signal("next", Scan | Note)]

def test_inbox(durable):
    durable.serve(Inbox)
    with durable.client as client:
        started = client.send(Inbox("a").add, Path("a.pdf"))
        started.signal("next", Note("done"))
        assert started.result() == [Scan(Path("a.pdf")), Note("done")]
"""


@pytest.mark.long
def test_program_runs_without_pydantic(tmp_path):
    (tmp_path / "test_inbox.py").write_text(_PROGRAM)
    options = ["-q", "--disable-plugin-autoload", "-p", "perdure.embed.testing.plugin"]
    command = [sys.executable, "-m", "pytest", *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr


_VALUES = {
    int: [0, 1, 2, -7, 2**70],
    float: [0.0, 1.0, 2.5, 1e-7, 1.5e-5, 1e16, -1e300],
    bool: [True, False],
    str: ["a", "b", "1", "2.5", "yes", "2026-01-02", 'é"\n\x7f'],
    bytes: [b"a", b"\xfb\xff"],
    Path: [Path("a"), Path("/in/1"), Path("1")],
    PurePosixPath: [PurePosixPath("b")],
    date: [date(2026, 1, 2)],
    datetime: [datetime(2026, 1, 2), datetime(2026, 1, 2, 3, 4, 5, 600, UTC)],
    time: [time(3, 4, 5, 600)],
    timedelta: [timedelta(0), timedelta(400, 3660), timedelta(seconds=-0.25), timedelta(365)],
    UUID: [UUID(int=7)],
    Decimal: [Decimal("2.5"), Decimal(1)],
    Color: [*Color],
    Level: [*Level],
    Any: [1, "a", None, [2.5], {"x": 1}],
    type(None): [None],
}
_LEAVES = [
    *_VALUES,
    *[int, str, float, Path] * 2,
    *(Literal["a"], Literal["b"], Literal["a", "b"], Literal[1], Literal[Color.RED]),
]


def _random_type(rng, depth):
    if depth == 0 or rng.random() < 0.5:
        return rng.choice(_LEAVES)
    inner = _random_type(rng, depth - 1)
    match rng.randrange(8):
        case 0:
            return list[inner]
        case 1:
            return dict[rng.choice([str, Path, int, Color, Level, date, UUID]), inner]
        case 2:
            return rng.choice([tuple[inner, ...], tuple[inner, int]])
        case 3:
            return Union[inner, None]  # noqa: UP007
        case 4:
            return _random_dataclass(rng, depth - 1)
        case 5:
            return Union[tuple(rng.sample([int, float, str, bool, Path], 2))]  # noqa: UP007
    return _random_union(rng, depth - 1)


def _random_union(rng, depth):
    members = [_random_dataclass(rng, depth) for _ in range(rng.randint(2, 3))]
    members += rng.choice([[], [], [None], [str], [Path], [dict[str, int]]])
    return Union[tuple(rng.sample(members, len(members)))]  # noqa: UP007


def _random_dataclass(rng, depth):
    declared = []
    for name in rng.sample("xyz", rng.choice([0, 1, 1, 1, 2, 2, 3])):
        hint = _random_type(rng, depth)
        default = _random_value(rng, hint)
        factory = (lambda value=default: value) if rng.random() < 0.4 else MISSING
        declared.append((name, hint, field(default_factory=factory)))
    return make_dataclass(f"Record{rng.getrandbits(32)}", declared, kw_only=True)


def _random_value(rng, hint):
    origin, arguments = get_origin(hint), get_args(hint)
    if is_dataclass(hint):
        return hint(**{each.name: _random_value(rng, each.type) for each in fields(hint)})
    if origin is None:
        return rng.choice(_VALUES[hint])
    if origin is Literal:
        return rng.choice(arguments)
    if origin is dict:
        return {_random_value(rng, arguments[0]): _random_value(rng, arguments[1])}
    if origin is list or ... in arguments:
        return origin(_random_value(rng, arguments[0]) for _ in range(rng.randrange(3)))
    if origin is tuple:
        return tuple(_random_value(rng, each) for each in arguments)
    return _random_value(rng, rng.choice(arguments))


def _outcome(function, argument):
    try:
        return repr(function(argument)).replace("TzInfo(0)", repr(UTC))
    except Ambiguous:
        return "ambiguous"
    except ValueError:
        return "invalid"


def find_disagreements(seed):
    """Yields where the codecs differ, for stored values and for callers that omit a field."""
    rng = random.Random(seed)
    hint = _random_union(rng, seed % 3)
    ours, theirs = fallback_codec(hint), model_codec(hint)
    for _ in range(8):
        value = _random_value(rng, hint)
        cases = [("record", value)]
        content = ours.write(value)
        if content.startswith(b'{"'):
            members = [*json.loads(content).items()]
            cases += [("decode", content), ("decode", json.dumps(dict(members[1:])).encode())]
        for method, argument in cases:
            outcomes = [_outcome(getattr(codec, method), argument) for codec in (ours, theirs)]
            if outcomes[0] != outcomes[1]:
                yield hint, method, argument, *outcomes


@pytest.mark.long
def test_random_unions_agree_with_pydantic():
    assert [(seed, *each) for seed in range(200) for each in find_disagreements(seed)] == []
