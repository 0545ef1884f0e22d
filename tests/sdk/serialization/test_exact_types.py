"""Step results and state come back as they went in, or are refused, and stay plain JSON."""

import dataclasses
import enum
import json
import math
import os
import random
from collections import Counter, deque
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from pathlib import Path, PurePosixPath, PureWindowsPath
from time import tzset
from typing import Any, NamedTuple, NotRequired, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from dateutil import tz
from tests.support.call_counts import counting_calls

from perdure import App, Object, Service, State, handler, mapping, state, step
from perdure.embed.testing.errors import Stuck
from perdure.sdk.errors import UntypedValue
from perdure.sdk.serialization.aes_gcm import AesGcmCodec
from perdure.sdk.serialization.codec_interface import Untyped
from perdure.sdk.serialization.codecs import Use, codec_for
from perdure.sdk.serialization.json_text import join_items, split_items
from perdure.sdk.serialization.markers import SHAPE, add_shape, split_shape
from perdure.sdk.serialization.places import Place
from perdure.sdk.serialization.shapes import Description
from perdure.sdk.serialization.signature import read_signature
from perdure.sdk.serialization.types import type_codec

SEEDS = int(os.environ.get("SEEDS", "150"))
BERLIN = ZoneInfo("Europe/Berlin")
NINE = datetime(2027, 3, 27, 9, tzinfo=BERLIN)


class Colour(enum.Enum):
    RED = "red"
    ONE = 1


class Size(enum.StrEnum):
    BIG = "big"


class Level(enum.IntFlag):
    LOW = 1
    HIGH = 2


@dataclasses.dataclass(frozen=True)
class Row:
    name: str
    extra: Any


class Model(pydantic.BaseModel):
    extra: Any
    name: str = "unset"


class Struct(msgspec.Struct, frozen=True, rename="upper"):
    name: str
    extra: Any


class Typed(TypedDict):
    name: str
    extra: NotRequired[Any]


class Pair(NamedTuple):
    name: str
    extra: Any


def make_scalar(dice):
    moment = datetime(2027, 10, 31) + timedelta(minutes=30 * dice.randrange(8))  # DST ends
    zone = dice.choice([None, UTC, BERLIN, ZoneInfo("Asia/Tokyo"), timezone(timedelta(hours=3))])
    return dice.choice(
        [
            *(
                None,
                True,
                dice.randrange(-5, 10**20),
                2.5,
                "7",
                "2027-01-08",
                "é\ud83d"[: dice.randrange(3)],
            ),
            *(Decimal(dice.randrange(10**6)).scaleb(dice.randrange(-9, 3)), Decimal("Infinity")),
            *(UUID(int=dice.getrandbits(128)), dice.randbytes(dice.randrange(4)), b"text"),
            moment.replace(tzinfo=zone, fold=dice.randrange(2) if zone is BERLIN else 0),
            *(moment.date(), time(9, 30, 0, 5), timedelta(seconds=dice.randrange(-(10**7), 10**7))),
            *(Path("a/b"), PurePosixPath("/c"), PureWindowsPath("C:/d")),
            *(Colour.RED, Colour.ONE, Size.BIG, Level.LOW | Level.HIGH),
        ]
    )


def make_value(dice, depth=3):
    if not depth or dice.random() < 0.3:
        return make_scalar(dice)
    items = [make_value(dice, depth - 1) for _ in range(dice.choice([0, 1, 2, 3, 40][: 6 - depth]))]
    # Equal members of different types would collapse in a set, or in its JSON.
    members = dice.choice([[UUID(int=1), date(2027, 1, 8), "x"], [Decimal(3), 9], [NINE, 4], []])
    return dice.choice(
        [
            *(items, tuple(items), deque(items, dice.choice([None, 50])), Counter("aab")),
            *(set(members), frozenset(members), {f"k{at}": each for at, each in enumerate(items)}),
            [
                {"price": dice.choice([None, Decimal(at)]), "rest": each}
                for at, each in enumerate(items)
            ],
            [(at, each) for at, each in enumerate(items)],
        ]
    )


def outline(value):
    """Returns a value's contents and types, in which a tuple counts as a list."""
    if isinstance(value, datetime):
        return (
            value.replace(tzinfo=None, fold=0),
            value.utcoffset(),
            getattr(value.tzinfo, "key", 0),
        )
    if isinstance(value, set | frozenset):
        return type(value), sorted(repr(outline(each)) for each in value)
    if isinstance(value, dict):
        return type(value), {key: outline(item) for key, item in value.items()}
    if isinstance(value, list | tuple | deque):
        return isinstance(value, deque) and [value.maxlen], [*map(outline, value)]
    if isinstance(value, Row | Model | Struct):
        return type(value), value.name, outline(value.extra)
    return type(value), repr(value)


