"""Handles inspection requests from the server, with authorization and rate limiting."""

import asyncio
import os
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from perdure.core import limits
from perdure.core.clock import Clock, SystemClock
from perdure.core.executor import wait_for_answer
from perdure.proto.check_exchange import CHECK_MEDIA_TYPE
from perdure.proto.inspection_exchange import (
    INSPECT_PATH,
    MEDIA_TYPE,
    InspectionRequest,
    NoReport,
    WorkerReply,
    suggest_debugger,
)
from perdure.sdk.serving.base_app import BaseApp
from perdure.sdk.serving.inspection.check_route import CheckRoute
from perdure.sdk.serving.inspection.description import CannotLoad
from perdure.sdk.serving.inspection.replies import start_replay, timed_out
from perdure.sdk.steps.django_tests import is_django_test
from perdure.web.exchange import Exchange

if TYPE_CHECKING:
    from perdure.sdk.serving.inspection.process import ReplayProcesses

_MINUTE_S = 60
_RETRY = "Try again in a moment."
_NEEDS_KEY = NoReport(
    "needs-key",
    "Inspection reveals arguments and source code, so it requires you to sign in, even though the "
    "admin port is open.",
    "For the web UI, run `perdure auth login` in the server's directory and open the link that it "
    "prints. `perdure invocations inspect` needs no key in that directory, unless you give it an "
    "admin URL. Anywhere else, use an API key with the `inspect` permission. To let everyone "
    "inspect, start the workers with `PERDURE_INSPECTION=open`.",
)
_TURNED_OFF = NoReport(
    "turned-off",
    "This program has turned inspection off.",
    'To turn it on, remove `inspection="off"` from its `App`, or unset `PERDURE_INSPECTION`.',
)


