"""The oracle: plays a story with plain asyncio, without a journal, a server or a replay.

A call is a task, a step is a function in a retry loop, and signals are a queue. Wherever this
departs from asyncio, the manual must list it: see "Differences from asyncio" in execution.md.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from itertools import count
from math import inf
from typing import Any, cast

from tests.simulation.harness.product.effects import tree as t
from tests.simulation.harness.product.effects.interpreter import Interpreter, Receipt, Scope
from tests.simulation.harness.product.effects.world import Note, Run, World
from tests.simulation.harness.product.oracle import sagas
from tests.simulation.harness.product.oracle.delivery import LINK, Link, PlainLoop
from tests.simulation.harness.product.oracle.leftovers import Leftovers
from tests.simulation.harness.product.oracle.stories import Story

from perdure import Cancelled, DeadlineExceeded, StepFailed, TerminalError

Outcome = Receipt | TerminalError
_Body = Callable[["_Handler"], Awaitable[Receipt]]
_HORIZON_S = 10_000
_QUIET_S, _WAIT_MAX_S = 2, 10  # how long a failing handler waits for a result, and in all
_TASKS_WAIT_S = 10  # how long a handler that has returned waits for its tasks
_DEADLINE_MARGIN_S = 1  # how long before its deadline it stops waiting
_FAN_IN = ContextVar[str]("fan_in")
_IS_CLEANUP = ContextVar("is_cleanup", default=False)


class Prediction:
    """What happens in a story if each message is delayed by ``draw_latency()`` seconds."""

    def __init__(self, story: Story, draw_latency: Callable[[], float] = float) -> None:
        self.loop = loop = PlainLoop(draw_latency)
        self.world = World(cast(Any, loop))
        self.outcomes: dict[str, tuple[float, Outcome]] = {}  # by place
        loop.set_task_factory(sagas.Task)
        root = self.make_invocation(story.call, str(story.call.token))
        loop.transmit(root.start)
        for number, at in enumerate(story.signals):
            loop.transmit(partial(root.signal, number), at)
        if story.cancel is not None:
            loop.transmit(root.cancel, story.cancel)
        try:
            loop.run_until_complete(asyncio.sleep(_HORIZON_S))
        finally:
            loop.discard()

    def make_invocation(self, call: t.Call, place: str) -> "_Invocation":
        return _Invocation(self, call, place, lambda handler: handler.run(handler.nodes, place))


class _Invocation:
    """A call as the server sees it. Each ``continue_as_new`` gives it a new handler."""

    def __init__(self, prediction: Prediction, call: t.Call, place: str, body: _Body) -> None:
        self.prediction, self.place, self.body = prediction, place, body
        self.on_end: Callable[[Outcome], object] = lambda _: None
        self.handler = _Handler(self, call.body)
        self._call, self._loop = call, prediction.loop
        self.deadline = inf
        self.cancellation: Cancelled | None = None

    def start(self) -> None:
        due = self._loop.time() + self._call.delay
        self._loop.transmit(self.handler.start, due)
        if self._call.deadline is not None:
            self.deadline = due + self._call.deadline
            self._loop.transmit(partial(self.cancel, DeadlineExceeded), self.deadline)

    def cancel(self, kind: type[Cancelled] = Cancelled) -> None:
        if self.cancellation is None:
            self.cancellation = kind()
            self.handler.link.deliver(lambda: self.handler.cancel())

    def signal(self, number: int) -> None:
        self.handler.link.deliver(lambda: self.handler.receive(number))

    def end(self, outcome: Outcome) -> None:
        self.prediction.outcomes[self.place] = self._loop.time(), outcome
        # The classes of a handler's errors don't reach its caller.
        is_failure = isinstance(outcome, StepFailed)
        self.on_end(TerminalError(str(outcome)) if is_failure else outcome)


class _Continued(BaseException):
    """Carries the arguments of the next run: its nodes, and the receipt so far."""


class _Handler(Interpreter):
    """One run of an invocation. Once it is over, its remaining tasks can't affect anything."""

    def __init__(self, invocation: _Invocation, nodes: t.Nodes) -> None:
        super().__init__()
        self._invocation, self._prediction = invocation, invocation.prediction
        self._loop, self._world = self._prediction.loop, self._prediction.world
        self.nodes, self.link, self.signals = nodes, Link(self._loop), asyncio.Queue[int]()
        self._siblings, self._leftovers = sagas.Siblings(), Leftovers(self.link)
        self._steps: list[asyncio.Task[None]] = []
        self._working = set[asyncio.Task[Any]]()  # steps that are in the middle of an attempt
        self._progress, self._result_at = asyncio.Event(), 0.0
        self._main: asyncio.Task[Receipt] | None = None
        self._unconfirmed: list[asyncio.Future[None]] = []  # cancelled calls, which delay the end
        self._calls: list[tuple[asyncio.Future[Receipt], _Invocation]] = []  # they end with it
        self._is_over = False
        self._world.runs[self] = Run("", invocation.place, 0, self._world.now())

    # --- The life of a run ------------------------------------------------------------------------

    def start(self) -> None:
        self._leftovers.supervisor = self._loop.create_task(self._supervise())

    def receive(self, number: int) -> None:
        if all(map(self._leftovers.admits, [*self.signals._getters][:1])):
            self.signals.put_nowait(number)
        else:
            self.signals._getters.popleft()

    def cancel(self) -> None:
        self._siblings.is_cancel_pending = True
        self._progress.set()
        self._cancelling = self._loop.create_task(self._cancel_after_cleanup())

    async def _cancel_after_cleanup(self) -> None:
        await self._siblings.wait_for_sagas(lambda saga: saga.is_cleaning_up)
        if self._main is not None and (self._siblings.sagas or not self._main.done()):
            self._siblings.is_cancelled = True
            self._siblings.is_cancel_pending = (
                not self._main.cancel()
            )  # the next run would inherit it

    async def _supervise(self) -> None:
        LINK.set(self.link)
        _IS_CLEANUP.set(False)
        sagas.SIBLINGS.set(self._siblings)
        self._main = asyncio.ensure_future(self._invocation.body(self))
        if self._siblings.is_cancel_pending:
            self._loop.when_idle(self.cancel)
        outcome: Outcome | _Continued
        try:
            outcome = await self._main
        except asyncio.CancelledError:
            outcome = TerminalError("cancelled by its own code")
        except (TerminalError, ExceptionGroup, _Continued) as error:
            outcome = error
        while isinstance(outcome, ExceptionGroup):
            outcome = outcome.exceptions[0]
        await self._wind_down(outcome)

    async def _wind_down(self, outcome: Outcome | _Continued) -> None:
        siblings, has_failed = self._siblings, isinstance(outcome, TerminalError)
        await self._stop_work(outcome)
        if not isinstance(outcome, _Continued):
            await self._wait_for_tasks(outcome)
        if self._main.cancelled() and siblings.is_cancelled:
            is_clean = not siblings.has_cancellation_failed
            outcome = self._invocation.cancellation if is_clean else TerminalError("not undone")
        self._is_over = True
        if isinstance(outcome, _Continued):
            self._continue(*outcome.args)
            return
        if has_failed and not self._main.cancelled():
            await self._wait_for_steps()
        self.link.send(partial(self._invocation.end, outcome))

    async def _stop_work(self, outcome: Outcome | _Continued) -> None:
        """Ends the open sagas, and cancels the calls that end with their caller."""
        await self._loop.end_turn()
        siblings, leftovers = self._siblings, self._leftovers
        has_failed = isinstance(outcome, TerminalError)
        has_open_saga = any(has_failed or not saga.is_cleaning_up for saga in siblings.sagas)
        leftovers.awaits_sagas = True
        if has_open_saga and not isinstance(outcome, _Continued):
            await siblings.cancel_all()
        await siblings.wait_for_sagas(lambda saga: saga.is_failing)
        leftovers.awaits_sagas = False
        await asyncio.gather(*self._unconfirmed)
        leftovers.is_cancelled = (
            siblings.has_received_cancel if leftovers.is_waiting else siblings.is_cancelled
        )
        while has_failed and leftovers.is_cancelled and self._calls:
            result, callee = self._calls.pop(0)
            if not result.done():
                leftovers.dropped.add(result)
                self._send(callee.cancel)

    async def _wait_for_tasks(self, outcome: Outcome) -> None:
        """Delays the end while the tasks that the handler has left behind are working."""
        leftovers, limit = self._leftovers, self._loop.create_future()
        leftovers.has_returned = not isinstance(outcome, TerminalError)
        leftovers.detach_shields()
        while not limit.done():
            leftovers.awaited |= dict.fromkeys(self.signals._getters, "message")
            if next(leftovers.find_work(), None) is None:
                return
            if not leftovers.is_waiting:
                leftovers.begin_wait()
                if leftovers.has_returned:
                    self._loop.call_later(_TASKS_WAIT_S, limit.set_result, None)
            self.link.has_news.clear()
            await self.link.has_news.wait()
            await self._stop_work(outcome)

    def _resolve(self, future: asyncio.Future[Any], outcome: object) -> None:
        if not future.done() and self._leftovers.admits(future):
            (future.set_exception if isinstance(outcome, Exception) else future.set_result)(outcome)

    async def _wait_for_steps(self) -> None:
        """Holds back a failure while the remaining steps keep producing results."""
        LINK.set(None)  # These timers aren't the handler's own.
        siblings, failed_at = self._siblings, self._loop.time()
        # A result that arrives just at the limit is a tie, so the limit must move either way.
        shift = self._loop.latency() - self._loop.latency()
        limit = min(failed_at + _WAIT_MAX_S, self._invocation.deadline - _DEADLINE_MARGIN_S)
        while not (siblings.is_cancelled or siblings.is_cancel_pending):
            due = min(max(failed_at, self._result_at) + _QUIET_S, limit) + shift
            if self._loop.time() >= due or all(map(self.link.is_stopping, self._working)):
                return
            self._progress.clear()
            timer = self._loop.call_at(due, self._progress.set)
            await self._progress.wait()
            timer.cancel()

    def _continue(self, nodes: t.Nodes, receipt: Receipt) -> None:
        for step in self._steps:
            self.link.stop(step)
        successor = self._invocation.handler = _Handler(self._invocation, nodes)
        successor.receipt.update(receipt)
        successor._siblings.is_cancel_pending = self._siblings.is_cancel_pending
        self.link.send(successor.start)
        while not self.signals.empty():
            self.link.send(partial(self._invocation.signal, self.signals.get_nowait()))

    def _send(self, message: Callable[[], object]) -> None:
        if not self._is_over:
            self.link.send(message)

    def note(self, event: str, place: str, detail: Any = None) -> None:
        if (event, detail) == ("raised", "CancelledError"):
            _IS_CLEANUP.set(True)
        if not self._is_over:
            note = Note(self._world.now(), event, place, detail)
            self._world.runs[self].notes[event, place] = note

    # --- Steps ------------------------------------------------------------------------------------

    async def run_step(self, action: t.Action, place: str, step: t.Step) -> str:
        return await self._start_step(action, place, step)

    def _start_step(self, action: t.Action, place: str, step: t.Step) -> asyncio.Future[str]:
        result = self._loop.create_future()
        sagas.own(result.cancel, result)
        self._leftovers.awaited[result] = "step"

        async def execute() -> None:
            outcome = await self._retry(action, place, step, result)
            self._send(partial(self.link.deliver, partial(self._resolve, result, outcome)))

        def start() -> None:
            if not (result.done() or self._is_over or result in self._leftovers.dropped):
                self._steps.append(task := self._loop.create_task(execute()))
                result.add_done_callback(lambda _: self._is_over or self.link.stop(task))

        self.link.when_free(start)
        return result

    async def _retry(
        self, action: t.Action, place: str, step: t.Step, result: asyncio.Future[str]
    ) -> str | StepFailed:
        if announcement_s := self._loop.latency():  # All of these steps read their key.
            await asyncio.sleep(announcement_s)
        for attempt in count(1):
            self._working.add(task := asyncio.current_task())
            try:
                confirmation = await _with_timeout(
                    self._world.serve(action, place, step, f"-{action} {place}")
                )
            except (OSError, TerminalError) as error:
                failure, is_final = StepFailed(str(error)), isinstance(error, TerminalError)
            else:
                self._result_at = self._loop.time()
                return confirmation
            finally:
                self._working.remove(task)
                self._progress.set()
            if is_final or attempt == t.TRIES:
                self._result_at = self._loop.time()
                break
            await asyncio.sleep(step.backoff + self._loop.latency())
            while self._awaits_deadline:  # noqa: ASYNC110
                await asyncio.sleep(1)
            if self._is_over or result in self._leftovers.dropped:
                break
        return failure

    @property
    def _awaits_deadline(self) -> bool:
        """Whether the deadline has passed, but its cancellation has yet to arrive."""
        is_overdue = self._loop.time() >= self._invocation.deadline
        return is_overdue and not (self._siblings.has_received_cancel or self._is_over)

    # --- Calls ------------------------------------------------------------------------------------

    async def call(self, call: t.Call, place: str) -> Receipt:
        result = self._invoke(self._prediction.make_invocation(call, place), call.mode == "await")
        return {} if call.mode == "send" else await result

    def _invoke(self, callee: _Invocation, is_owned: bool = True) -> asyncio.Future[Receipt]:
        confirmed, ended = self._loop.create_future(), self._loop.create_future()

        def receive(outcome: Outcome) -> None:
            if result.done() or self._leftovers.admits(result):
                (ended.set_exception if isinstance(outcome, Exception) else ended.set_result)(
                    outcome
                )

        callee.on_end = lambda outcome: self.link.deliver(partial(receive, outcome))
        self._send(callee.start)
        self.link.deliver(partial(confirmed.set_result, None))

        def forward_cancellation(result: asyncio.Future[Receipt]) -> None:
            if result.cancelled():
                self._unconfirmed.append(confirmed)
                self._send(callee.cancel)

        result = asyncio.shield(ended)
        self._leftovers.awaited[result] = "call"
        if is_owned:
            result.add_done_callback(forward_cancellation)
            sagas.own(result.cancel, ended)
            if not (_IS_CLEANUP.get() or self._siblings.is_cancelled or sagas.is_protected()):
                self._calls.append((result, callee))
        return result

    # --- Everything else --------------------------------------------------------------------------

    def start_work(self, node: t.Check | t.Call, place: str) -> asyncio.Future[Any]:
        if isinstance(node, t.Check):
            work = self._start_step("check", place, node.step)
        else:
            work = self._invoke(self._prediction.make_invocation(node, place))
        is_raced = _FAN_IN.get() in ("first", "as_completed")
        (self._leftovers.raced if is_raced else self._leftovers.concurrent).add(work)
        return work

    async def fan_out(self, node: t.FanOut, scope: Scope) -> list[Any]:
        _FAN_IN.set(node.fan_in)
        return await super().fan_out(node, scope)

    def start_rival(self, node: t.Node, scope: Scope) -> asyncio.Task[None]:
        self._leftovers.raced.add(task := super().start_rival(node, scope))
        return task

    async def shield(self, node: t.Shield, scope: Scope) -> None:
        body = self.perform_all(node.body, Scope(scope.place, self.receipt))
        self._leftovers.shielded.add(task := sagas.detach(body))
        await asyncio.shield(task)

    async def timeout(self, node: t.Timeout, scope: Scope) -> bool:
        was_cleanup = _IS_CLEANUP.get()
        try:
            return await super().timeout(node, scope)
        finally:
            _IS_CLEANUP.set(was_cleanup)

    async def group(self, node: t.Group, scope: Scope) -> None:
        with sagas.awaiting_group():
            await super().group(node, scope)

    def open_saga(self, saga: t.Saga) -> sagas.Saga:
        return sagas.Saga(saga.continue_on_error)

    def register_refund(self, saga: Any, node: t.Book, place: str) -> None:
        def refund(handler: _Handler) -> Awaitable[Any]:
            return handler.run_step("refund", place, node.refund)

        if node.refunds_by_call:
            saga.undo(self._invoke, _Invocation(self._prediction, t.Call(0), "", refund))
        else:
            saga.undo(refund, self)

    async def perform_special(self, node: t.Node, place: str) -> object:
        if isinstance(node, t.Continue):
            raise _Continued(self.nodes[self.nodes.index(node) + 1 :], dict(self.receipt))
        if isinstance(node, t.Ask):
            task, answer = asyncio.current_task(), self._loop.create_future()
            self._leftovers.awaited[answer], had_recovered = "message", task.has_recovered
            self._loop.call_later(node.seconds + self._loop.latency(), self._resolve, answer, None)
            task.has_recovered = had_recovered  # the handler sets no timer of its own
            await answer
            if node.is_rejected:
                raise TerminalError(place)
            return place
        assert isinstance(node, t.Receive), node
        return await self.signals.get()


async def _with_timeout(coroutine: Awaitable[str]) -> str:
    """Runs an attempt of a step. Unlike ``wait_for``, this cancels it at most once."""
    attempt = asyncio.ensure_future(coroutine)
    timer = asyncio.get_running_loop().call_later(t.STEP_TIMEOUT_S, attempt.cancel_once)
    try:
        await asyncio.wait([attempt])
    finally:
        timer.cancel()
        attempt.cancel_once()
        await asyncio.wait([attempt])
    if attempt.cancelled():
        raise TimeoutError
    return attempt.result()
