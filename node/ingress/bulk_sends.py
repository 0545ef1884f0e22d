"""Bulk sends, which submit many one-way calls to a handler in a single HTTP request.

Each input goes through the same code as an individual send, so validation and invocation IDs work
the same way. The responses are collected into one JSON array.
"""

from collections.abc import Callable
from typing import Annotated, TypeVar

import msgspec
from msgspec.structs import replace

from perdure.access.caller import NO_LIMITS
from perdure.access.recorded_headers import RecordedHeaders
from perdure.access.throttle import Throttle
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import BadRequest, BodyTooLarge, PerdureError
from perdure.core.ids import InvocationId
from perdure.core.limits import BULK_SEND_BYTES_MAX, BULK_SEND_INPUTS_MAX
from perdure.engine.commands.commands import Invoke
from perdure.engine.tables.invocations import HandlerKind, Result
from perdure.node.ingress import responses
from perdure.node.ingress.invoke_request import make_invoke
from perdure.node.ingress.pending_requests import Pending
from perdure.node.ingress.responses import Response
from perdure.node.ingress.routes import Call, check_method
from perdure.node.partition.gateway import ChoosePartitionKey
from perdure.node.registry.callee import find_long_key, new_invocation_id
from perdure.node.registry.calls import enter_pools
from perdure.node.registry.catalogue import Route
from perdure.node.registry.coalescing import CoalescingRule
from perdure.node.registry.pool_members import HandlerPools
from perdure.proto import input_values
from perdure.proto import service_pb2 as pb
from perdure.proto.bulk_sends import JSON, Input
from perdure.web.codec_interface import Headers
from perdure.web.exchange import Exchange
from perdure.web.header_fields import combine

P = TypeVar("P", bound=Pending)

_DECODER = msgspec.json.Decoder(
    Annotated[list[Input], msgspec.Meta(max_length=BULK_SEND_INPUTS_MAX)]
)
_KEY, _TYPE, _VALUES = b"idempotency-key", b"content-type", input_values.HEADER.encode()
_BODY_HEADERS = frozenset({_TYPE, _VALUES, b"content-length", b"transfer-encoding"})
_UNAVAILABLE = 503


def parse_inputs(exchange: Exchange) -> list[Input]:
    """Parses the body of a bulk send, which is a JSON array with one input per call.

    Raises:
        MethodNotAllowed, BodyTooLarge, BadRequest: The request is invalid.
    """
    check_method(exchange.method, "POST")
    if len(exchange.body) > BULK_SEND_BYTES_MAX:
        raise BodyTooLarge(
            f"a bulk send is limited to {BULK_SEND_BYTES_MAX} bytes: split it, and use /send for "
            "large inputs"
        )
    if exchange.header(_KEY) is not None:
        raise BadRequest(
            "bulk sends don't accept the idempotency-key header: give each input an idempotencyKey"
        )
    try:
        inputs: list[Input] = _DECODER.decode(exchange.body)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise BadRequest(
            f"the body must be a JSON array of up to {BULK_SEND_INPUTS_MAX} inputs: {error}"
        ) from error
    return inputs


class _SingleSend(Exchange):
    """A synthetic HTTP request that represents one input of a bulk send.

    The request has no connection. If two requests have the same ``shape`` attribute, they differ
    only in their bodies and idempotency keys.
    """

    __slots__ = ("index", "key", "shape")

    def __init__(self, request: Exchange, headers: Headers, index: int, input: Input) -> None:
        self.method, self.target, self.caller = request.method, request.target, request.caller
        self.index, self.body = index, input.body
        # Strip whitespace as HTTP does for headers, so that a single send gets the same key.
        self.key = key = input.idempotency_key and input.idempotency_key.strip(" \t")
        self.shape = not input.body, key is None, input.content_type, input.input_values
        self.headers = [*headers]
        if input.body:
            self.headers.append((_TYPE, input.content_type.encode()))
        if key is not None:
            self.headers.append((_KEY, key.encode()))
        if input.input_values is not None:
            self.headers.append((_VALUES, input.input_values.encode()))


