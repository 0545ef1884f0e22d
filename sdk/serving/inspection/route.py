"""Handles inspection requests from the server, with authorization and rate limiting."""

import os
from collections import deque
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from perdure.core import limits
from perdure.core.clock import Clock, SystemClock
from perdure.core.executor import PoolExecutor
from perdure.proto.inspection_exchange import (
    INSPECT_PATH,
    MEDIA_TYPE,
    InspectionRequest,
    NoReport,
    WorkerReply,
    suggest_debugger,
)
from perdure.web.exchange import Exchange

if TYPE_CHECKING:  # avoids an import cycle
    from perdure.sdk.serving.app import App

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
    requests are known to come from the server.
    """

    def __init__(self, app: "App", clock: Clock, *, is_worker: bool) -> None:
        self._app = app
        self._clock = clock
        self._is_worker = is_worker
        self._running_count = 0
        self._recent_starts = deque[float]()
        self._readers = PoolExecutor("inspection", limits.INSPECTION_REPLAYS_MAX)

    def on_request(self, exchange: Exchange) -> None:
        """Validates an inspection request, and either starts its replay or rejects it."""
        if (refusal := self._check_sender(exchange)) is not None:
            _respond(exchange, WorkerReply(refusal=refusal))
            return
        try:
            request = msgspec.msgpack.decode(exchange.body, type=InspectionRequest)
        except msgspec.DecodeError:
            exchange.reject(400, "the body is not a valid inspection request")
            return
        if (refusal := self._check_request(request) or self._start(exchange, request)) is not None:
            _respond(exchange, WorkerReply(refusal=refusal))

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
        if not hasattr(os, "fork"):
            message = "Inspection requires a worker on Linux or macOS."
            return NoReport("unsupported", message, suggest_debugger(request.invocation))
        if self._running_count >= limits.INSPECTION_REPLAYS_MAX:
            message = f"The worker is already running {self._running_count} inspections."
            return NoReport("busy", message, _RETRY)
        while self._recent_starts and self._recent_starts[0] <= self._clock.monotonic() - _MINUTE_S:
            self._recent_starts.popleft()
        if (count := len(self._recent_starts)) >= limits.INSPECTION_REPLAYS_PER_MINUTE_MAX:
            message = f"The worker has reached its rate limit of {count} inspections per minute."
            return NoReport("busy", message, "Try again in a minute.")
        return None

    def _start(self, exchange: Exchange, request: InspectionRequest) -> NoReport | None:
        from perdure.sdk.serving.inspection.process import ReplayProcess  # needs Unix

        try:
            process = ReplayProcess(self._app, request)
        except OSError as error:
            return NoReport("busy", f"The worker can't start a process: {error.strerror}.", _RETRY)
        self._recent_starts.append(self._clock.monotonic())
        self._running_count += 1
        finish = partial(self._finish, exchange)
        if isinstance(self._clock, SystemClock):
            self._readers.submit(process.read_reply, finish, finish)
        else:  # block, because a test's virtual time would skip to the server's timeout
            finish(process.read_reply())
        return None

    def _finish(self, exchange: Exchange, outcome: WorkerReply | BaseException) -> None:
        self._running_count -= 1
        if isinstance(outcome, BaseException):
            outcome = _failed(f"The worker couldn't read the report: {type(outcome).__name__}.")
        _respond(exchange, self._encode(outcome))

    def _encode(self, reply: WorkerReply) -> WorkerReply:
        """Passes a reply's report through the payload codec.

        If the codec raises an exception, returns a failure reply. This method must run in the
        worker. A forked replay process has a copy of the codec's state, and could reuse the
        worker's encryption nonces.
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
