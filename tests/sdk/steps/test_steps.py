"""Steps, as the functions in them see it."""

import asyncio
import inspect
from contextvars import ContextVar
from typing import Any

import pytest
from tests.sdk.handler_runs import make, run

from perdure import Retry, RetryLater, current_step, step
from perdure.core.limits import STEPS_AT_ONCE_MAX
from perdure.sdk.runtime import tracing
from perdure.sdk.runtime.step_hooks import DEFAULT_HOOKS

_user = ContextVar("user", default="nobody")


def test_steps_have_the_context_variables_of_their_handler() -> None:
    @step
    async def ask() -> str:
        return _user.get()

    @step
    def ask_in_thread() -> str:
        return _user.get()

    @make
    async def greet() -> list[str]:
        _user.set("ada")
        return [await ask(), await ask_in_thread()]

    assert run(greet, cut=0, close=0).value.content == b'["ada","ada"]'


@pytest.mark.parametrize("has_thread", [True, False])
def test_error_can_set_the_delay_before_the_next_try(
    monkeypatch: pytest.MonkeyPatch, has_thread: bool
) -> None:
    delays, tries = list[float](), []

    async def pause(seconds: float, *_: object) -> None:
        delays.append(seconds)

    @step(retry=Retry(tries=3, first=0.5), thread=has_thread)
    def call() -> str:
        tries.append((current_step().attempt, current_step().is_last_attempt))
        if len(tries) == 1:
            raise RetryLater(0.25, "busy")
        if len(tries) == 2:
            raise ValueError("broken")
        return "done"

    @make
    async def wait() -> str:
        return await call()

    monkeypatch.setattr(DEFAULT_HOOKS, "back_off", pause)
    assert run(wait, cut=0, close=0).value.content == b'"done"'
    assert delays == [0.25, 1.0]
    assert tries == [(1, False), (2, False), (3, True)]


def test_quick_steps_need_no_task(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracing, "is_used", lambda: False)
    tasks = set[object]()

    @step(thread=False)
    def add(number: int) -> int:
        tasks.add(asyncio.current_task())
        return number + 1

    @make
    async def count() -> int:
        return sum(await asyncio.gather(*map(add, range(STEPS_AT_ONCE_MAX + 10))))

    assert int(run(count, cut=0, close=0).value.content) == sum(range(STEPS_AT_ONCE_MAX + 11))
    assert tasks == {None}


def test_quick_step_whose_result_cannot_be_recorded_runs_once() -> None:
    runs = list[int]()

    @step(thread=False)
    def call() -> Any:
        runs.append(1)
        return object()

    @make
    async def wait() -> None:
        await call()

    with pytest.raises(AssertionError, match="result can't be serialized"):
        run(wait, cut=0, close=0)
    assert runs == [1]


def test_methods_can_be_steps() -> None:
    class Shop:
        def __init__(self, name: str) -> None:
            self.name = name

        @step
        async def charge(self, cents: int) -> str:
            return f"{cents} to {self.name}"

    @make
    async def pay() -> str:
        return await Shop("tea").charge(990)

    assert run(pay, cut=0, close=0).value.content == b'"990 to tea"'


def test_frameworks_see_that_steps_are_awaited() -> None:
    @step
    def plain(count: int, unit: str = "kg") -> str:
        return f"{count} {unit}"

    @step
    async def awaited() -> None: ...

    assert inspect.iscoroutinefunction(plain) and inspect.iscoroutinefunction(awaited)
    assert str(inspect.signature(plain)) == "(count: int, unit: str = 'kg') -> str"
