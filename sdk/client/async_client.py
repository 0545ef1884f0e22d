"""Calls handlers from outside of them: web applications, scripts, tests."""

import asyncio
import ssl
import sys
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, ParamSpec, Self, TypeVar, Unpack
from urllib.parse import quote, urlsplit

import msgspec

from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.labels import APPLIED_HEADER
from perdure.core.limits import CLIENT_TIMEOUT_MS, CLIENT_UPLOAD_BYTES_PER_SECOND_MIN
from perdure.proto.automatic_keys import BUCKETS_HEADER, decode_buckets, make_key
from perdure.sdk.api.calls import handler_of, target_of
from perdure.sdk.api.current_step import awaiting_invocation
from perdure.sdk.api.encoded_inputs import encode_input, payloads_of
from perdure.sdk.api.handlers import BoundHandler, Handler, Method
from perdure.sdk.api.labels import LabelValues
from perdure.sdk.api.propagation import add_context, propagated
from perdure.sdk.api.server_options import OPTION_HEADERS, add_option_headers, warn_of_call_options
from perdure.sdk.api.unique import Unique
from perdure.sdk.client.started import ENCODED, Listed
from perdure.sdk.client.started import Started as Started
from perdure.sdk.errors import AccessRefused, Failure, InvocationPaused, TerminalError, Unreachable
from perdure.sdk.options import Duration, check_delay, to_seconds
from perdure.sdk.runtime import tracing
from perdure.sdk.runtime.payloads import Payloads, payloads_for
from perdure.sdk.serialization.codec_interface import BINARY, Codec
from perdure.sdk.serialization.payloads import PayloadCodec
from perdure.sdk.serialization.untyped import encode_untyped
from perdure.web.codec_interface import Headers
from perdure.web.codec_selection import make_client_codec
from perdure.web.connection_pool import HttpClient
from perdure.web.request_stream import Origin, StreamFailure
from perdure.web.whole_response import Timeout, WholeResponse, fetch

if TYPE_CHECKING:
    from perdure.sdk.api.handlers import Object
    from perdure.sdk.client.erasure import Erasure
    from perdure.sdk.client.selection import Filters, Selection

P = ParamSpec("P")
R = TypeVar("R")
TIMEOUT_S = CLIENT_TIMEOUT_MS / 1000
_DEFAULT_URL, _DEFAULT_ADMIN_URL = "http://localhost:8080", "http://localhost:9070"
_TRIES = 3
_FIRST_SHARE = (
    1 / 3
)  # of the timeout. The retry uses another connection, and may reach another node.
# Responses of proxies whose server is away, and of servers that can't serve now.
_UNAVAILABLE = (502, 503, 504)
_REFUSED = (401, 403)
_ERROR_SOURCE = b"x-restate-error-source"  # "invocation" if the handler failed
_ENTROPY = SystemEntropy()


