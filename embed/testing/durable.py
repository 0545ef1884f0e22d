"""``Durable``: runs handlers in tests, on the real engine and in virtual time."""

import asyncio
import gc
import inspect
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from http import HTTPStatus
from itertools import count
from os import PathLike
from pathlib import Path
from typing import Any, Literal, ParamSpec, TypeVar, Unpack, overload
from urllib.parse import urlencode

import msgspec
import pytest

from perdure.core.limits import FRAME_BYTES_MAX
from perdure.embed.check.journals import Comparison, describe, load
from perdure.embed.testing.engine_in_test import FAILURES_MAX, EngineInTest
from perdure.embed.testing.fixture_client import FixtureClient, run_here
from perdure.embed.testing.limit_rules import LimitOptions, encode_rule
from perdure.embed.testing.outside_waits import Wait
from perdure.embed.testing.runs import ReplayDiffers, Run, Stuck
from perdure.embed.testing.service_link import Interruption
from perdure.embed.testing.services import ServicesInTest, call_by_name, send_signals
from perdure.embed.testing.stubs import Replaceable, Stub
from perdure.proto.automatic_keys import PREFIX
from perdure.proto.frames import FrameReader, is_command
from perdure.sdk.api import step_execution
from perdure.sdk.api.handlers import BoundHandler, Handler, Method
from perdure.sdk.api.resources import close_resources
from perdure.sdk.api.steps import Step
from perdure.sdk.client.sync_client import InlineRunner, SyncClient
from perdure.sdk.errors import TerminalError, Unreachable
from perdure.sdk.protocol import wire
from perdure.sdk.runtime import guard
from perdure.sdk.runtime.failures import describe_error
from perdure.sdk.runtime.invocation import Invocation
from perdure.sdk.serialization.payloads import decode_text
from perdure.sdk.serialization.untyped import encode_untyped
from perdure.sdk.serving.replay import Recording

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
Replay = Literal["once", "each", "never"]

_GARBAGE_MAX = 50_000  # new objects between two collections, which are those of several runs
_COMMAND_FIELDS = (11, 12)  # completion and name
_NOTIFICATION_FIELDS = (1, 2, 3)  # completion, or number or name of a signal
_JSON = {"content-type": "application/json"}


