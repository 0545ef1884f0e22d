"""Admits the requests of the background check."""

import os
from typing import TYPE_CHECKING

import msgspec

from perdure.core.clock import Clock, SystemClock
from perdure.core.task_set import TaskSet
from perdure.proto.check_exchange import CHECK_MEDIA_TYPE, CheckReply, CheckRequest
from perdure.sdk.serving.base_app import BaseApp
from perdure.sdk.steps.django_tests import is_django_test
from perdure.web.exchange import Exchange

if TYPE_CHECKING:
    from perdure.sdk.serving.inspection.check_process import CheckProcesses


class CheckRoute:
    """Handles a node's requests to check stored work against a worker's code."""

    def __init__(self, app: BaseApp, clock: Clock) -> None:
        self._app = app
        self._clock = clock
        self._tasks = TaskSet()
        self._processes: CheckProcesses | None = None
        self._is_closed = False

    def on_request(self, exchange: Exchange, *, is_verified: bool) -> None:
        if self._is_closed:
            exchange.respond(503, [], b"")
        elif not is_verified:
            _respond(exchange, CheckReply(refusal="the worker rejected the server's signature"))
        elif reason := self._explain_off():
            _respond(exchange, CheckReply(refusal=reason, is_off=True))
        else:
            self._tasks.start(self._serve(exchange))

    async def aclose(self) -> None:
        self._is_closed = True
        await self._tasks.aclose()
        if self._processes is not None:
            self._processes.close()

    def _explain_off(self) -> str:
        if self._app.inspection == "off":
            return "the program has turned inspection off"
        if os.name != "posix":
            return "it requires a worker on Linux or macOS"
        if not isinstance(self._clock, SystemClock) or is_django_test():
            return "a test's mocks and databases exist only in its own process"
        return ""

    async def _serve(self, exchange: Exchange) -> None:
        reply = None
        try:
            reply = await self._check(msgspec.msgpack.decode(exchange.body, type=CheckRequest))
        except Exception as error:  # bulkhead: the operator sees it, and the worker continues
            reply = CheckReply(refusal=f"the worker raised {type(error).__name__}")
        finally:
            if reply is None:  # the worker is stopping, so the node should ask another
                exchange.respond(503, [], b"")
            else:
                _respond(exchange, reply)

    async def _check(self, request: CheckRequest) -> CheckReply:
        from perdure.sdk.serving.inspection.check_process import CheckProcesses  # needs Unix

        if request.trial and not self._app._origin.program:
            return CheckReply(refusal="perdure didn't start this worker")
        self._processes = self._processes or CheckProcesses(self._app)
        return await self._processes.check(request)


def _respond(exchange: Exchange, reply: CheckReply) -> None:
    exchange.respond(200, [(b"content-type", CHECK_MEDIA_TYPE)], msgspec.msgpack.encode(reply))
