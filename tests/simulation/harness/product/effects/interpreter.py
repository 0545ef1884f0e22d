"""Runs a tree with ordinary asyncio code. Subclasses supply the steps, calls and sagas."""

import asyncio
from abc import ABC, abstractmethod
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any, NamedTuple

from tests.simulation.harness.product.effects import tree as t

from perdure import TerminalError

Receipt = dict[str, str]
"""What a handler promises its caller: the confirmation of each booking, by place."""


class Scope(NamedTuple):
    """Where a node runs. A saga has its own receipt, which counts only if the saga succeeds."""

    place: str
    receipt: Receipt
    saga: Any = None


class Interpreter(ABC):
    """Interprets the body of one handler."""

    def __init__(self) -> None:
        self.receipt: Receipt = {}

    @abstractmethod
    async def run_step(self, action: t.Action, place: str, step: t.Step) -> str:
        """Runs a step with its retries, and returns its confirmation."""

    @abstractmethod
    async def call(self, call: t.Call, place: str) -> Receipt:
        """Makes a call, and returns the callee's receipt. A send returns an empty one."""

    @abstractmethod
    def start_work(self, node: t.Check | t.Call, place: str) -> asyncio.Future[Any]:
        """Starts a step or an ordinary call, and returns its own future."""

    @abstractmethod
    def open_saga(self, saga: t.Saga) -> AbstractAsyncContextManager[Any]:
        """Returns a context manager whose value has the method ``undo``."""

    @abstractmethod
    async def perform_special(self, node: t.Node, place: str) -> Any:
        """Performs a node that plain asyncio has no equivalent for, such as ``Receive``."""

    @abstractmethod
    def note(self, event: str, place: str, detail: Any = None) -> None:
        """Observes that a node "began", "ended" or "raised", or that a saga is "undoing"."""

    async def run(self, body: t.Nodes, place: str) -> Receipt:
        await self.perform_all(body, Scope(place, self.receipt))
        return dict(self.receipt)

    async def perform_all(self, nodes: t.Nodes, scope: Scope) -> None:
        for node in nodes:
            await self.perform(node, scope)

    async def perform(self, node: t.Node, outer: Scope) -> None:
        scope = outer._replace(place=f"{outer.place}.{node.token}")
        self.note("began", scope.place)
        try:
            result = await self._dispatch(node, scope)
        except (Exception, asyncio.CancelledError) as error:
            self.note("raised", scope.place, type(error).__name__)
            raise
        self.note("ended", scope.place, result)

    async def _dispatch(self, node: t.Node, scope: Scope) -> Any:
        match node:
            case t.Book():
                return await self.book(node, scope)
            case t.Write():
                return await self.run_step("write", scope.place, node.step)
            case t.Check():
                return await self.run_step("check", scope.place, node.step)
            case t.Sleep():
                return await self.sleep(node.seconds)
            case t.Raise():
                raise TerminalError(f"raised at {scope.place}", code=422)
            case t.Sequence():
                return await self.perform_all(node.body, scope)
            case t.Loop():
                return await self.loop(node, scope)
            case t.Gather():
                return await self.gather(node, scope)
            case t.Group():
                return await self.group(node, scope)
            case t.FanOut():
                return await self.fan_out(node, scope)
            case t.Wait():
                return await self.wait(node, scope)
            case t.Shield():
                return await self.shield(node, scope)
            case t.Timeout():
                return await self.timeout(node, scope)
            case t.Try():
                return await self.attempt(node, scope)
            case t.OnCancel():
                return await self.clean_up(node, scope)
            case t.Saga():
                return await self.saga(node, scope)
            case t.Call():
                return await self.delegate(node, scope)
            case _:
                return await self.perform_special(node, scope.place)

    async def book(self, node: t.Book, scope: Scope) -> str:
        if scope.saga is not None:
            self.register_refund(scope.saga, node, scope.place)
        scope.receipt[scope.place] = await self.run_step("book", scope.place, node.step)
        return scope.receipt[scope.place]

    def register_refund(self, saga: Any, node: t.Book, place: str) -> None:
        saga.undo(self.run_step, "refund", place, node.refund)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def loop(self, node: t.Loop, scope: Scope) -> None:
        for index in range(node.times):
            await self.perform_all(node.body, scope._replace(place=f"{scope.place}x{index}"))

    async def gather(self, node: t.Gather, scope: Scope) -> None:
        branches = (self.perform(each, scope) for each in node.body)
        await asyncio.gather(*branches, return_exceptions=node.return_exceptions)

    async def group(self, node: t.Group, scope: Scope) -> None:
        async with asyncio.TaskGroup() as group:
            for each in node.body:
                group.create_task(self.perform(each, scope))

    async def fan_out(self, node: t.FanOut, scope: Scope) -> list[Any]:
        """Returns the results in the order in which the handler has received them."""
        futures = [self.start_work(each, f"{scope.place}.{each.token}") for each in node.work]
        match node.fan_in:
            case "gather" | "gather_all":
                return await asyncio.gather(*futures, return_exceptions=node.fan_in != "gather")
            case "as_completed":
                return [await each for each in asyncio.as_completed(futures)]
            case "in_turn":
                return [await each for each in [*map(asyncio.ensure_future, futures)]]
            case "first" if futures:
                await asyncio.wait(futures, timeout=node.seconds, return_when="FIRST_COMPLETED")
                return [each.result() for each in futures if each.done()]
            case _:
                with suppress(TimeoutError):
                    return await asyncio.wait_for(asyncio.gather(*futures), node.seconds)
                return []

    def start_rival(self, node: t.Node, scope: Scope) -> asyncio.Task[None]:
        return asyncio.create_task(self.perform(node, scope))

    async def wait(self, node: t.Wait, scope: Scope) -> None:
        tasks = [self.start_rival(each, scope) for each in node.body]
        if not tasks:
            return
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            winner = next(task for task in tasks if task.done())
        finally:
            for task in tasks * node.cancels_losers:
                task.cancel()
        if node.awaits_losers:
            await asyncio.wait(tasks)
        winner.result()

    async def shield(self, node: t.Shield, scope: Scope) -> None:
        await asyncio.shield(self.perform_all(node.body, Scope(scope.place, self.receipt)))

    async def timeout(self, node: t.Timeout, scope: Scope) -> bool:
        """Returns whether the timeout expired."""
        with suppress(TimeoutError):
            async with asyncio.timeout(node.seconds) as timeout:
                await self.perform_all(node.body, scope)
        return timeout.expired()

    async def attempt(self, node: t.Try, scope: Scope) -> bool:
        """Returns whether the fallback was needed."""
        has_failed = False
        try:
            await self.perform_all(node.body, scope)
        except* TerminalError:
            has_failed = True
        if has_failed:
            await self.perform_all(node.fallback, scope)
        return has_failed

    async def clean_up(self, node: t.OnCancel, scope: Scope) -> None:
        try:
            await self.perform_all(node.body, scope)
        except asyncio.CancelledError:
            await self.perform_all(node.fallback, scope)
            raise

    async def saga(self, node: t.Saga, scope: Scope) -> None:
        receipt: Receipt = {}
        async with self.open_saga(node) as saga:
            try:
                await self.perform_all(node.body, Scope(scope.place, receipt, saga))
            except (Exception, asyncio.CancelledError) as error:
                self.note("undoing", scope.place, type(error).__name__)
                raise
        self.receipt.update(receipt)

    async def delegate(self, node: t.Call, scope: Scope) -> Receipt:
        is_undone = node.is_undone_by_caller and scope.saga is not None
        callee = t.place_of_callee(node, scope.place)
        for each in node.body:
            if is_undone and isinstance(each, t.Book):
                self.register_refund(scope.saga, each, f"{callee}.{each.token}")
        receipt = await self.call(node, scope.place)
        (scope.receipt if is_undone else self.receipt).update(receipt)
        return receipt