class PendingBulkSend(Pending):
    """A bulk send that stays pending until every input has a response."""

    __slots__ = ("_bodies", "_remaining", "_sends", "_template", "_trace", "_unavailable")

    def submit(
        self,
        inputs: list[Input],
        send: Callable[[Exchange], None],
        throttle: Throttle,
        trace: Callable[[Pending, int], None] | None,
    ) -> None:
        """Submits each input by passing a synthetic request to ``send``.

        ``send`` must either pass the request to ``track`` or raise a ``PerdureError``. Once a
        tracked request gets a 503 response, any unsent inputs are skipped and get the same error.
        """
        # The extra count holds back the response until the loop below has finished.
        self._bodies, self._remaining = [b""] * len(inputs), len(inputs) + 1
        self._trace, self._unavailable = trace, b""
        self._sends: list[Pending] = []
        self._template: tuple[object, Invoke, pb.InputCommandMessage] | None = None
        request = self.exchange
        headers = [each for each in request.headers if each[0] not in _BODY_HEADERS]
        for index, input in enumerate(inputs):
            if self._unavailable:  # don't add to an overload, or overtake the input that failed
                self._record(index, self._unavailable)
                continue
            try:
                # The bulk request itself has already been counted, which covers the first input.
                if index and request.caller.limits is not NO_LIMITS:
                    throttle.count(request.caller)
                send(_SingleSend(request, headers, index, input))
            except PerdureError as error:
                self._record(index, responses.rejection(error).body)
        self._count_down()

    def make_invoke(
        self,
        call: Call,
        route: Route,
        request: Exchange,
        recorded: RecordedHeaders,
        clock: Clock,
        entropy: Entropy,
        rule: CoalescingRule | None,
        choose: ChoosePartitionKey,
        pools: HandlerPools | None,
    ) -> Invoke:
        """Builds the ``Invoke`` command for one input of the bulk send.

        This is a faster equivalent of ``invoke_request.make_invoke``. It copies an earlier command
        and replaces only the ID, idempotency key and body. Commands for workflows are always built
        from scratch. So are commands whose labels, unique key or batching group may depend on the
        input.
        """
        assert isinstance(request, _SingleSend)
        key = request.key
        if self._template and self._template[0] == request.shape and not find_long_key(None, key):
            _, command, message = self._template
            message.value.content = request.body
            id = new_invocation_id(command.target, key, clock, entropy, command.flow, choose)
            input = message.SerializeToString()
            command = replace(command, id=id, idempotency_key=key, input=input)
        else:
            command = make_invoke(call, route, request, recorded, clock, entropy, rule, choose)
            reads_input = rule is not None or command.coalescing or route.call_options is not None
            if not reads_input and command.target.kind < HandlerKind.WORKFLOW_RUN:
                message = pb.InputCommandMessage.FromString(command.input)
                self._template = request.shape, command, message
        if pools is None:
            return command
        # A pool's name may depend on the input, so it isn't part of the template.
        return enter_pools(command, pools, combine(request.headers), request.body)

    def track(self, kind: type[P], exchange: Exchange, service: str, kind_name: str) -> P:
        """Creates a pending request for one input. This bulk send collects the response."""
        pending = kind(self, exchange, self.started, service, kind_name)
        self._sends.append(pending)
        return pending

    def reject(self, error: PerdureError) -> None:
        """Responds with an error, and the ID of the first input that may have been accepted."""
        self.id = next((each.id for each in self._sends if each.id is not None), None)
        super().reject(error)

    def wait(
        self, invocation: InvocationId, callback: Callable[[Result | PerdureError], None]
    ) -> Callable[[], None]:
        raise AssertionError("a send doesn't wait for a result")

    def on_closed(self, pending: Pending, response: Response | None, is_invocation: bool) -> None:
        """Records one input's response. The client is answered once all inputs have one."""
        assert response is not None and isinstance(pending.exchange, _SingleSend)
        self.has_options |= pending.has_options
        self.has_automatic_key |= pending.has_automatic_key
        self.advice = pending.advice or self.advice
        if response.status == _UNAVAILABLE:
            self._unavailable = response.body
        if self._trace is not None:
            self._trace(pending, response.status)
        self._record(pending.exchange.index, response.body)

    def _record(self, index: int, body: bytes) -> None:
        self._bodies[index] = body
        self._count_down()

    def _count_down(self) -> None:
        self._remaining -= 1
        if not self._remaining:
            self._sends.clear()  # breaks the reference cycles
            body = b"[" + b",".join(self._bodies) + b"]"
            self.respond(Response(200, [(_TYPE, JSON.encode())], body))