class Client:
    """Calls handlers through the ingress of a perdure server.

        async with Client("http://localhost:8080") as client:
            receipt = await client.call(buy, "tea", "4242")

    Each call has an idempotency key, so it is safe to repeat if the connection breaks.
    Requests that don't wait for a result raise ``Unreachable`` after ``timeout``: 35 seconds.
    """

    def __init__(
        self,
        url: str = "http://localhost:8080",
        *,
        admin_url: str | None = None,
        token: str | None = None,
        codec: PayloadCodec | None = None,
        timeout: Duration | None = TIMEOUT_S,
        http: HttpClient | None = None,
    ) -> None:
        """Creates a client. It connects when it is first used.

        Args:
            url: The address of the server's ingress.
            admin_url: The address of the server's admin API, for listing and managing
                invocations. With the default ``url``, it defaults to ``http://localhost:9070``.
            token: An API key or token, which is sent as a bearer token.
            codec: The payload codec of the ``App``, if it has one.
            timeout: How long to wait for a server that doesn't respond, including retries. It
                doesn't apply to ``call`` and ``result``. None disables it.
            http: Connections to use instead of the client's own.
        """
        self._timeout_s = None if timeout is None else to_seconds("timeout", timeout)
        if self._timeout_s is not None and not self._timeout_s > 0:
            raise ValueError(f"timeout must be positive or None, not {timeout!r}")
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError(
                f"{url!r} is no address of a server: it begins with http:// or https://"
            )
        is_secure = parts.scheme == "https"
        port = parts.port or (443 if is_secure else 80)
        self._origin = Origin(parts.scheme, parts.hostname, port, None if is_secure else "HTTP/1.1")
        self._base = parts.path.rstrip("/")
        self._headers = {"authorization": f"Bearer {token}"} if token else {}
        self._http = http
        is_default = admin_url is None and url.rstrip("/") == _DEFAULT_URL
        self._admin_url = _DEFAULT_ADMIN_URL if is_default else admin_url
        self._token = token
        self._admin_client: Client | None = None
        self._response_count = 0
        self._buckets: dict[str, int] = {}  # by service: those that the server has advised
        self.payloads = payloads_for(codec)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Closes all connections to the server."""
        if self._http is not None:
            self._http.close()
            self._http = None
        admin, self._admin_client = self._admin_client, None
        if admin is not None:
            admin.close()

    def using(
        self,
        *,
        idempotency_key: str | None = None,
        headers: Mapping[str, str] | None = None,
        delay: Duration | datetime = 0,
        scope: str | None = None,
        limit_key: str | None = None,
        labels: LabelValues | None = None,
        deadline: Duration | datetime | None = None,
        unique: Unique | str | None = None,
    ) -> "ClientCall":
        """Returns the client with options for one call.

        ``scope`` and ``limit_key``: what the call counts for, if rules limit how many run.
        ``labels``: names and values to find the invocation by. ``deadline``: when it is cancelled,
        as a time or as a duration that begins after ``delay``.
        ``unique``: a key for which only one invocation runs at a time; see ``Unique``.
        """
        found = add_context(headers or {}, is_limited=True) if propagated else dict(headers or {})
        if labels or deadline is not None or unique is not None:
            given = {
                name: value for name, value in (labels or {}).items() if value not in (None, "")
            }
            found = add_option_headers(found, given, deadline, unique)
        if limit_key is not None:
            found["x-restate-limit-key"] = limit_key
        return ClientCall(self, idempotency_key, found, delay, scope)

    async def call(
        self, handler: Handler[P, R] | BoundHandler[P, R], *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Calls a handler, and returns its result."""
        found: R = await self.using().call(handler, *args, **kwargs)
        return found

    async def send(
        self, handler: Handler[P, R] | BoundHandler[P, R], *args: P.args, **kwargs: P.kwargs
    ) -> Started[R]:
        """Starts a handler without waiting for it."""
        return await self.using().send(handler, *args, **kwargs)

    def invocation(
        self, handler: Handler[P, R] | BoundHandler[P, R] | Method[Any, P, R], invocation_id: str
    ) -> Started[R]:
        """Returns an invocation of a handler by its id, which ``send`` has returned earlier.

        The id implies the key of an object: ``client.invocation(Account.close, id)``.
        """
        started: Started[R] = Started(invocation_id)
        started.__dict__["origin"] = self, handler_of(handler).signature.result
        return started

    async def lookup(
        self,
        handler: Handler[P, R] | BoundHandler[P, R],
        *,
        idempotency_key: str | None = None,
        scope: str | None = None,
    ) -> Started[R]:
        """Returns an invocation by its workflow key or idempotency key.

            run = await client.lookup(Signup("ada").run)
            order = await client.lookup(buy, idempotency_key="order-17")

        Args:
            handler: The handler that was called, with the key of its object or workflow.
            idempotency_key: The key of the call. A workflow's ``run`` needs none.
            scope: The scope of the call, if it had one.

        Raises:
            TerminalError: there is no such invocation (``code`` 404).
            TypeError: the idempotency key is missing, or a service's handler has a unique key.
        """
        declared, key = target_of(handler)
        service = declared.service_name
        if declared.kind == "WORKFLOW":
            target = {"target": "workflow", "workflowName": service, "workflowKey": key}
        elif declared.options.unique is not None and key is None and not scope:
            raise TypeError(
                f"{declared!r} has a unique key, so an idempotency key doesn't determine its "
                "invocation. Find it by a label, or repeat the call with the same keys"
            )
        elif idempotency_key:
            target = {"target": "idempotentInvocation", "idempotencyKey": idempotency_key}
            target |= {"service": service, "handler": declared.name, "key": key}
        else:
            raise TypeError(f"{declared!r} is not a workflow's run, so pass idempotency_key=")
        body = msgspec.json.encode({**target, "scope": scope})
        headers = {"content-type": "application/json"}
        content = await self.request("POST", "/restate/lookup", body, headers)
        started = self.invocation(handler, msgspec.json.decode(content)["invocationId"])
        try:
            await started.status()  # the id is derived from the key, even if it was never used
        except TerminalError as error:
            if error.code != 404:
                raise
            name = service if key is None else f"{service}/{key}"
            missing = f"call of {name}/{declared.name} with the idempotency key {idempotency_key!r}"
            if declared.kind == "WORKFLOW":
                missing = f"workflow {service} with the key {key!r}"
            raise TerminalError(f"there is no {missing}", code=404) from error
        return started

    def list(self, **filters: "Unpack[Filters]") -> "Selection":
        """Selects invocations, to iterate over them or to change all of them.

        Args:
            labels: Labels that an invocation must have, all with exactly these values.
            service: A service, an object or workflow class, or its name.
            handler: A handler or its name. With a handler, results have its declared type.
            key: The key of an object or workflow.
            status: One or more statuses, such as ``"paused"``, or outcomes, such as ``"failed"``.
            since: The earliest time of creation, as a ``datetime`` or as a duration before now.
                If ``status`` has outcomes, it is the earliest time of completion instead.
            until: The exclusive upper bound for the same time, in the same form.
        """
        from perdure.sdk.client.selection import Selection  # rarely needed

        return Selection(self, filters)

    async def erase(
        self,
        *,
        labels: LabelValues | None = None,
        objects: "Iterable[Object | str]" = (),
        scope: str = "",
        compact: bool = False,
        dry_run: bool = False,
    ) -> "Erasure":
        """Permanently erases everything with a label value, and everything of some objects.

            report = await client.erase(labels={"customer": "c1"}, objects=[Cart("c1")])

        Unfinished invocations are killed. It requires the ``own`` permission, and is safe to
        repeat. Check the report's ``failures``.

        Args:
            labels: Exactly one label. All invocations with this value are erased.
            objects: Objects or workflows to erase with their state, also as ``"Service/key"``.
            scope: The scope of the objects, if they have one.
            compact: Starts to remove the bytes from all files now instead of within a day. This
                replaces all retained snapshots.
            dry_run: Only reports what matches.
        """
        from perdure.sdk.client.erasure import erase  # rarely needed

        await self._check_release("erase()")  # a 404 would read as "nothing to erase"
        return await erase(self._admin(), labels, objects, scope, compact=compact, dry_run=dry_run)

    async def pending_erasure(self) -> dict[str, datetime | None]:
        """Returns the places that may still hold erased data, each with an estimated end or None.

        The places are ``"tables"``, ``"log"`` and ``"snapshots"``.
        """
        from perdure.sdk.client.erasure import read_pending  # rarely needed

        await self._check_release("pending_erasure()")
        return await read_pending(self._admin())

    async def resolve(self, awakeable_id: str, value: Any = None) -> None:
        """Gives a value to a handler that waits for an awakeable."""
        content = self.payloads.encode(encode_untyped(value))
        path = f"/restate/awakeables/{quote(awakeable_id, safe='')}/resolve"
        await self.request("POST", path, content, ENCODED)

    async def reject(self, awakeable_id: str, message: str) -> None:
        """Makes a handler that waits for an awakeable get a ``TerminalError``."""
        path = f"/restate/awakeables/{quote(awakeable_id, safe='')}/reject"
        message = self.payloads.encode_error(TerminalError(message)).message
        await self.request("POST", path, message.encode(), {"content-type": "text/plain"})

    async def request(
        self,
        method: str,
        path: str,
        body: bytes,
        headers: Mapping[str, str],
        *,
        wait_s: float | None = 0,
    ) -> bytes:
        """Does the same as ``fetch``, and returns the body of the response."""
        return (await self.fetch(method, path, body, headers, wait_s=wait_s)).body

    async def fetch(
        self,
        method: str,
        path: str,
        body: bytes,
        headers: Mapping[str, str],
        *,
        may_repeat: bool = True,
        wait_s: float | None = 0,
    ) -> WholeResponse:
        """Sends a request, retries it if it gets no response, and returns the response.

        Args:
            may_repeat: If False, the request is retried only if the server certainly didn't
                accept it.
            wait_s: How long a healthy server may hold the request, which extends the timeout.
                None disables the timeout.

        Raises:
            InvocationPaused: the handler can't go on until its code is corrected.
            AccessRefused: the key or token is missing, or lacks the right for this.
            TerminalError: the handler failed, or the server can't accept the request.
            Unreachable: no server responds.
        """
        fields = {**self._headers, **headers}
        if tracing.API in sys.modules:
            fields = tracing.add_current(fields)
        pairs: Headers = [(name.lower().encode(), text.encode()) for name, text in fields.items()]
        pairs.append((b"content-length", str(len(body)).encode()))
        share, has_timed_out = _FIRST_SHARE if may_repeat else 1, False
        for tries in range(1, _TRIES + 1):
            timeout_s = None
            if self._timeout_s is not None and wait_s is not None:
                upload_s = len(body) / CLIENT_UPLOAD_BYTES_PER_SECOND_MIN
                timeout_s = self._timeout_s * share + wait_s + upload_s
            response = await self._exchange(method, self._base + path, pairs, body, timeout_s)
            if isinstance(response, StreamFailure) and response.kind == "timeout":
                if has_timed_out or not may_repeat or tries == _TRIES:
                    raise Unreachable(
                        f"the server at {self._origin.authority.decode()} didn't respond within "
                        f"the timeout of {self._timeout_s:g} s"
                    )
                share, has_timed_out = 1 - share, True
                continue
            try:
                return _checked(response, self.payloads)
            except Unreachable:
                if tries == _TRIES or not (may_repeat or _is_unused(response)):
                    raise
                await self._pause(0.2 * tries)
        raise AssertionError("the last try returns or raises")

    async def _describe(self, invocation_id: str, codec: Codec) -> Listed:
        from perdure.sdk.client.selection import read_listed  # rarely needed

        path = f"/perdure/invocations/{quote(invocation_id, safe='')}?limit=1"
        return read_listed(await self._admin().request("GET", path, b"", {}), self, codec)

    async def _check_release(self, feature: str) -> None:
        """Raises ``TerminalError`` unless the server has release 0.6.0 or later."""
        found = msgspec.json.decode(await self._admin().request("GET", "/version", b"", {}))
        release = found.get("server_version", "0.0") if found.get("server") == "perdure" else "0.0"
        if tuple(map(int, release.split(".")[:2])) < (0, 6):
            raise TerminalError(f"{feature} requires perdure 0.6 or later", code=501)

    def _admin(self) -> "Client":
        """Returns the client of the admin API."""
        if self._admin_client is None:
            self._admin_client = self._connect_admin()
        return self._admin_client

    def _connect_admin(self, kind: "type[Client] | None" = None) -> "Client":
        if not self._admin_url:  # a guessed address could hand the token to another server
            raise ValueError(
                "listing and managing invocations requires the address of the admin API: pass "
                'admin_url to the client, such as admin_url="http://perdure.internal:9070"'
            )
        return (kind or Client)(
            self._admin_url, token=self._token, timeout=self._timeout_s, http=self._http
        )

    def _now(self) -> datetime:
        return datetime.fromtimestamp(SystemClock().now_ms() / 1000, UTC)

    # These two methods do all the I/O. ``SyncClient`` replaces them with ones that block.

    async def _exchange(
        self, method: str, target: str, headers: Headers, body: bytes, timeout_s: float | None
    ) -> WholeResponse | StreamFailure:
        if self._http is None:
            self._http = HttpClient(
                partial(make_client_codec, "auto"),
                _ENTROPY,
                make_tls=ssl.create_default_context,
            )
        timeout = None
        # An embedded engine can't freeze on its own, and may run in virtual time.
        if timeout_s is not None and not self._http.is_in_process(self._origin):
            timeout = Timeout(timeout_s, lambda: self._response_count)
        open_stream = partial(self._http.open, self._origin, method, target, headers)
        response = await fetch(open_stream, body, silence=timeout)
        self._response_count += isinstance(response, WholeResponse)
        return response

    async def _pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