class InspectionRoute:
    """Handles the server's requests to inspect an invocation by replaying it.

    Set ``is_worker`` if this process only receives requests over its own outgoing connections. Such
    requests are known to come from the server. With ``is_embedded``, a handler that a new process
    can't load is replayed in this one.
    """

    def __init__(self, app: BaseApp, clock: Clock, *, is_worker: bool, is_embedded: bool) -> None:
        self._app = app
        self._clock = clock
        self._is_worker = is_worker
        self._is_embedded = is_embedded
        self._running = set[asyncio.Task[None]]()
        self._recent_starts = deque[float]()
        self._processes: ReplayProcesses | None = None
        self._checks = CheckRoute(app, clock)

    def on_request(self, exchange: Exchange) -> None:
        """Validates an inspection request, and either starts its replay or rejects it."""
        refusal = self._check_sender(exchange)
        if self._is_worker and exchange.header(b"content-type") == CHECK_MEDIA_TYPE:
            self._checks.on_request(exchange, is_verified=refusal is None)
            return
        if refusal is not None:
            _respond(exchange, WorkerReply(refusal=refusal))
            return
        try:
            request = msgspec.msgpack.decode(exchange.body, type=InspectionRequest)
        except msgspec.DecodeError:
            exchange.reject(400, "the body is not a valid inspection request")
            return
        if (refusal := self._check_request(request)) is not None:
            _respond(exchange, WorkerReply(refusal=refusal))
            return
        self._recent_starts.append(self._clock.monotonic())
        task = asyncio.create_task(self._inspect(exchange, request))
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    async def aclose(self) -> None:
        """Stops all inspections and checks, and kills their processes."""
        await self._checks.aclose()
        if self._processes is not None:
            self._processes.close()
        for task in self._running:
            task.cancel()
        if self._running:
            await asyncio.wait(self._running)

    def _check_sender(self, exchange: Exchange) -> NoReport | None:
        """Checks that a request comes from the server.

        Returns None on success, or else the reason for rejection. The check applies under every
        inspection policy, including ``"open"``.
        """
        if self._app.verifier is not None:
            if (problem := self._app.verifier.find_problem(INSPECT_PATH, exchange.header)) is None:
                return None
            return NoReport(
                "needs-identity",
                f"The endpoint rejected the server's request, because {problem}.",
                "Check that its `identity_keys` include the server's public key.",
            )
        if self._is_worker:
            return None
        return NoReport(
            "needs-identity",
            "This endpoint doesn't verify that requests come from the server, so inspection would "
            "reveal its source code and values to anyone who can reach its port.",
            "Create a key with `perdure identity create` and pass it to `App(identity_keys=...)`, "
            "or run the program with `perdure run --connect`. Until then, use `perdure debug`.",
        )

    def _check_request(self, request: InspectionRequest) -> NoReport | None:
        if self._app.inspection == "off":
            return _TURNED_OFF
        if not request.is_authenticated and self._app.inspection != "open":
            return _NEEDS_KEY
        if os.name != "posix":
            message = "Inspection requires a worker on Linux or macOS."
            return NoReport("unsupported", message, suggest_debugger(request.invocation))
        if len(self._running) >= limits.INSPECTION_REPLAYS_MAX:
            message = f"The worker is already running {len(self._running)} inspections."
            return NoReport("busy", message, _RETRY)
        while self._recent_starts and self._recent_starts[0] <= self._clock.monotonic() - _MINUTE_S:
            self._recent_starts.popleft()
        if (count := len(self._recent_starts)) >= limits.INSPECTION_REPLAYS_PER_MINUTE_MAX:
            message = f"The worker has reached its rate limit of {count} inspections per minute."
            return NoReport("busy", message, "Try again in a minute.")
        return None

    async def _inspect(self, exchange: Exchange, request: InspectionRequest) -> None:
        reply = WorkerReply(refusal=NoReport("busy", "The worker is stopping.", _RETRY))
        try:
            reply = await self._replay(request)
        except OSError as error:
            message = f"The worker can't start a process: {error.strerror}."
            reply = WorkerReply(refusal=NoReport("busy", message, _RETRY))
        except Exception as error:  # bulkhead: the user sees it, and the worker continues
            reply = _failed(f"The worker couldn't run the replay: {type(error).__name__}.")
        finally:
            _respond(exchange, self._encode(reply))

    async def _replay(self, request: InspectionRequest) -> WorkerReply:
        from perdure.sdk.serving.inspection.process import ReplayProcesses  # needs Unix

        handler = self._app.find(request.service, request.handler)
        # Without a handler, no code runs. A test's mocks and databases exist only in its process.
        if handler is None or not isinstance(self._clock, SystemClock) or is_django_test():
            return await self._replay_here(request)
        self._processes = self._processes or ReplayProcesses(self._app)
        try:
            return await self._processes.replay(handler, request)
        except CannotLoad as error:
            problem = f"A new process can't load this handler, because {error}."
        if self._is_embedded:
            warning = f"{problem} It was replayed in the application's own process instead."
            return await self._replay_here(request, warning)
        advice = suggest_debugger(request.invocation)
        return WorkerReply(refusal=NoReport("replay-failed", problem, advice))

    async def _replay_here(self, request: InspectionRequest, *warnings: str) -> WorkerReply:
        app = self._app.copy()  # which has none of the running steps
        app.loaded_at_ms = self._app.loaded_at_ms
        finished = start_replay(app, request, warnings)
        seconds = limits.INSPECTION_REPLAY_MS / 1000
        with suppress(TimeoutError):
            if isinstance(self._clock, SystemClock):
                return await asyncio.wait_for(wait_for_answer(finished), seconds)
            return finished.result(seconds)  # a test's virtual time would skip to the timeout
        return timed_out(request.invocation, "")

    def _encode(self, reply: WorkerReply) -> WorkerReply:
        """Passes a reply's report through the payload codec.

        If the codec raises an exception, returns a failure reply.
        """
        if reply.refusal is not None:
            return reply
        try:
            encoded = self._app.payloads.encode(reply.report)
        except Exception as error:  # bulkhead: the codec is the program's code
            return _failed(f"The codec raised {type(error).__name__} while encoding the report.")
        return WorkerReply(report=encoded, is_encoded=encoded != reply.report)


def _failed(message: str) -> WorkerReply:
    return WorkerReply(refusal=NoReport("replay-failed", message, _RETRY))


def _respond(exchange: Exchange, reply: WorkerReply) -> None:
    exchange.respond(200, [(b"content-type", MEDIA_TYPE)], msgspec.msgpack.encode(reply))