HOLDERS = {
    "any": (Any, lambda value: value),
    "dict": (dict, lambda value: {"a": value}),
    "optional": (list[Any] | None, lambda value: [value, None]),
    "tuple": (tuple[int, Any], lambda value: (1, value)),
    "keys": (dict[int, Any], lambda value: {1: value, 2: "text"}),
    "rows": (list[Row], lambda value: [Row("a", value), Row("b", 1)]),
    "struct": (Struct, lambda value: Struct("a", value)),
    "typed dict": (Typed, lambda value: {"extra": value, "name": "a"}),
    "named tuple": (Pair, lambda value: Pair("a", value)),
    "model": (Model, lambda value: Model(extra=value)),
}


@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("use", [Use.STEP_RESULT, Use.STATE])
def test_value_is_restored_or_refused(holder, use):
    hint, wrap = HOLDERS[holder]
    codec, refused = codec_for(hint, use), 0
    for seed in range(SEEDS):
        value = wrap(make_value(random.Random(seed)))
        try:
            content, first = codec.record(value)
        except ValueError:
            assert hint is Model, seed  # pydantic can't write a path next to binary data, say
            refused += 1
            continue
        assert outline(first) == outline(codec.decode(content)) == outline(value), seed
        assert split_shape(content)[0] == type_codec(hint).encode(value), seed
        assert json.loads(content) == json.loads(split_shape(content)[0])
    assert refused < SEEDS / 2


class Reversing:
    def encode(self, content):
        return content[::-1]

    decode = encode


@pytest.mark.parametrize("codec", [None, Reversing(), AesGcmCodec({"one": bytes(32)})], ids=type)
def test_values_pass_through_steps_state_and_replays(durable, codec):
    values, seen = [make_value(random.Random(seed)) for seed in range(SEEDS // 10)], []

    @step
    def load(number: int):
        return values[number]

    class Shelf(Object, elsewhere=True):
        items = state(factory=list)
        entries = mapping(Any)

        @handler
        async def put(self, number: int) -> None:
            self.items.append(value := await load(number))
            self.entries["last"] = value

        @handler
        async def look(self) -> None:
            seen[:] = [self.items[-1], await self.entries.get("last")]

    durable.serve(App(Shelf, codec=codec), replay="each")
    for number, value in enumerate(values):
        _ = durable.run(Shelf("a").put, number).result
        _ = durable.run(Shelf("a").look).result
        assert outline(seen) == outline([value, value])


@pytest.mark.parametrize("use", [Use.STEP_RESULT, Use.STATE])
def test_value_without_a_shape_decodes_as_plain_json(use):
    for seed in range(SEEDS):
        content = type_codec(Any).encode(make_value(random.Random(seed)))
        assert codec_for(Any, use).decode(content) == json.loads(content)


def make_whitespace(dice):
    tags = [
        None,
        "d",
        "/",
        "u",
        "{",
        "?x",
        "#",
        "c",
        "q5",
        "|",
        "T../x",
        "TAsia/Tokyo",
        "eos:system",
        7,
    ]

    def make_shape(depth):
        if not depth or dice.random() < 0.3:
            return dice.choice(tags)
        names = {
            name: make_shape(depth - 1) for name in dice.sample(["at", "extra", "0", "name"], 2)
        }
        return dice.choice([[dice.choice(["", *tags]), names], ["|", [0, 9], [names]], [names]])

    if dice.random() < 0.3:
        return SHAPE + bytes(dice.choices(b" \t\r\n", k=dice.randrange(80)))
    return add_shape(b"", json.dumps(make_shape(3)).encode())


def test_whitespace_in_an_input_changes_nothing():
    def receive(name: str, extra: dict, at: datetime, rows: list[Row]): ...

    signature = read_signature(receive)
    body = b'{"name":"1"%b,"extra":{"name":"a/b","0":["1"]%b},"at":"2027-03-27T09:00:00+01:00"%b,'
    body += b'"rows":[{"name":"1","extra":"2027-03-27T09:00:00+09:00"%b}%b]%b}'
    expected = outline(signature.decode(body % ((b"",) * 6)))
    for seed in range(SEEDS * 4):
        dice = random.Random(seed)
        found = signature.decode(body % tuple(make_whitespace(dice) for _ in range(6)))
        assert outline(found) == expected, seed


def test_whitespace_in_stored_data_never_overrides_a_declared_type():
    codec = codec_for(list[Row], Use.STATE)
    for seed in range(SEEDS * 4):
        content = b'[{"name":"1","extra":["1"]}%b]' % make_whitespace(random.Random(seed))
        try:
            rows = codec.decode(content)
        except ValueError:
            continue
        assert (type(rows), type(rows[0]), rows[0].name) == (list, Row, "1"), seed


def test_table_describes_each_column_once():
    rows = [{"id": at, "price": Decimal(at) if at % 3 else None, "at": NINE} for at in range(2_000)]
    for table in (
        rows,
        [tuple(each.values()) for each in rows],
        {str(at): rows[at] for at in range(99)},
    ):
        content = codec_for(Any, Use.STEP_RESULT).encode(table)
        assert len(split_shape(content)[1]) < 70


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (dict[int, Decimal], {1: Decimal(1)}),
        (list[date], [date(2027, 1, 1)]),
        (datetime, datetime(2027, 1, 1, tzinfo=UTC)),
        (Any, {"a": [1, 2.5, None, (1, 2), math.inf]}),
    ],
)
def test_other_values_keep_their_bytes(hint, value):
    assert codec_for(hint, Use.STATE).encode(value) == type_codec(hint).encode(value)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (deque[int], deque([1], 3)),
        (set, {UUID(int=1)}),
        (set[datetime], {NINE}),
        (Any, {(1, Decimal(2))}),
        (Any, [Decimal("NaN")]),
        (Any, datetime(2027, 3, 28, 2, 30, tzinfo=BERLIN)),  # a time that doesn't exist
    ],
)
def test_detail_is_restored(hint, value):
    codec = codec_for(hint, Use.STATE)
    assert repr(codec.decode(codec.encode(value))) == repr(value)


