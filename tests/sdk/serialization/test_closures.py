"""What a function brings to a step besides its arguments: variables, defaults, iterators."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from typing import Any

import pytest
from tests.sdk.handler_runs import make, run

from perdure import Retry, step
from perdure.sdk.detectors import guard
from perdure.sdk.serialization import copies

KEPT = list[int]()


@pytest.fixture
def _guarded() -> Iterator[None]:
    guard.install()
    yield
    guard.remove()


async def _use_a_list() -> str:
    items = [1]

    @step
    def work() -> None:
        items.append(2)

    await work()
    return str(items)


async def _count() -> str:
    count = 0

    @step
    async def work() -> None:
        nonlocal count
        count += 1

    await work()
    return str(count)


async def _call_a_neighbour() -> str:
    found = {"a": [1]}

    def again(depth: int) -> None:
        found["a"].append(depth)
        if depth:
            again(depth - 1)

    await step(lambda: again(2))()
    return str(found)


async def _give_arguments() -> str:
    items = [1]
    await step(partial(list.append, items))(2)
    return str(items)


LOCAL = [_use_a_list, _count, _call_a_neighbour, _give_arguments]


@pytest.mark.parametrize(
    ("function", "name"),
    [*zip(LOCAL, ["items", "count", r"found\['a'\]", r"\(list\)"], strict=True)],
)
def test_change_of_a_variable_stops_the_handler(function: Callable[..., Any], name: str) -> None:
    with pytest.raises(AssertionError, match=f"modified .*{name}.*, which the handler won't"):
        run(make(function), cut=0, close=0)


def test_variables_of_others_are_shared() -> None:
    seen = list[int]()

    @make
    async def main() -> None:
        first: int | None = None

        @step
        def work() -> None:
            seen.append(1 if first is None else 2)
            KEPT.append(len(seen))

        await work()
        first = 1
        await work()

    run(main, cut=0, close=0)
    assert (seen, KEPT) == ([1, 2], [1, 2])


def test_defaults_are_new_for_each_run() -> None:
    @step
    def work(item: int, items: list[int] = [], *, named: list[int] = []) -> list[int]:  # noqa: B006
        items.append(item)
        named.append(item)
        return items + named

    @make
    async def main(items: list[int] = []) -> str:  # noqa: B006
        items.append(1)
        await asyncio.sleep(1)
        return f"{items} {await work(1)} {await work(2)}"

    for seed in range(3):
        assert (
            run(main, seed, cut=0.5, close=0.5, input=b"").value.content == b'"[1] [1, 1] [2, 2]"'
        )


def test_each_try_gets_all_items_of_an_iterator() -> None:
    tries = list[int]()

    @step(retry=Retry(first=0.001))
    def add_up(numbers: Iterator[int], *, more: Iterator[int]) -> int:
        tries.append(sum(numbers) + sum(more))
        if len(tries) == 1:
            raise OSError("not yet")
        return tries[-1]

    @make
    async def main() -> str:
        numbers = (each for each in range(4))
        total = await add_up(numbers, more=map(int, "45"))
        await asyncio.sleep(1)
        return f"{total}, {[*numbers]} left"

    for seed in range(3):
        tries.clear()
        assert run(main, seed, close=0.5).value.content == b'"15, [] left"'
        assert tries == [15, 15]


async def _each_second() -> AsyncIterator[int]:
    yield 1


@pytest.mark.parametrize(
    ("iterate", "said"),
    [(_each_second, "async generator"), (lambda: iter("a" * 10), "infinite")],
)
def test_iterator_that_a_step_cannot_get(
    iterate: Callable[[], Any], said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    @make
    async def main() -> None:
        await step(print)(iterate())

    monkeypatch.setattr(copies, "STEP_ITEMS_MAX", 10)
    with pytest.raises(AssertionError, match=said):
        run(main, cut=0, close=0)