class Durable:
    """Runs handlers on an engine of the test. Time jumps while they wait.

    Each journal is replayed when its invocation has ended. So code that does something else in a
    replay fails here.
    """

    def __init__(self, patch: pytest.MonkeyPatch, seed: int = 0, module: str = "") -> None:
        """``seed`` draws the order in which steps and calls end. 0: as they do by themselves.

        ``module`` is that of the test. If two services have the same name, its own one is meant.
        """
        self.patch = patch
        self._seed = seed
        self._services = ServicesInTest(seed, module)
        self._engine = EngineInTest(self._services.are_working)
        self._open_runs: list[Run[Any]] = []
        self._stubs: list[Stub] = []
        self._replayed = set[str]()
        self._failing_steps: list[str] = []  # those that never work
        self._limits: dict[str, bytes] = {}  # rules by pattern, for every engine of the test
        self._calls = 0
        self._called: asyncio.Future[str]  # the id of the invocation to interrupt
        self._interruption: Interruption | None = None  # of the next engine
        self._ways: set[Any] | None = None  # of journals that need no other replay
        self.tries: Counter[tuple[str, str]] = Counter()
        guard.install()
        patch.setattr(step_execution, "pause", self._pause)
        patch.setattr(step_execution, "STEP_WAIT_MS", float("inf"))
        patch.setattr(step_execution, "on_try", self._count_try)
        if seed:
            patch.setattr(Invocation, "end_step", self._engine.shuffled(Invocation.end_step, seed))

    # --- For tests --------------------------------------------------------------------------------

    def serve(self, *services: Any, replay: Replay = "once") -> None:
        """Chooses the services. Without this, all that the program declares are there.

        An ASGI application with services of another SDK is possible, too. ``replay``: ``each`` ends
        an attempt whenever the handler waits, and replays its journal each time.
        """
        self._services.choose(services, replay)

    def run(
        self, handler: Handler[P, R] | BoundHandler[P, R] | str, *args: P.args, **kwargs: P.kwargs
    ) -> Run[R]:
        """Runs a handler until it ends, or waits for something from outside.

        A text names a handler of another SDK: ``"Greeter/greet"``, or ``"Stock/tea/reserve"``.
        """
        run: Run[R] = self._do(self._start(handler, args, kwargs))
        self.settle(run)
        return run

    def start(
        self, handler: Handler[P, R] | BoundHandler[P, R] | str, *args: P.args, **kwargs: P.kwargs
    ) -> Run[R]:
        """Runs a handler until it waits, also for a timer: ``advance`` lets time pass."""
        run: Run[R] = self._do(self._start(handler, args, kwargs))
        self.settle(until_ms=self._engine.clock.now_ms())
        return run

    @overload
    def crashes(
        self, handler: Handler[P, R] | BoundHandler[P, R], *args: P.args, **kwargs: P.kwargs
    ) -> Iterator[Run[R]]: ...
    @overload
    def crashes(
        self,
        handler: Handler[..., R] | BoundHandler[..., R],
        *args: Any,
        meanwhile: Callable[..., Any],
        **kwargs: Any,
    ) -> Iterator[Run[R]]: ...
    def crashes(  # type: ignore[misc]  # no handler has another argument `meanwhile`
        self, handler: Any, *args: Any, meanwhile: Callable[..., Any] | None = None, **kwargs: Any
    ) -> Iterator[Run[Any]]:
        """Runs a handler again and again, with a crash at the next place in the journal.

        Service and engine crash, and lose what was on its way. A handler that waits for something
        from outside is at a place, too. Each run has a new engine, and stubs begin anew. The last
        run has no crash.

        ``meanwhile``: called each time that the handler waits for a signal, an awakeable or a
        promise, to deliver it. It may take the ``Run``.
        """
        call = partial(self._start, handler, args, kwargs)
        return self._interrupt(call, meanwhile, self._crash, is_crash=True)

    @overload
    def cancels(
        self, handler: Handler[P, R] | BoundHandler[P, R], *args: P.args, **kwargs: P.kwargs
    ) -> Iterator[Run[R]]: ...
    @overload
    def cancels(
        self,
        handler: Handler[..., R] | BoundHandler[..., R],
        *args: Any,
        meanwhile: Callable[..., Any],
        **kwargs: Any,
    ) -> Iterator[Run[R]]: ...
    def cancels(  # type: ignore[misc]  # as above
        self, handler: Any, *args: Any, meanwhile: Callable[..., Any] | None = None, **kwargs: Any
    ) -> Iterator[Run[Any]]:
        """Runs a handler again and again, and cancels it at the next place in the journal.

        The last run isn't cancelled. ``meanwhile``: as of ``crashes``.
        """
        call = partial(self._start, handler, args, kwargs)
        return self._interrupt(call, meanwhile, self._cancel_run, is_crash=False)

    def stub(
        self,
        step: Replaceable,
        result: Any = None,
        *,
        fails: Iterable[Exception] = (),
        lost: int = 0,
    ) -> Stub:
        """Replaces a step or handler: its tries raise ``fails``, then it returns ``result``.

        ``result`` may be a function of the arguments. ``lost``: how many further tries have their
        effect, and fail because the answer is lost. Of a resource, ``result`` is the value itself.
        """
        stub = Stub(result, tuple(fails) if isinstance(fails, list | tuple) else fails, lost)
        self._stubs.append(stub)
        stub.replace(step, self.patch)
        called = step.declared if isinstance(step, Method) else step
        if isinstance(called, Handler):  # perhaps of another program, which isn't here
            self._services.add(called.service)
        return stub

    def resolve(self, awakeable_id: str, value: Any = None) -> None:
        """Gives a value to a handler that waits for an awakeable, also within a stub."""
        self._act(self.send_value(awakeable_id, value))

    @property
    def client(self) -> SyncClient:
        """A client of the test's engine, for code that starts, lists or manages invocations.

        After each request, handlers run until they wait. Time jumps while it waits for a result.
        """
        return SyncClient(client=FixtureClient(self, run_here), runner=InlineRunner())

    @property
    def now(self) -> datetime:
        """The present moment in virtual time."""
        return datetime.fromtimestamp(self._engine.clock.now_ms() / 1000, UTC)

    def run_schedules(self) -> None:
        """Lets time that passes run the schedules of the services, too.

        Call this before the first handler.
        """
        if self._engine.is_open:
            raise RuntimeError("call run_schedules() before the first handler")
        self._engine.has_schedules = True

    def set_limit(self, pattern: str, **rule: Unpack[LimitOptions]) -> None:
        """Sets a concurrency or rate limit, as ``perdure limits set`` does.

            durable.set_limit("@model/*", concurrency=5, rate="300/1m")

        The rule replaces an earlier one with the same pattern. It also applies to every run of
        ``crashes`` and ``cancels``.

        Raises:
            TypeError: an option is unknown or has the wrong type.
            ValueError: the pattern or a value is invalid.
        """
        self._limits[pattern] = encode_rule(pattern, rule)
        if self._engine.is_open:
            self._act(self._send_limit(pattern))

    def advance(self, **duration: float) -> None:
        """Lets time pass: ``advance(days=3)`` takes what ``timedelta`` takes."""
        clock = self._engine.clock
        moment_ms = clock.now_ms() + round(timedelta(**duration).total_seconds() * 1000)
        if self._engine.has_schedules:
            self._do(self._open(None))
        self.settle(until_ms=moment_ms)
        clock.skip((moment_ms - clock.now_ms()) / 1000)

    def replay(self, folder: str | PathLike[str]) -> None:
        """Replays the journals that ``perdure check --save`` has written.

        Raises:
            ReplayDiffers: the code doesn't fit one of them.
            FileNotFoundError: there are none.
        """
        comparison = Comparison(self._services.app_for_replays())

        async def compare() -> None:
            for invocation, recording in load(Path(folder)):
                await comparison.add(invocation, recording)

        self._do(compare())
        _raise_differences(comparison)

    # --- For runs ---------------------------------------------------------------------------------

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop of the engine. It runs while handlers do."""
        return self._engine.loop

    async def send_value(self, awakeable_id: str, value: Any) -> None:
        """Resolves an awakeable, also if the engine crashes. Runs on its event loop."""
        while True:
            try:
                return await self._engine.ingress.resolve(awakeable_id, value)
            except Unreachable:
                await self._engine.wait_up()

    def settle(self, run: Run[Any] | None = None, until_ms: int | None = None) -> None:
        """Goes on until a run has ended, or nothing more happens by itself until a moment."""
        if self._engine.is_open:
            self._do(self._settle(run, until_ms))
            if self._services.replay == "once":
                self._do(self._replay_ended())

    def read_journal(self, invocation_id: str) -> list[dict[str, Any]]:
        """Returns the commands of an invocation, without its input and output."""
        document = self._do(self._read(f"/perdure/invocations/{invocation_id}?limit=1000"))
        return [
            entry
            for entry in document["journal"]
            if entry["is_command"] and entry["type"] not in ("Input", "Output")
        ]

    def read_stream(self, invocation_id: str) -> list[Any]:
        """Returns what an invocation has published, as its readers see it now."""
        path = f"/perdure/streams/{invocation_id}"
        content = self._do(self._engine.ingress.request("GET", path, b"", {}))
        messages: list[Any] = msgspec.json.decode(
            self._services.app.payloads.decode_messages(content)
        )
        return messages

    def find_reasons(self) -> list[str]:
        """Returns why invocations don't go on by themselves."""
        page = self._do(self._read("/perdure/invocations?limit=1000"))
        failures = self._failing_steps + [
            f"{row['target']} can't go on: "
            + decode_text(row["last_failure"]["message"], self._services.app.payloads.codec)
            for row in page["invocations"]
            if row["status"] in ("backing-off", "paused") and "last_failure" in row
        ]
        failures += [
            f"{row['target']} {row['reason']['sentence']}"
            for row in page["invocations"]
            if row["reason"]["code"] == "limited"
        ]
        return failures or [f"the handler waits{self._engine.name_waits()}, and no timer is set"]

    def signal(self, invocation_id: str, name: str, value: Any = None, times: int = 1) -> None:
        """Sends signals to an invocation, also within a stub."""
        self._act(self.send_signal(invocation_id, name, value, times))

    async def send_signal(self, invocation_id: str, name: str, value: Any, times: int) -> None:
        await self._send(send_signals, (invocation_id, name, encode_untyped(value), times), {})

    def cancel(self, invocation_id: str) -> None:
        self._act(self.send_cancel(invocation_id))

    def restart(self, run: Run[R], from_step: str | None) -> Run[R]:
        query = urlencode({"from_entry": 0} if from_step is None else {"from_step": from_step})
        path = f"/invocations/{run.id}/restart-as-new?{query}"
        response = self._do(self._engine.admin.request("PATCH", path, b"", {}))
        again = Run(self, _decode_json(response)["new_invocation_id"], run.decode)
        self._replayed.discard(again.id)  # a workflow keeps its id
        self._open_runs.append(again)
        self.settle(again)
        return again

    def close(self) -> None:
        guard.remove()
        self._do(self._engine.close())
        self._do(close_resources())
        self._engine.loop.close()

    # --- Inside -----------------------------------------------------------------------------------

    def _act(self, work: Coroutine[Any, Any, Any]) -> None:
        """Does something from outside, and lets handlers go on until they wait again."""
        if self.loop.is_running():  # a stub does this
            self._engine.start_task(work)
            return
        self._do(work)
        self.settle(until_ms=self._engine.clock.now_ms())

    def _request(self, send: Callable[[], Coroutine[Any, Any, T]], *, skips_time: bool) -> T:
        """Makes a request of ``client``, and lets handlers run until they wait again."""
        self._do(self._open(None))
        self._services.use_context()
        request = self.loop.create_task(send())
        if skips_time:
            self._do(self._engine.settle(request.done, None))
            if not request.done():
                request.cancel()
                raise Stuck("; ".join(self.find_reasons()))
        response = self.loop.run_until_complete(request)
        self.settle(until_ms=self._engine.clock.now_ms())
        return response

    def _do(self, work: Coroutine[Any, Any, T]) -> T:
        return self._engine.loop.run_until_complete(work)

    async def _start(self, handler: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Run[Any]:
        await self._open(handler)
        self._services.use_context()
        if isinstance(handler, str):
            invocation = await call_by_name(self._engine.ingress, handler, args)
            decode: Callable[[bytes], Any] = _decode_json
        else:
            self._services.check_served(handler)
            invocation = await self._send(handler, args, kwargs)
            decode = handler.target[0].signature.result.decode
        run: Run[Any] = Run(self, invocation, decode)
        self._open_runs.append(run)
        return run

    async def _send(self, handler: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Starts an invocation, also if the engine crashes meanwhile; returns its id."""
        self._calls += 1
        while True:
            call = self._engine.ingress.using(idempotency_key=f"{PREFIX}{self._calls}")
            try:
                return (await call.send(handler, *args, **kwargs)).id
            except Unreachable:
                await self._engine.wait_up()

    async def _open(self, handler: Any) -> None:
        if not self._engine.is_open:
            link = self._services.connect(handler, self._engine.clock)
            self._engine.payloads = self._services.app.payloads
            await self._engine.open(link)
            self._engine.link.interruption, self._interruption = self._interruption, None
            for pattern in self._limits:
                await self._send_limit(pattern)

    async def _send_limit(self, pattern: str) -> None:
        await self._engine.admin.request("PUT", "/perdure/limits", self._limits[pattern], _JSON)

    async def _settle(
        self,
        run: Run[Any] | None,
        until_ms: int | None,
        is_done: Callable[[], bool] = lambda: False,
    ) -> None:
        while run is None or not run.has_ended:
            await self._engine.settle(lambda: self._has_new_result() or is_done(), until_ms)
            has_new_result = self._has_new_result()
            for each in [*self._open_runs]:
                if self._engine.has_completed(each.id):
                    await self._end(each)
            if not has_new_result:
                return

    def _has_new_result(self) -> bool:
        return any(self._engine.has_completed(run.id) for run in self._open_runs)

    async def _end(self, run: Run[Any]) -> None:
        self._open_runs.remove(run)
        path = f"/restate/invocation/{run.id}/output"
        try:
            content = await self._engine.ingress.request("GET", path, b"", {})
            run.end(run.decode(content and self._engine.ingress.payloads.decode(content)))
        except TerminalError as error:
            run.end(error)

    def _interrupt(
        self,
        call: Callable[[], Coroutine[Any, Any, Run[Any]]],
        meanwhile: Callable[..., Any] | None,
        act: Callable[[], None],
        is_crash: bool,
    ) -> Iterator[Run[Any]]:
        """Makes a call again and again, each time on a new engine, and interrupts it somewhere.

        The code is the same each time. So it is watched and replayed in the first run, and later if
        it takes another way.
        """
        self._ways = set()
        gc.freeze()  # the program and its libraries, which each collection would search
        thresholds = gc.get_threshold()
        gc.set_threshold(_GARBAGE_MAX, *thresholds[1:])
        try:
            for place in count(1):
                interruption = Interruption(place, is_crash, act)
                yield self._run_anew(interruption, call, meanwhile)
                if not interruption.has_happened:
                    return
                guard.remove()
        finally:
            guard.install()
            gc.set_threshold(*thresholds)
            gc.unfreeze()
            self._ways = None

    def _run_anew(
        self,
        interruption: Interruption,
        call: Callable[[], Coroutine[Any, Any, Run[Any]]],
        meanwhile: Callable[..., Any] | None,
    ) -> Run[Any]:
        self._do(self._engine.close())
        self._open_runs.clear()
        self._replayed.clear()
        self.tries.clear()
        for stub in self._stubs:
            stub.reset()
        self._interruption = interruption
        self._called = self.loop.create_future()
        run = self._do(call())
        self._called.set_result(run.id)
        self._deliver(run, meanwhile)
        self.settle(run)
        return run

    def _deliver(self, run: Run[Any], meanwhile: Callable[..., Any] | None) -> None:
        """Calls a function each time that a handler waits for something from outside."""
        known = set[Wait]()
        while True:
            self._do(self._settle(run, None, partial(self._engine.has_other_waits, known)))
            waits = self._engine.find_waits() - known
            if run.has_ended or not waits:
                return
            if self._engine.link.reach_place():
                continue
            if meanwhile is None:
                return
            known |= waits
            found = meanwhile(run) if inspect.signature(meanwhile).parameters else meanwhile()
            if inspect.iscoroutine(found):
                self._do(step_execution.run_async(found))

    def _crash(self) -> None:
        restart = partial(self._services.restart, self._engine.link, self._engine.clock)
        self._engine.loop.call_soon(restart)
        self._engine.start_task(self._engine.crash())

    def _cancel_run(self) -> None:
        self._engine.link.is_held = True
        self._engine.start_task(self._cancel_called())

    async def _cancel_called(self) -> None:
        await self.send_cancel(await self._called)
        self._engine.link.is_held = False

    async def send_cancel(self, invocation_id: str) -> None:
        path = f"/invocations/{invocation_id}/cancel"
        try:
            await self._engine.admin.request("PATCH", path, b"", {})
        except TerminalError as error:
            if error.code != HTTPStatus.CONFLICT:  # it has ended meanwhile
                raise

    async def _pause(
        self, seconds: float, step: Step[Any, Any], tries: int, error: BaseException
    ) -> None:
        """Waits for the next try of a step. Time doesn't move for one that never works."""
        retry = step.options.retry
        if retry.tries is not None or retry.total is not None or tries <= FAILURES_MAX:
            await self._engine.pause(seconds)
            return
        failure = f"step {step.name} has failed {tries} times: {describe_error(error)}"
        self._failing_steps.append(failure)
        try:
            await asyncio.sleep(seconds)
        finally:
            self._failing_steps.remove(failure)

    def _count_try(self, invocation_id: str, step: str) -> None:
        self.tries[invocation_id, step] += 1
        self._engine.note_repeat(f"a handler has run step {step}", invocation_id)

    async def _replay_ended(self) -> None:
        """Replays the journals of all handlers that have ended since the last time."""
        comparison = Comparison(self._services.app)
        async for id, recording in self._engine.read_ended_journals(self._replayed):
            if not recording.has_result or not self._services.has_handler(recording):
                continue
            if self._ways is not None:
                if (way := _find_way(recording)) in self._ways:
                    continue
                self._ways.add(way)
            with guard.paused():
                await comparison.add(id, recording)
        _raise_differences(comparison)

    async def _read(self, path: str) -> dict[str, Any]:
        found: dict[str, Any] = msgspec.json.decode(
            await self._engine.admin.request("GET", path, b"", {})
        )
        return found


def _raise_differences(comparison: Comparison) -> None:
    if comparison.differences:
        raise ReplayDiffers("\n\n".join(map(describe, comparison.differences)))


def _find_way(recording: Recording) -> tuple[object, ...]:
    """Returns the types, names and numbers of a journal's entries, without values and times."""
    found: list[object] = [recording.service, recording.handler]
    for frame in FrameReader(FRAME_BYTES_MAX).feed(recording.frames)[1:]:
        numbers = _COMMAND_FIELDS if is_command(frame.type) else _NOTIFICATION_FIELDS
        fields = wire.fields(frame.payload)
        found.append((frame.type, *(value for number, value in fields if number in numbers)))
    return tuple(found)


def _decode_json(content: bytes) -> Any:
    return msgspec.json.decode(content) if content else None
