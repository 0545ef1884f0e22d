"""The HTTP endpoint for stream subscriptions.

It serves the routes that the Durable Streams protocol defines under the ``__ds`` path.
"""

from collections.abc import Callable
from functools import partial
from typing import TypeVar

import msgspec

from perdure.access.authenticator import check_permission
from perdure.access.caller import Caller
from perdure.access.permissions import Permission
from perdure.core.errors import MethodNotAllowed, NotFound, PerdureError
from perdure.core.structured_logging import logger
from perdure.core.task_set import TaskSet
from perdure.engine.tables.streams import JSON
from perdure.node.ingress.responses import Response
from perdure.node.ingress.stream_requests import STREAMS, ControlPath
from perdure.node.ingress.stream_responses import add_browser_headers
from perdure.node.ingress.subscription_requests import (
    INVALID,
    Rejection,
    SubscriptionBody,
    check_paths,
    read_spec,
)
from perdure.node.streams.subscription_messages import (
    Acknowledgement,
    Claim,
    Creation,
    HttpResponse,
    Paths,
)
from perdure.node.streams.subscription_names import subscription_key
from perdure.node.streams.subscription_service import SubscriptionService
from perdure.web.server import Exchange

T = TypeVar("T")

log = logger("ingress")

_NO_CONTENT = 204
_BEARER = "bearer "


class AckedOffset(msgspec.Struct):
    """A consumer's acknowledgement that it has processed one stream up to an offset."""

    offset: str
    stream: str = ""
    # Some clients send this instead of ``stream``.
    path: str = ""


class AckBody(msgspec.Struct):
    wake_id: str
    generation: int
    acks: list[AckedOffset] = []
    done: bool = False


class SubscriptionEndpoint:
    """Translates subscription requests into calls to the built-in subscription service.

    ``respond`` sends a response, and ``fail`` sends an error. ``check_create`` raises if callers
    aren't allowed to create subscriptions.
    """

    def __init__(
        self,
        service: SubscriptionService,
        respond: Callable[[Exchange, Response], None],
        fail: Callable[[Exchange, PerdureError], None],
        check_create: Callable[[], None],
    ) -> None:
        self._service = service
        self._respond = respond
        self._fail = fail
        self._check_create = check_create
        self._tasks = TaskSet()

    def on_exchange(self, exchange: Exchange, path: ControlPath, address: str) -> None:
        """Handles a subscription request. ``address`` is the request's absolute URL.

        Raises:
            PerdureError: The request is rejected.
        """
        if path.parts == ["jwks.json"]:
            _check_method(exchange, "GET")
            headers = [
                (b"content-type", b"application/jwk-set+json"),
                (b"cache-control", b"public, max-age=300"),
            ]
            response = Response(200, headers, self._service.key().jwks())
            self._respond(exchange, add_browser_headers(response))
            return
        if len(path.parts) < 2 or path.parts[0] != "subscriptions":
            raise NotFound("unknown path: expected __ds/subscriptions/{id}")
        key = subscription_key(path.root + path.parts[1])
        try:
            handler, body = self._read(exchange, path, key, address)
        except Rejection as error:
            self._send_response(exchange, error.answer)
            return
        exchange.body = b""
        self._tasks.start(self._call(exchange, key, handler, body))

    async def _call(
        self, exchange: Exchange, key: str, handler: str, body: msgspec.Struct | None
    ) -> None:
        try:
            response = await self._service.call(key, handler, body)
        except PerdureError as error:
            self._fail(exchange, error)
        except Exception as error:  # bulkhead: fails one request, not the node
            log.error("ingress.request.failed", cause=error, path=exchange.target)
            self._fail(exchange, PerdureError("internal error: see the node's log"))
        else:
            self._send_response(exchange, response)

    def _send_response(self, exchange: Exchange, response: HttpResponse) -> None:
        if exchange.is_finished:
            return
        headers = [(b"cache-control", b"no-store")]
        body = bytes(response.body) if response.status != _NO_CONTENT else b""
        if body:
            headers.append((b"content-type", JSON.encode()))
        self._respond(exchange, add_browser_headers(Response(response.status, headers, body)))

    def _read(
        self, exchange: Exchange, path: ControlPath, key: str, address: str
    ) -> tuple[str, msgspec.Struct | None]:
        """Translates an HTTP request into a call to the subscription service.

        Returns the handler's name and input. The input is None if the handler takes none. Also
        checks the caller's permissions, except on the ``callback``, ``ack`` and ``release`` routes.
        """
        check = partial(_check_permission, exchange)
        match path.parts[2:]:
            case ["callback" | "ack" | "release" as verb]:
                _check_method(exchange, "POST")
                return "acknowledge", _read_ack(exchange, is_release=verb == "release")
            case []:
                _check_method(exchange, "PUT", "GET", "DELETE")
                _check_permission(exchange, "subscribe", key)
                if exchange.method == "PUT":
                    self._check_create()
                    body = _decode(exchange, SubscriptionBody)
                    spec = read_spec(body, path.root, self._service.guard.find_problem, check)
                    return "put", Creation(spec, address)
                return ("describe" if exchange.method == "GET" else "remove"), None
            case ["claim"]:
                _check_method(exchange, "POST")
                _check_permission(exchange, "subscribe", key)
                claim = _decode(exchange, Claim)
                if not claim.worker:
                    raise Rejection(INVALID, "worker: specify the consumer's name")
                return "claim", claim
            case ["streams"]:
                _check_method(exchange, "POST")
                _check_permission(exchange, "subscribe", key)
                paths = _decode(exchange, Paths).streams
                if not paths:
                    raise Rejection(INVALID, "streams: specify at least one")
                return "add_streams", Paths(check_paths(path.root, paths, check))
            case ["streams", *names]:
                _check_method(exchange, "DELETE")
                _check_permission(exchange, "subscribe", key)
                return "remove_streams", Paths(["/".join(names)])
        raise NotFound("unknown path: see the Durable Streams protocol for its routes")


def _read_ack(exchange: Exchange, *, is_release: bool) -> Acknowledgement:
    authorization = (exchange.header(b"authorization") or b"").decode("latin-1")
    token = authorization[len(_BEARER) :].strip()
    if not authorization.lower().startswith(_BEARER) or not token:
        error = Rejection("TOKEN_INVALID", "send the wake token as authorization: Bearer …")
        error.answer.status = 401
        raise error
    given = _decode(exchange, AckBody)
    offsets = {(each.stream or each.path).lstrip("/"): each.offset for each in given.acks}
    return Acknowledgement(
        token=token,
        wake_id=given.wake_id,
        generation=given.generation,
        offsets={} if is_release else offsets,
        done=given.done,
        is_release=is_release,
    )


def _check_permission(exchange: Exchange, verb: str, name: str) -> None:
    caller: Caller = exchange.caller
    check_permission(caller, Permission.CALL, STREAMS, verb, name)


def _check_method(exchange: Exchange, *methods: str) -> None:
    if exchange.method not in methods:
        allowed = ", ".join(methods)
        raise MethodNotAllowed(f"expected {allowed}, not {exchange.method}", allowed)


def _decode(exchange: Exchange, type: type[T]) -> T:
    try:
        return msgspec.json.decode(exchange.body, type=type)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Rejection(INVALID, str(error)) from error
