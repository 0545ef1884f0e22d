"""Values that pass into and out of steps."""

import contextvars
import enum
import io
import uuid
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import pydantic
from tests.integrations.differential.harness import agrees, reports
from tests.integrations.differential.steps import echo, make_note

from perdure import step

user = contextvars.ContextVar("user", default="anonymous")


@agrees
def test_dataclass_with_an_enum(side):
    class State(enum.Enum):
        PAID = 1

    @dataclass
    class Order:
        state: State
        items: tuple[str, ...]

    @step
    async def load(name: str) -> Order:
        return Order(State.PAID, (name,))

    async def main(name):
        return repr(await load(name))

    return main


@agrees
def test_named_tuple(side):
    class Point(NamedTuple):
        x: int
        y: int

    @step
    async def locate() -> Point:
        return Point(1, 2)

    async def main(name):
        return (await locate()).y

    return main


@reports("matches the return annotation")
def test_pydantic_validator(side):
    class Price(pydantic.BaseModel):
        cents: int

        @pydantic.field_validator("cents")
        @classmethod
        def convert(cls, value):
            return value * 100

    @step  # reported
    async def load() -> Price:
        return Price(cents=2)

    async def main(name):
        return (await load()).cents

    return main


@agrees
def test_pydantic_unset_fields(side):
    class Patch(pydantic.BaseModel):
        name: str = ""
        email: str | None = None

    @step
    async def load(name: str) -> Patch:
        return Patch(name=name)

    async def main(name):
        return (await load(name)).model_dump(exclude_unset=True)

    return main


@reports("matches the return annotation")
def test_subclass_as_a_result(side):
    @dataclass
    class Animal:
        name: str

    class Dog(Animal):
        pass

    @step  # reported
    async def load(name: str) -> Animal:
        return Dog(name)

    async def main(name):
        return isinstance(await load(name), Dog)

    return main


@reports("matches the return annotation")
def test_typed_dict_with_extra_keys(side):
    class User(TypedDict):
        name: str

    @step  # reported
    async def load(name: str) -> User:
        return {"name": name, "age": 36}

    async def main(name):
        return await load(name)

    return main


@agrees
def test_tuple_without_annotation(side):
    @step
    async def load(name):
        return [(name, 1)]

    async def main(name):
        return dict(await load(name))  # the pairs have become lists

    return main


@reports("isn't declared", "PY0001")
def test_integer_keys_without_annotation(side):

    async def main(name):
        return await echo({1: name})  # reported

    return main


@agrees
def test_datetime_without_annotation(side):

    async def main(name):
        return await echo(datetime(2030, 1, 1, tzinfo=UTC))

    return main


@agrees
def test_standard_types(side):
    @step
    async def load() -> tuple[Decimal, bytes, set[int], date, uuid.UUID, Path]:
        return Decimal("1.10"), b"\xff", {1}, date(2030, 1, 1), uuid.UUID(int=1), Path("a")

    async def main(name):
        return repr(await load())

    return main


@agrees
def test_time_zone_arithmetic(side):
    @step
    async def load() -> datetime:
        return datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Paris"))

    async def main(name):
        return (await load() + timedelta(days=180)).isoformat()

    return main


@agrees
def test_counter(side):
    @step
    async def count(name: str) -> Counter[str]:
        return Counter(name)

    async def main(name):
        return (await count(name)).most_common(1)

    return main


@agrees
def test_infinity_and_large_integers(side):
    @step
    async def load() -> tuple[float, int]:
        return float("inf"), 2**80

    async def main(name):
        return await load()

    return main


@agrees
def test_dictionary_order(side):

    async def main(name):
        return list(await echo({"z": 1, name: 2}))

    return main


@agrees
def test_generator_as_an_argument(side):

    async def main(name):
        return await step(sum)(n * n for n in range(4))

    return main


@reports("Pass a list")
def test_partly_consumed_iterator(side):
    @step  # reported
    async def read_header(lines) -> str:
        return next(lines)

    async def main(name):
        lines = iter(["header", name])
        return await read_header(lines), list(lines)

    return main


@agrees
def test_batch_is_reused(side):
    note = make_note(side)

    async def main(name):
        batch = []
        for n in range(2):
            batch.append(n)
            await note(name, batch)
            batch.clear()

    return main


@agrees
def test_result_is_modified(side):

    async def main(name):
        rows = await echo([name])
        rows.append(await echo("tea"))
        return rows

    return main


@reports("Return the new value")
def test_step_modifies_its_argument(side):
    @step  # reported
    async def add(rows: list[str]) -> None:
        rows.append("tea")

    async def main(name):
        rows = []
        await add(rows)
        return rows

    return main


@reports("Return the new value")
def test_step_appends_to_a_captured_list(side):

    async def main(name):
        rows = []

        @step  # reported
        async def add() -> None:
            rows.append(name)

        await add()
        return rows

    return main


@reports("Return the new value")
def test_step_assigns_a_nonlocal(side):

    async def main(name):
        total = 0

        @step  # reported
        async def add() -> None:
            nonlocal total
            total += 1

        await add()
        return total

    return main


@reports("Return the new value")
def test_step_writes_to_a_buffer(side):
    @step  # reported
    async def export(buffer) -> None:
        buffer.write("tea")

    async def main(name):
        buffer = io.StringIO()
        await export(buffer)
        return buffer.getvalue()

    return main


@reports("Return the new value")
def test_step_sets_a_context_variable(side):
    @step  # reported
    async def log_in(name: str) -> None:
        user.set(name)

    async def main(name):
        await log_in(name)
        return user.get()

    return main


@agrees
def test_step_restores_a_context_variable(side):
    @step
    def act_as(name: str) -> None:
        token = user.set(name)
        side.effect(user.get())
        user.reset(token)

    async def main(name):
        await act_as(name)
        return user.get()

    return main


@agrees
def test_time_zone_applied_in_the_handler(side):
    @step
    async def load() -> datetime:
        return datetime(2030, 1, 1, tzinfo=ZoneInfo("UTC"))

    async def main(name):
        return (await load()).astimezone(ZoneInfo("Europe/Paris")) + timedelta(days=180)

    return main