class ClientCall:
    """A client with options for one call: see ``Client.using``."""

    def __init__(
        self,
        client: Client,
        idempotency_key: str | None,
        headers: dict[str, str],
        delay: Duration | datetime,
        scope: str | None = None,
    ) -> None:
        self._client = client
        self._scope = scope
        self._headers = headers
        self._delay = delay
        self._idempotency_key = idempotency_key

    async def call(
        self, handler: Handler[P, R] | BoundHandler[P, R], *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Calls the handler, and returns its result."""
        if self._delay:
            raise TypeError("only `send` can be delayed. Its handle waits: `await sent.result()`")
        with awaiting_invocation():
            codec, content = await self._request(handler, args, kwargs, is_send=False)
        payloads = self._client.payloads
        if payloads.codec is not None:
            payloads = payloads_of(handler_of(handler), payloads)
        found: R = codec.decode(payloads.decode(content) if content else content)
        return found

    async def send(
        self, handler: Handler[P, R] | BoundHandler[P, R], *args: P.args, **kwargs: P.kwargs
    ) -> Started[R]:
        """Starts the handler without waiting for it."""
        codec, content = await self._request(handler, args, kwargs, is_send=True)
        started: Started[R] = Started(msgspec.json.decode(content)["invocationId"])
        started.__dict__["origin"] = self._client, codec
        return started

    async def _request(
        self, target: Any, args: tuple[Any, ...], kwargs: dict[str, Any], *, is_send: bool
    ) -> tuple[Codec, bytes]:
        handler, key = target_of(target)
        signature = handler.signature
        parts = [handler.service_name, *([key] if key is not None else ()), handler.name]
        buckets = self._client._buckets
        if not self._idempotency_key:
            self._idempotency_key = make_key(_ENTROPY.bits, buckets.get(handler.service_name, 0))
        headers = {**self._headers, "idempotency-key": self._idempotency_key}
        if handler.kind == "WORKFLOW":
            del headers["idempotency-key"]  # its key does that
        if self._scope is not None:
            parts = ["restate", "scope", self._scope, "send" if is_send else "call", *parts]
        elif is_send:
            parts.append("send")
        path = "/" + "/".join(quote(part, safe="") for part in parts)
        if is_send and self._delay:
            delay = check_delay(self._delay)
            if isinstance(delay, datetime):
                delay = max(0, (delay - self._client._now()).total_seconds())
            path += f"?delay={round(delay * 1000)}ms"
        body = signature.encode(args, kwargs)
        if body:
            headers["content-type"] = signature.content_type or BINARY
            if self._client.payloads.codec is not None:
                body, extended = encode_input(handler, self._client.payloads, body, headers)
                headers = dict(extended)
        wait_s = 0 if is_send else None
        response = await self._client.fetch("POST", path, body, headers, wait_s=wait_s)
        for name, value in response.headers:
            if name == BUCKETS_HEADER:
                buckets[handler.service_name] = decode_buckets(value)
        if OPTION_HEADERS.keys() & headers and APPLIED_HEADER not in dict(response.headers):
            warn_of_call_options(handler, headers)
        return signature.result, response.body


def _is_unused(response: WholeResponse | StreamFailure) -> bool:
    """Returns whether the server has certainly not accepted a request that failed."""
    if isinstance(response, StreamFailure):
        return response.kind in ("connect", "refused")
    headers = dict(response.headers)
    return headers.get(_ERROR_SOURCE) == b"ingress" and b"x-restate-id" not in headers


def _checked(response: WholeResponse | StreamFailure, payloads: Payloads) -> WholeResponse:
    """Returns a response, or raises the error that it stands for."""
    if isinstance(response, StreamFailure):
        raise Unreachable(response.message)
    source = dict(response.headers).get(_ERROR_SOURCE)
    if response.status < 300 and source is None:
        return response
    failure = _failure_in(response.status, response.body)
    if response.status in _UNAVAILABLE and source != b"invocation":
        raise Unreachable(failure.message)
    if b'"restate_code":"REQ0018"' in response.body and source != b"invocation":
        invocation_id = dict(response.headers).get(b"x-restate-id", b"").decode()
        raise InvocationPaused(failure.message, invocation_id)
    if response.status in _REFUSED and source != b"invocation":
        raise AccessRefused(failure.message, code=failure.code)
    raise payloads.decode_error(failure)


def _failure_in(status: int, content: bytes) -> Failure:
    """Returns the failure in a response."""
    try:
        found = msgspec.json.decode(content)
        metadata = {str(key): str(text) for key, text in (found.get("metadata") or {}).items()}
        return Failure(int(found.get("code", status)), str(found["message"]), metadata)
    except (msgspec.MsgspecError, KeyError, TypeError, AttributeError, ValueError):
        text = content.decode(errors="replace") or f"the server responded with status {status}"
        return Failure(status, text, {})
