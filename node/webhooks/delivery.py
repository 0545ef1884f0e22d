"""The built-in ``perdure.Webhooks`` service, which delivers invocation events to hooks.

Each delivery is an ordinary invocation, so it is retried and can be paused or cancelled. Requests
are signed according to the Standard Webhooks specification. Delivery is at least once, and a
receiver can deduplicate by event ID.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from urllib.parse import unquote, urlsplit

import msgspec

import perdure
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.limits import (
    HOOK_RETRIES_MS_MAX,
    HOOK_RETRY_INTERVAL_MS_MAX,
    HOOK_RETRY_MS,
    HOOK_TIMEOUT_MS,
    KIB,
)
from perdure.engine.hooks import HOOK_HEADER
from perdure.engine.tables.invocations import HandlerKind
from perdure.engine.tables.ruleset import Hook
from perdure.node.builtin.call import Call, PauseInvocation, Reply, RetryLater, Send, TerminalError
from perdure.node.builtin.services import Access, BuiltinHandler, BuiltinServices
from perdure.node.config.model import Config
from perdure.node.invoker.clients.link_local import without_link_local
from perdure.node.invoker.retries import retry_after_ms
from perdure.node.registry.calls import HANDLER_PREFIX
from perdure.node.registry.model import Options, RetryOptions, ServiceType
from perdure.node.ruleset.register import Ruleset
from perdure.node.webhooks.secrets import read_secret
from perdure.node.webhooks.signatures import sign
from perdure.web.buffered_response import WholeResponse, fetch
from perdure.web.codec_interface import Headers
from perdure.web.codec_selection import make_client_codec
from perdure.web.connection_pool import HttpClient
from perdure.web.name_resolution import resolve_host
from perdure.web.request_stream import Origin, StreamFailure

# Maximum size of a receiver's response.
HOOK_RESPONSE_BYTES_MAX = 64 * KIB


SERVICE, HANDLER, FORWARD = "perdure.Webhooks", "deliver", "forward"
_GONE = 410
_RETRY = RetryOptions(
    initial_interval_ms=HOOK_RETRY_MS,
    exponentiation_factor=2.0,
    interval_ms_max=HOOK_RETRY_INTERVAL_MS_MAX,
    attempts_max=1_000_000,  # retries are limited by elapsed time instead
)


class _Event(msgspec.Struct):
    id: str


class _ReceiverResponse(msgspec.Struct):
    """The outcome of posting one event to a hook's URL."""

    status: int
    # Empty if the receiver accepted the event.
    problem: str = ""
    retry_after_ms: int | None = None


def open_client(config: Config, clock: Clock, entropy: Entropy) -> HttpClient:
    """Creates the HTTP client for outgoing webhooks.

    Like the client that calls services, it won't connect to link-local addresses unless
    ``invoker.allow-link-local`` is set.
    """
    return HttpClient(
        partial(make_client_codec, config.http_core.value),
        entropy,
        config.invoker.connect_timeout_ms,
        clock=clock,
        resolve=resolve_host if config.invoker.allow_link_local else without_link_local(),
    )