def test_later_annotation_takes_precedence():
    content = codec_for(dict, Use.STATE).encode({"a": Decimal(1)})
    assert codec_for(dict[str, str], Use.STATE).decode(content) == {"a": "1"}


@pytest.mark.parametrize(
    ("value", "hint"), [([Row("a", Decimal(1))], list[Row]), ({7: NINE}, dict[int, Any])]
)
def test_refused_result_decodes_once_its_type_is_declared(value, hint):
    with pytest.raises(Untyped) as failure:
        codec_for(Any, Use.STEP_RESULT).record(value)
    with pytest.raises(Untyped):
        codec_for(Any, Use.STEP_RESULT).decode(failure.value.content)
    assert outline(codec_for(hint, Use.STEP_RESULT).decode(failure.value.content)) == outline(value)


@pytest.fixture
def machine_zone(monkeypatch):
    def set_zone(name):
        monkeypatch.setenv("TZ", name)
        tzset()

    yield set_zone
    monkeypatch.undo()
    tzset()


jobs = Service("LocalTimes")


@step
def describe_job() -> list[datetime]:
    return [datetime(2027, 3, day, 9, tzinfo=tz.tzlocal()) for day in (27, 28)]


@jobs.handler
async def measure_job(start: datetime, end: datetime) -> tuple[timedelta, datetime]:
    return end - start, start + timedelta(days=1)


@jobs.handler
async def review_job() -> tuple[timedelta, datetime]:
    return await measure_job(*await describe_job())


def test_local_times_keep_their_arithmetic_across_daylight_saving_time(durable, machine_zone):
    machine_zone("Europe/Berlin")
    assert durable.run(review_job).result == (timedelta(hours=23), NINE + timedelta(days=1))


def test_local_time_keeps_its_offset_on_a_machine_in_another_zone(machine_zone):
    machine_zone("Europe/Berlin")
    codec = codec_for(datetime, Use.STATE)
    content, _ = codec.record(NINE.replace(tzinfo=tz.tzlocal()))
    machine_zone("America/New_York")
    assert codec.decode(content).isoformat() == NINE.isoformat()


class Seasonal(tzinfo):
    def utcoffset(self, moment):
        return moment and timedelta(hours=moment.month // 6)

    dst = tzname = lambda *_: None


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (dict[str, int], {7: 1}),
        (dict, {"a": {UUID(int=1): 1}}),
        (str, UUID(int=1)),
        (Any, enum.Enum("Local", "A").A),
        (datetime, NINE.replace(tzinfo=Seasonal())),
    ],
)
def test_state_that_would_change_is_refused(hint, value):
    with pytest.raises(Untyped):
        codec_for(hint, Use.STATE).record(value)


