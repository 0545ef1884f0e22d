"""Handler calls made by the server itself, which run as ordinary invocations."""

import asyncio
from collections.abc import Callable

from msgspec.structs import replace

from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import NotFound, PerdureError
from perdure.core.ids import partition_key_of
from perdure.engine.commands.actions import Accepted, Existing, Outcome
from perdure.engine.commands.commands import Invoke
from perdure.engine.tables.invocations import Result, Source, SourceKind, Success
from perdure.node.builtin.call import TerminalError
from perdure.node.partition.gateway import Gateway, propose_and_wait
from perdure.node.registry.calls import HandlerCall, make_invoke, parse_handler_path, resolve
from perdure.node.registry.catalogue import Catalogue

CALL_ONCE_KEPT_MS = 3_600_000
_JSON = (("content-type", "application/json"),)


class NodeCalls:
    """The client that server components use to call handlers.

    Unlike external clients, it can call built-in handlers restricted to ``Access.ENGINE``.
    """

    def __init__(
        self,
        gateway: Gateway,
        catalogue: Callable[[], Catalogue],
        clock: Clock,
        entropy: Entropy,
    ) -> None:
        self._gateway = gateway
        self._catalogue = catalogue
        self._clock = clock
        self._entropy = entropy

    async def call(self, service: str, key: str, handler: str, input: bytes) -> bytes:
        """Calls a built-in handler and returns its result.

        Raises:
            NotFound: The handler doesn't exist.
            TerminalError: The handler failed.
            PerdureError: The outcome is unknown. The call may have been accepted.
        """
        return await self._run(self._make(service, key, handler, input, 0))

    async def call_once(self, path: str, input: bytes, idempotency_key: str) -> bytes:
        """Calls the handler at a path such as ``Service/handler``, and returns its result.

        Calls with the same idempotency key share one invocation, whose result is retained for
        ``CALL_ONCE_KEPT_MS``.

        Raises:
            NotFound, BadRequest: The handler doesn't exist, or the call is not valid for it.
            TerminalError, PerdureError: See ``call``.
        """
        catalogue = self._catalogue()
        service, key, handler = parse_handler_path(path, catalogue)
        call = HandlerCall(
            service=service,
            handler=handler,
            key=key,
            input=input,
            headers=_JSON,
            idempotency_key=idempotency_key,
        )
        source = Source(SourceKind.INGRESS)
        command = resolve(catalogue, call, source, self._clock, self._entropy)
        return await self._run(replace(command, completion_retention_ms=CALL_ONCE_KEPT_MS))

    async def _run(self, command: Invoke) -> bytes:
        """Starts an invocation or attaches to an existing one, and returns its result."""
        done: asyncio.Future[Result] = asyncio.get_running_loop().create_future()

        def settle(result: Result | PerdureError) -> None:
            if done.done():
                return
            if isinstance(result, PerdureError):
                done.set_exception(result)
            else:
                done.set_result(result)

        def on_applied(outcome: Outcome) -> None:
            if isinstance(outcome, Existing) and outcome.result is not None:
                settle(outcome.result)
                return
            shared = outcome.invocation if isinstance(outcome, Accepted | Existing) else None
            try:
                self._gateway.wait(shared or command.id, settle)
            except PerdureError as error:
                settle(error)

        key_hash = partition_key_of(command.id)
        self._gateway.propose(command, key_hash, on_applied, settle, is_awaited=True)
        result = await done
        if isinstance(result, Success):
            return result.value
        raise TerminalError(result.code, result.message)

    async def send(
        self, service: str, key: str, handler: str, input: bytes, execute_at_ms: int = 0
    ) -> None:
        """Makes a one-way call, and waits until it has been accepted.

        Raises:
            PerdureError: The call was rejected, or its outcome is unknown.
        """
        command = self._make(service, key, handler, input, execute_at_ms)
        await propose_and_wait(self._gateway, command, partition_key_of(command.id))

    def _make(
        self, service: str, key: str, handler: str, input: bytes, execute_at_ms: int
    ) -> Invoke:
        route = self._catalogue().latest(service, handler)
        if route is None:
            raise NotFound(f"there is no built-in handler {service}/{handler}")
        call = HandlerCall(
            service=service, handler=handler, key=key, input=input, execute_at_ms=execute_at_ms
        )
        source = Source(SourceKind.INGRESS)
        return make_invoke(route, call, source, self._clock, self._entropy)