class WebhookDelivery:
    """The built-in service that delivers invocation events to hooks.

    A hook's target is either a URL or a handler. Some batching handlers expect a list from each
    caller, so their events are wrapped in a JSON array. ``takes_lists(service, handler)`` returns
    True for those handlers.
    """

    def __init__(
        self,
        ruleset: Callable[[], Ruleset],
        client: HttpClient,
        clock: Clock,
        takes_lists: Callable[[str, str], bool],
    ) -> None:
        self._ruleset = ruleset
        self._takes_lists = takes_lists
        self.client = client
        self._clock = clock
        # The number of requests, by hook and outcome.
        self.outcomes: Counter[tuple[str, str]] = Counter()
        self._last_failures: dict[str, tuple[Hook, str]] = {}

    def close(self) -> None:
        """Closes all connections. The next leader retries any interrupted deliveries."""
        self.client.close()

    def failing(self) -> dict[str, str]:
        """Returns the latest error of each failing hook, keyed by hook name.

        A hook is failing if it is enabled and its last request failed. As a side effect, stored
        errors are discarded for hooks that have been changed or removed.
        """
        hooks = self._ruleset().hooks
        failures = self._last_failures = {
            name: each for name, each in self._last_failures.items() if hooks.get(name) == each[0]
        }
        return {name: problem for name, (hook, problem) in failures.items() if not hook.disabled}

    def add_to(self, services: BuiltinServices) -> None:
        """Registers ``perdure.Webhooks`` as a built-in service.

        The service is keyed by hook name, so that each hook's deliveries can be listed.
        """
        deliver = BuiltinHandler(
            function=self.deliver,
            access=Access.ENGINE,
            kind=HandlerKind.SHARED,
            options=Options(retry=_RETRY),
        )
        forward = msgspec.structs.replace(deliver, function=self.forward)
        services.add(SERVICE, {HANDLER: deliver, FORWARD: forward}, ServiceType.VIRTUAL_OBJECT)

    async def forward(self, call: Call) -> Reply:
        """Forwards an event to a hook's handler as an ordinary one-way call.

        This is needed only if the handler uses call options, such as pools, unique keys, labels or
        deadlines. The state machine invokes other handlers directly, but can't resolve those
        options.
        """
        name = dict(call.headers).get(HOOK_HEADER, call.key)
        hook = self._ruleset().hooks.get(name)
        if hook is None or not hook.to.startswith(HANDLER_PREFIX):
            raise TerminalError(404, f"hook {name} was removed, or no longer calls a handler")
        service, *key, handler = hook.to.removeprefix(HANDLER_PREFIX).strip("/").split("/")
        event = b"[" + call.input + b"]" if self._takes_lists(service, handler) else call.input
        send = Send(
            service=service,
            handler=handler,
            key=unquote("".join(key)),
            input=event,
            headers=call.headers,
        )
        return Reply(b"", sends=(send,))

    async def deliver(self, call: Call) -> bytes:
        """Posts an event to a hook's URL, and returns the response status as JSON.

        A failed request raises an exception, so that the invocation is retried. After
        ``HOOK_RETRIES_MS_MAX`` of failures, the invocation is paused. A 410 response or a removed
        hook is a terminal error.
        """
        name = dict(call.headers).get(HOOK_HEADER, call.key)
        hook = self._ruleset().hooks.get(name)
        if hook is None or hook.to.startswith(HANDLER_PREFIX):
            raise TerminalError(404, f"hook {name} was removed, or no longer calls a URL")
        response = await self._send(name, hook, call.input)
        if not response.problem:
            return msgspec.json.encode({"status": response.status})
        if response.status == _GONE:
            raise TerminalError(_GONE, f"{response.problem}, so the event won't be retried")
        if call.waited_ms > HOOK_RETRIES_MS_MAX:
            raise PauseInvocation(
                f"{response.problem}. Resume the delivery when the receiver works again"
            )
        if response.retry_after_ms is not None:
            delay_ms = min(response.retry_after_ms, HOOK_RETRY_INTERVAL_MS_MAX)
            raise RetryLater(response.problem, delay_ms)
        raise OSError(response.problem)

    async def send_once(self, name: str, hook: Hook, event: bytes) -> str:
        """Posts an event without retrying. Returns an error message, or "" on success."""
        try:
            return (await self._send(name, hook, event)).problem
        except ValueError as error:  # a secret is unreadable or malformed
            return str(error)

    async def _send(self, name: str, hook: Hook, event: bytes) -> _ReceiverResponse:
        try:
            response = await self._deliver(name, hook, event)
        except ValueError as error:  # a secret is unreadable or malformed
            self._last_failures[name] = hook, str(error)
            raise
        self._last_failures.pop(name, None)
        if response.problem:
            self._last_failures[name] = hook, response.problem
        return response

    async def _deliver(self, name: str, hook: Hook, event: bytes) -> _ReceiverResponse:
        response = await self._post(hook, event)
        if isinstance(response, StreamFailure):
            self.outcomes[name, "failed"] += 1
            return _ReceiverResponse(0, response.message)
        if 200 <= response.status < 300:
            self.outcomes[name, "delivered"] += 1
            return _ReceiverResponse(response.status)
        self.outcomes[name, "failed"] += 1
        problem = f"{hook.to} responded with status {response.status}"
        if 300 <= response.status < 400:
            problem += ". Redirects aren't followed: point the hook at the final URL"
        retry_after = dict(reversed(response.headers)).get(b"retry-after", b"")
        return _ReceiverResponse(
            response.status, problem, retry_after_ms(retry_after, self._clock.now_ms())
        )

    async def _post(self, hook: Hook, body: bytes) -> WholeResponse | StreamFailure:
        event_id = msgspec.json.decode(body, type=_Event).id
        timestamp = self._clock.now_ms() // 1000
        headers: Headers = [
            (b"content-type", b"application/cloudevents+json; charset=utf-8"),
            (b"webhook-id", event_id.encode()),
            (b"webhook-timestamp", str(timestamp).encode()),
        ]
        if hook.secrets:
            secrets = [read_secret(each).reveal() for each in hook.secrets]
            signature = sign(secrets, event_id, timestamp, body)
            headers.append((b"webhook-signature", signature.encode()))
        return await post(self.client, hook.to, headers, body)


async def post(
    client: HttpClient, url: str, headers: Headers, body: bytes
) -> WholeResponse | StreamFailure:
    """Posts a webhook, and returns the receiver's response or the transport failure."""
    parts = urlsplit(url)
    port = parts.port or (443 if parts.scheme == "https" else 80)
    version = None if parts.scheme == "https" else "HTTP/1.1"
    origin = Origin(parts.scheme, parts.hostname or "", port, version)
    target = f"{parts.path or '/'}{'?' * bool(parts.query)}{parts.query}"
    headers = [
        (b"content-length", str(len(body)).encode()),
        (b"user-agent", f"perdure/{perdure.__version__}".encode()),
        *headers,
    ]
    open_stream = partial(client.open, origin, "POST", target, headers)
    try:
        async with asyncio.timeout(HOOK_TIMEOUT_MS / 1000):
            return await fetch(open_stream, body, HOOK_RESPONSE_BYTES_MAX)
    except TimeoutError:
        return StreamFailure("lost", f"{url} didn't respond within {HOOK_TIMEOUT_MS} ms")
