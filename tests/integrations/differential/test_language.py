"""Control flow, functions, classes and exceptions."""

import asyncio
import contextlib
import contextvars
import functools
from decimal import Decimal, localcontext

from tests.integrations.differential.harness import agrees, reports
from tests.integrations.differential.steps import echo, make_note

from perdure import Retry, TerminalError, step, sync


class OutOfTea(TerminalError):
    pass


@agrees
def test_comprehension(side):
    note = make_note(side)

    async def main(name):
        return {n: await note(name, n) for n in range(3) if await echo(n != 1)}

    return main


@agrees
def test_pagination_loop(side):
    note = make_note(side)

    async def main(name):
        rows = []
        while page := await note(name, [1, 2, 3][len(rows) : len(rows) + 2]):
            rows += page
        return rows

    return main


@agrees
def test_recursion(side):
    note = make_note(side)

    async def factorial(name, n):
        return await note(name, n) * await factorial(name, n - 1) if n else 1

    async def main(name):
        return await factorial(name, 3)

    return main


@agrees
def test_match_statement(side):

    async def main(name):
        match await echo({"kind": "order", "items": [name, "tea"]}):
            case {"kind": "order", "items": [first, *_]}:
                return first

    return main


@agrees
def test_finally_block(side):
    note = make_note(side)

    async def main(name):
        try:
            return await note(name, "work")
        finally:
            await note(name, "clean up")

    return main


@agrees
def test_async_context_manager(side):
    note = make_note(side)

    @contextlib.asynccontextmanager
    async def lease(name):
        try:
            yield await note(name, "acquire")
        finally:
            await note(name, "release")

    async def main(name):
        async with lease(name):
            await note(name, "work")

    return main


@agrees
def test_exit_stack(side):
    note = make_note(side)

    async def main(name):
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(note, name, "last")
            stack.push_async_callback(note, name, "first")

    return main


@agrees
def test_async_generator(side):
    note = make_note(side)

    async def pages(name):
        for number in range(2):
            yield await note(name, number)

    async def main(name):
        return [page async for page in pages(name)]

    return main


@agrees
def test_generator_closed_with_aclosing(side):
    note = make_note(side)

    async def pages(name):
        try:
            yield await note(name, "page")
        finally:
            await note(name, "close")

    async def main(name):
        async with contextlib.aclosing(pages(name)) as stream:
            return await anext(stream)

    return main


@agrees
def test_decorator_around_a_step(side):
    def doubled(function):
        @functools.wraps(function)
        async def wrapper(*args):
            return 2 * await function(*args)

        return wrapper

    async def main(name):
        return await doubled(echo)(name)

    return main


@agrees
def test_step_around_a_decorator(side):
    def logged(function):
        @functools.wraps(function)
        def wrapper(name):
            side.effect(name)
            return function(name)

        return wrapper

    @step
    @logged
    async def greet(name: str) -> str:
        return name.title()

    async def main(name):
        return await greet(name)

    return main


@agrees
def test_partial(side):
    note = make_note(side)

    async def main(name):
        return await functools.partial(note, name)(value=1)

    return main


@agrees
def test_lambda_in_a_loop(side):

    async def main(name):
        return await asyncio.gather(*[step(lambda n=n: name * n)() for n in range(3)])

    return main


@agrees
def test_step_calls_a_step(side):
    note = make_note(side)

    @step
    async def outer(name: str) -> int:
        return await note(name, 1) + await note(name, 2)

    async def main(name):
        return await outer(name)

    return main


@agrees
def test_class_and_static_methods(side):
    class Prices:
        rate = 2

        @classmethod
        @step
        async def convert(cls, cents: int) -> int:
            return cents * cls.rate

        @staticmethod
        @step
        async def look_up(item: str) -> int:
            return len(item)

    async def main(name):
        return await Prices.convert(await Prices().look_up(name))

    return main


@agrees
def test_super_in_a_step(side):
    class Bank:
        @step
        async def pay(self, name: str) -> None:
            side.effect(name, "paid")

    class Premium(Bank):
        @step
        async def pay(self, name: str) -> None:
            side.effect(name, "bonus")
            await super().pay(name)

    async def main(name):
        await Premium().pay(name)

    return main


@agrees
def test_callable_instance(side):
    class Greeter:
        async def __call__(self, name: str) -> str:
            side.effect(name)
            return name

    async def main(name):
        return await step(Greeter())(name)

    return main


@agrees
def test_single_dispatch(side):
    describe = functools.singledispatch(repr)
    describe.register(int, echo)

    async def main(name):
        return describe(name), await describe(1)

    return main


@agrees
def test_cached_function_as_a_step(side):
    @step
    @functools.cache
    def look_up(name: str) -> int:
        side.effect(name)
        return len(name)

    async def main(name):
        return await look_up(name) + await look_up(name)

    return main


@agrees
def test_context_variable_read_by_a_step(side):
    user = contextvars.ContextVar("user")

    @step
    def whoami() -> str:
        return user.get()

    async def main(name):
        user.set(name)
        return await whoami(), user.get()

    return main


@agrees
def test_decimal_context(side):

    async def main(name):
        with localcontext(prec=ord(name[0]) - 90):
            return Decimal(await echo(1)) / 3

    return main


@reports("caused_by(Declined)")
def test_catching_a_final_error(side):
    class Declined(Exception):
        def __init__(self, card, *, reason):
            super().__init__(f"{card}: {reason}")
            self.reason = reason

    @step(final=Declined)
    async def charge(card: str) -> None:
        raise Declined(card, reason="expired")

    async def main(name):
        try:
            await charge(name)  # reported
        except Declined as error:
            return str(error), error.reason

    return main


@reports("final=LookupError")
def test_suppressing_an_error_that_is_retried(side):
    @sync.step(retry=Retry(tries=2))
    def look_up(name: str) -> int:
        return {}[name]

    def main(name):
        with contextlib.suppress(LookupError):
            return look_up(name)  # reported

    return main


@agrees
def test_catching_a_terminal_error(side):
    @step
    async def reserve(name: str) -> None:
        raise OutOfTea(name)

    async def main(name):
        try:
            await reserve(name)
        except OutOfTea as error:
            return error.message

    return main


@agrees
def test_exception_chaining(side):

    async def main(name):
        try:
            try:
                int(await echo(name))
            except ValueError as error:
                await echo("log")
                raise LookupError(name) from error
        except LookupError as error:
            return repr(error.__cause__)

    return main


@agrees
def test_synchronous_loop(side):
    @sync.step
    def note(name: str, n: int) -> int:
        side.effect(name, n)
        return n

    def main(name):
        return sorted((2, 1, 3), key=functools.partial(note, name))

    return main


@agrees
def test_synchronous_context_manager(side):
    @sync.step
    def note(name: str, text: str) -> None:
        side.effect(name, text)

    @contextlib.contextmanager
    def lease(name):
        try:
            yield note(name, "acquire")
        finally:
            note(name, "release")

    def main(name):
        with lease(name):
            note(name, "work")

    return main
