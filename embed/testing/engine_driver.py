"""Runs a test's engine on demand, for the ``durable`` fixture and its runs, clients and tasks."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from datetime import UTC, datetime
from functools import partial
from http import HTTPStatus
from typing import (
    Any,
    TypeVar,
)

import msgspec

from perdure.core.limits import FRAME_BYTES_MAX
from perdure.embed.testing.engine_in_test import EngineInTest
from perdure.embed.testing.errors import ReplayDiffers, Stuck
from perdure.embed.testing.fixture_hooks import FixtureHooks
from perdure.embed.testing.outbox_delivery import OutboxDelivery
from perdure.embed.testing.outside_waits import RunId, Wait
from perdure.embed.testing.run_state import RunState
from perdure.embed.testing.service_link import Interruption
from perdure.embed.testing.services import ServicesInTest, send_signals
from perdure.embed.testing.virtual_time import freezing_step_threads
from perdure.embed.testing.watchdog import Watchdog
from perdure.engine.tables.invocations import Success
from perdure.node.ingress.invoke_request import QUERY_HEADER
from perdure.proto.automatic_keys import PREFIX
from perdure.proto.check import Finding, describe
from perdure.proto.frames import FrameReader, is_command
from perdure.sdk.client.reruns import request_rerun
from perdure.sdk.detectors import guard
from perdure.sdk.errors import Failure, TerminalError, Unreachable
from perdure.sdk.mistakes import log_warning
from perdure.sdk.protocol import wire
from perdure.sdk.protocol.field_numbers import (
    COMMAND_NAME,
    COMMAND_RESULT_ID,
    NOTIFICATION_COMPLETION_ID,
    NOTIFICATION_SIGNAL_IDX,
    NOTIFICATION_SIGNAL_NAME,
)
from perdure.sdk.serialization.json_text import load_json
from perdure.sdk.serialization.payloads import decode_text
from perdure.sdk.serialization.untyped import encode_untyped
from perdure.sdk.serving.check.checker import Checker
from perdure.sdk.serving.replay import Recording
from perdure.sdk.steps.current_step import running_step
from perdure.sdk.steps.runners import run_async
from perdure.sdk.warning_names import WarningName

T = TypeVar("T")
RunT = TypeVar("RunT", bound=RunState[Any])

_COMMAND_FIELDS = (COMMAND_RESULT_ID, COMMAND_NAME)
_NOTIFICATION_FIELDS = (
    NOTIFICATION_COMPLETION_ID,
    NOTIFICATION_SIGNAL_IDX,
    NOTIFICATION_SIGNAL_NAME,
)
_JSON = {"content-type": "application/json"}
# These findings don't fail a test.
_LOGGED_FINDINGS: dict[str, WarningName] = {
    "arguments": "changed-arguments",
    "error class": "renamed-error",
    "signal": "changed-signal",
}


class EngineDriver:
    """Sends requests to a test's engine, runs it until it is idle, and collects the results.

    ``Durable`` adds the methods with which a test starts handlers and replaces steps.
    """

    def __init__(self, seed: int, module: str, terminal: int) -> None:
        self._services = ServicesInTest(seed, module)
        self._engine = EngineInTest(self._services.are_working)
        self._open_runs: list[RunState[Any]] = []
        self._replayed = set[RunId]()
        self._limits: dict[str, bytes] = {}  # rules by pattern, for every engine of the test
        self._calls = 0
        self._called: asyncio.Future[str]  # the id of the invocation to interrupt
        self._interruption: Interruption | None = None  # applies to the next engine
        self._ways: set[Any] | None = None  # the shapes of journals already replayed
        self._meanwhile: Callable[..., Any] | None = None  # passed to `crashes` or `cancels`
        self._answered = set[Wait]()  # the waits for which `_meanwhile` has been called
        self._hooks = self._services.hooks = FixtureHooks(self._engine, seed)
        self.tries = self._hooks.tries
        self._outbox = OutboxDelivery(self._services, self._engine.clock, lambda: self.now)
        self._engine.deliver_outbox = self._outbox.deliver
        self._watchdog = Watchdog(self._engine, self._services, terminal)

    @property
    def now(self) -> datetime:
        """The current time on the test's virtual clock.

        Under freezegun or time-machine, the clock starts at the frozen time.
        """
        if not self.loop.is_running():
            self._engine.clock.follow_test()
        return datetime.fromtimestamp(self._engine.clock.now_ms() / 1000, UTC)

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The engine's event loop, which is stopped between calls to the fixture."""
        return self._engine.loop

    def settle(self, run: RunState[Any] | None = None, until_ms: int | None = None) -> None:
        """Runs the engine until ``run`` completes or no work remains.

        The clock skips ahead to each timer, but not past ``until_ms``. In the default
        ``replay="once"`` mode, newly completed invocations are then replayed to check for
        determinism.
        """
        if self._outbox.poll():
            self._do(self._open(None))
        if self._engine.is_open:
            self._do(self._settle(run, until_ms))
            if self._services.replay == "once":
                self._do(self._replay_ended())

    def read_journal(self, invocation_id: str) -> list[dict[str, Any]]:
        """Returns the operations in an invocation's journal, as the admin API lists them.

        Completions and the input and output entries are left out.
        """
        entries: list[dict[str, Any]] = []
        page: dict[str, Any] = {"next_from": 0}
        while "next_from" in page:
            query = f"from={page['next_from']}&limit=1000"
            page = self._query(self._read(f"/perdure/invocations/{invocation_id}?{query}"))
            entries += page["journal"]
        return [
            entry
            for entry in entries
            if entry["is_command"] and entry["type"] not in ("Input", "Output")
        ]

    def read_stream(self, invocation_id: str) -> list[Any]:
        """Returns the decoded messages that are currently in an invocation's main stream."""
        path = f"/perdure/streams/{invocation_id}"
        content = self._query(self._engine.ingress.request("GET", path, b"", {}))
        messages: list[Any] = load_json(self._services.app.payloads.decode_messages(content))
        return messages

    def find_reasons(self) -> list[str]:
        """Explains why invocations aren't making progress, for use in a ``Stuck`` error."""
        page = self._do(self._read("/perdure/invocations?limit=1000"))
        failures = self._hooks.describe_endless_steps() + [
            (f"{row['target']} is stuck: ")
            + decode_text(row["last_failure"]["message"], self._services.app.payloads.codec)
            for row in page["invocations"]
            if row["status"] in ("backing-off", "paused") and "last_failure" in row
        ]
        failures += [
            f"{row['target']} {row['reason']['sentence']}"
            for row in page["invocations"]
            if row["reason"]["code"] == "limited"
        ]
        return failures or [self._engine.describe_waits()]

    def signal(self, invocation_id: str, name: str, value: Any = None, times: int = 1) -> None:
        """Sends a signal to an invocation ``times`` times. It is safe to call this from a stub."""
        self._act(self.send_signal(invocation_id, name, value, times))

    async def send_signal(self, invocation_id: str, name: str, value: Any, times: int) -> None:
        await self._send(send_signals, (invocation_id, name, encode_untyped(value), times), {})

    def cancel(self, invocation_id: str) -> None:
        self._act(self.send_cancel(invocation_id))

    async def send_cancel(self, invocation_id: str) -> None:
        path = f"/invocations/{invocation_id}/cancel"
        try:
            await self._engine.admin.request("PATCH", path, b"", {})
        except TerminalError as error:
            if error.code != HTTPStatus.CONFLICT:  # it has already completed
                raise

    async def send_value(self, awakeable_id: str, value: Any) -> None:
        """Resolves an awakeable, retrying if the engine crashes. Runs on the engine's loop."""
        while True:
            try:
                return await self._engine.ingress.resolve(awakeable_id, value)
            except Unreachable:
                await self._engine.wait_up()

    @property
    def _is_called_back(self) -> bool:
        """True if the caller must leave running the engine to the test.

        A step's thread continues during the short stops of the loop, and must not take it over.
        """
        return self.loop.is_running() or running_step.get() is not None

    def _act(self, work: Coroutine[Any, Any, Any]) -> None:
        """Performs an action for the test, such as sending a signal.

        Handlers then run until they block. If a stub calls this method, the event loop is already
        running, so ``work`` is only scheduled.
        """
        if self._is_called_back:  # from a stub
            self._engine.start_task(work)
            return
        self._do(work)
        self.settle(until_ms=self._engine.clock.now_ms())

    def _request(self, send: Callable[[], Coroutine[Any, Any, T]], *, skips_time: bool) -> T:
        """Sends a request for ``Durable.client`` and returns the response.

        Handlers run until they block before this method returns. If ``skips_time`` is true, the
        clock is fast-forwarded until the response arrives, and ``Stuck`` is raised if the engine
        runs out of work first.
        """
        self._do(self._open(None))
        self._services.use_context()
        request = self.loop.create_task(send())
        if skips_time:
            self._do(self._engine.settle(request.done, None))
            if not request.done():
                request.cancel()
                raise Stuck("; ".join(self.find_reasons()))
        response = self._do(request)
        self.settle(until_ms=self._engine.clock.now_ms())
        return response

    def _do(self, work: Awaitable[T]) -> T:
        self._watchdog.start()
        self._engine.clock.follow_test()
        with freezing_step_threads():
            return self._engine.loop.run_until_complete(work)

    def _query(self, work: Coroutine[Any, Any, T]) -> T:
        """Like ``_do``, but also works while another thread is running the engine."""
        if self._is_called_back and asyncio._get_running_loop() is None:
            return asyncio.run_coroutine_threadsafe(work, self.loop).result()
        return self._do(work)

    async def _send(self, handler: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Starts an invocation and returns its ID. The request is retried after a crash."""
        self._calls += 1
        while True:
            key = f"{PREFIX}{self._calls}"
            call = self._engine.ingress.using(idempotency_key=key, headers={QUERY_HEADER: "true"})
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
        if self._outbox.poll():  # these calls precede the test's next request
            self._services.use_context()
            await self._engine.settle(lambda: False, self._engine.clock.now_ms())

    async def _send_limit(self, pattern: str) -> None:
        await self._engine.admin.request("PUT", "/perdure/limits", self._limits[pattern], _JSON)

    async def _settle(
        self,
        run: RunState[Any] | None,
        until_ms: int | None,
        is_done: Callable[[], bool] = lambda: False,
    ) -> None:
        while run is None or not run.has_ended:
            await self._engine.settle(lambda: self._has_new_result() or is_done(), until_ms)
            has_new_result = self._has_new_result()
            for open_run in [*self._open_runs]:
                if self._engine.has_completed(open_run.id):
                    await self._end(open_run)
            if not has_new_result:
                return

    def _has_new_result(self) -> bool:
        return any(self._engine.has_completed(run.id) for run in self._open_runs)

    async def _end(self, run: RunState[Any]) -> None:
        self._open_runs.remove(run)
        self.tries.pop(run.id, None)  # a workflow's rerun has the same id, but its own counts
        try:
            content = await self._read_output(run.id)
            run.end(run.decode(content and self._engine.ingress.payloads.decode(content)))
        except TerminalError as error:
            run.end(error)

    async def _read_output(self, invocation_id: str) -> bytes:
        ingress, result = self._engine.ingress, self._engine.unretained.get(invocation_id)
        if result is None:
            return await ingress.request(
                "GET", f"/restate/invocation/{invocation_id}/output", b"", {}
            )
        if isinstance(result, Success):
            return result.value
        failure = Failure(result.code, result.message, dict(result.metadata))
        raise ingress.payloads.decode_error(failure)

    def _rerun(
        self,
        run: RunState[Any],
        make_run: Callable[[str], RunT],
        from_step: str | None,
        interrupt: bool,
        force: bool,
    ) -> RunT:
        """Reruns an invocation, and returns the result of ``make_run`` for the new run's ID."""

        async def call() -> RunT:
            # The new run may have the same ID, and may start before the response arrives.
            tries = self.tries.pop(run.id, None)
            try:
                new_id = await request_rerun(
                    self._engine.admin,
                    run.id,
                    from_step=from_step,
                    interrupt=interrupt,
                    force=force,
                    may_repeat=True,
                )
            except TerminalError:
                if tries is not None:
                    self.tries[run.id] = tries
                raise
            again = make_run(new_id)
            self._open_runs.append(again)
            return again

        if self._ways is not None:  # in a loop over ``crashes`` or ``cancels``
            return self._run_interrupted(call)
        again = self._do(call())
        self.settle(again)
        return again

    def _run_interrupted(self, call: Callable[[], Coroutine[Any, Any, RunT]]) -> RunT:
        """Performs one run of ``crashes`` or ``cancels``.

        The test's ``meanwhile`` callback is called whenever the handler waits for outside input.
        """
        called = self._called = self.loop.create_future()
        run = self._do(call())
        called.set_result(run.id)
        self._deliver(run, self._meanwhile)
        self.settle(run)
        return run

    def _deliver(self, run: RunState[Any], meanwhile: Callable[..., Any] | None) -> None:
        """Drives ``run``, calling ``meanwhile`` each time a handler waits for outside input."""
        known = self._answered
        while True:
            self._do(self._settle(run, None, partial(self._engine.has_other_waits, known)))
            waits = self._engine.find_waits() - known
            if run.has_ended or not waits:
                return
            # The wait is itself a crash point. After an interruption, let the engine settle again.
            if self._engine.link.reach_place():
                continue
            if meanwhile is None:
                return
            known |= waits
            returned = meanwhile(run) if inspect.signature(meanwhile).parameters else meanwhile()
            if inspect.iscoroutine(returned):
                self._do((self._hooks.run_async or run_async)(returned))

    async def _replay_ended(self) -> None:
        """Checks that newly completed invocations are deterministic by replaying them.

        Raises ``ReplayDiffers`` on a mismatch. Journals without a result are skipped, and so are
        handlers outside the test's ``App``. During ``crashes`` and ``cancels``, each code path is
        replayed only once.
        """
        checker = Checker(self._services.app)
        async for id, recording in self._engine.read_ended_journals(self._replayed):
            if not recording.has_result or not self._services.has_handler(recording):
                continue
            if self._ways is not None:
                if (way := _find_way(recording)) in self._ways:
                    continue
                self._ways.add(way)
            with guard.paused():
                await checker.add_recording(id, recording)
        # The code hasn't been edited, so the remedies for edits don't apply.
        raise_differences([msgspec.structs.replace(each, remedy="") for each in checker.findings])

    async def _read(self, path: str) -> dict[str, Any]:
        document: dict[str, Any] = msgspec.json.decode(
            await self._engine.admin.request("GET", path, b"", {})
        )
        return document


def raise_differences(findings: list[Finding]) -> None:
    for finding in findings:
        if finding.kind in _LOGGED_FINDINGS:
            log_warning(_LOGGED_FINDINGS[finding.kind], "%s", describe(finding))
    if failures := [each for each in findings if each.kind not in _LOGGED_FINDINGS]:
        raise ReplayDiffers("\n\n".join(map(describe, failures)))


def _find_way(recording: Recording) -> tuple[object, ...]:
    """Returns a fingerprint of the code path that an invocation took.

    It covers the type, name and ID of each journal entry, and ignores values and timestamps.
    """
    signature: list[object] = [recording.service, recording.handler]
    for frame in FrameReader(FRAME_BYTES_MAX).feed(recording.frames)[1:]:
        numbers = _COMMAND_FIELDS if is_command(frame.type) else _NOTIFICATION_FIELDS
        fields = wire.fields(frame.payload)
        signature.append((frame.type, *(value for number, value in fields if number in numbers)))
    return tuple(signature)