def test_step_result_becomes_its_declared_type():
    assert codec_for(str, Use.STEP_RESULT).record(UUID(int=1))[1] == str(UUID(int=1))


@dataclasses.dataclass
class Visit:
    at: datetime


def test_arguments_keep_their_time_zones():
    def one(at: datetime): ...
    def several(at: datetime, visit: Visit | None, times: list[datetime]): ...

    for function, args in (
        (one, (NINE,)),
        (several, (NINE, Visit(NINE), [NINE, NINE.astimezone(UTC)])),
    ):
        signature = read_signature(function)
        assert repr([*signature.decode(signature.encode(args, {})).values()]) == repr([*args])


def test_batched_items_keep_their_time_zones():
    codec = codec_for(list[Visit], Use.ARGUMENT)
    items = split_items(codec.encode([Visit(NINE)]))
    assert [each.at.tzinfo for each in codec.decode(join_items(items * 2))] == [BERLIN] * 2


def test_argument_without_a_type_is_refused_by_its_sender():
    def receive(order: dict, id: str = ""): ...

    signature = read_signature(receive)
    with pytest.raises(
        UntypedValue, match=r"argument order .* Decimal would be deserialized as str"
    ):
        signature.encode(({"price": Decimal(1)},), {})
    content = signature.encode(({"size": Size.BIG, "pair": (1, 2)}, UUID(int=1)), {})
    assert signature.decode(content) == {
        "order": {"size": "big", "pair": [1, 2]},
        "id": str(UUID(int=1)),
    }


def test_annotating_a_step_continues_without_repeating_it(durable):
    shop, runs = Service("Shop", elsewhere=True), []

    def load():
        runs.append(1)
        return Row("tea", Decimal(2))

    current = [step(load)]

    @shop.handler
    async def buy() -> Decimal:
        return (await current[0]()).extra * 3

    durable.serve(shop)
    run = durable.start(buy)
    for problem in ("has run, but", "can't use the result"):
        with pytest.raises(Stuck, match=rf"{problem}.* type Row .*\[PY0001\]"):
            _ = run.result
        if problem != "has run, but":
            load.__annotations__["return"] = Row
            current[0] = step(load)
        durable.client.invocation(buy, run.id).resume()
    assert (run.result, runs) == (6, [1])


def test_added_field_keeps_the_shape_of_stored_state(durable):
    @dataclasses.dataclass
    class Wider:
        name: str
        extra: Any
        id: int = dataclasses.field(default_factory=lambda: 5)

    def declare(kind):
        class Box(Object, elsewhere=True):
            row: State[kind | None] = state(None)

            @handler
            async def swap(self) -> str:
                before, self.row = self.row, kind("a", Decimal(2))
                return repr(before and before.extra)

        durable.serve(Box)
        return Box("a").swap

    assert durable.run(declare(Row)).result == "None"
    assert durable.run(declare(Wider)).result == "Decimal('2')"


@dataclasses.dataclass
class Reading:
    value: Decimal
    at: datetime


@pytest.mark.parametrize(
    ("hint", "row"),
    [
        (list[Reading], Reading(Decimal(1), NINE.astimezone(UTC))),
        (Any, {"value": Decimal(1), "at": NINE.astimezone(UTC)}),
        (Any, [1, Decimal(1)]),
    ],
)
def test_rows_of_a_table_are_described_by_column(hint, row):
    counts, place = [], Place([hint])
    for size in (2, 2, 200):  # the first round fills caches
        rows = [row] * size
        decoded = type_codec(hint).record(rows)[1]
        with counting_calls() as calls:
            Description(rows, decoded, place, restores_types=True)
        counts.append(calls.count)
    assert counts[2] - counts[1] < 200, "at most one call for each row"


def test_rows_with_different_keys_or_zones_keep_their_types():
    rows = [{"a": Decimal(1), "at": NINE}, {"b": date(2027, 1, 1), "at": NINE.astimezone(UTC)}]
    codec = codec_for(Any, Use.STEP_RESULT)
    restored = codec.decode(codec.record(rows)[0])
    assert restored == rows
    assert [each["at"].tzinfo for each in restored] == [BERLIN, UTC]
