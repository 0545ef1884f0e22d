"""Notifies stream consumers of new content.

A notification is called a *wake*. It is either sent as a signed webhook, or appended to the
subscription's *wake stream*, an ordinary stream that consumers read to find work.
"""

from collections.abc import Callable
from ipaddress import ip_address
from urllib.parse import urlsplit

import msgspec

from perdure.core.clock import Clock
from perdure.core.errors import BodyTooLarge
from perdure.core.http_urls import check_http_url
from perdure.engine.commands.stream_commands import Producer, StreamResult
from perdure.engine.tables.streams import JSON
from perdure.node.registry.calls import HANDLER_PREFIX
from perdure.node.streams.requests import Write
from perdure.node.streams.stream_access import StreamAccess
from perdure.node.streams.subscription_names import id_of
from perdure.node.streams.subscription_state import WEBHOOK, StreamLink, Subscription
from perdure.node.webhooks.delivery import post
from perdure.node.webhooks.signatures import SigningKey
from perdure.web.connection_pool import HttpClient
from perdure.web.request_stream import StreamFailure


class WebhookGuard(msgspec.Struct, frozen=True):
    """The allowlist of servers that subscription webhooks may call."""

    # Allowed origins, such as ``https://consumer.example``.
    origins: tuple[str, ...] = ()
    allows_loopback: bool = False

    def find_problem(self, url: str) -> str | None:
        """Checks a URL against the allowlist. Returns an error message, or None if it passes."""
        if url.startswith(HANDLER_PREFIX):
            return (
                "only operators can subscribe handlers: use `perdure streams subscriptions create`"
            )
        try:
            parts = urlsplit(check_http_url(url))
        except ValueError as error:
            return str(error)
        if "@" in parts.netloc:
            return (
                "the URL must not contain a user or password: have the consumer verify the "
                "request's signature instead"
            )
        if f"{parts.scheme}://{parts.netloc}".lower() in self.origins:
            return None
        if self.allows_loopback and _is_loopback(parts.hostname or ""):
            return None
        return (
            f"subscriptions may not call {parts.scheme}://{parts.netloc}: an operator has to add "
            "it to streams.webhooks"
        )


class Delivery(msgspec.Struct):
    """A notification (a *wake*) that tells a consumer which streams have new content."""

    wake_id: str
    generation: int
    streams: list[StreamLink]


class Notification(msgspec.Struct):
    """A webhook's body, as defined by the Durable Streams protocol."""

    subscription_id: str
    wake_id: str
    generation: int
    streams: list[StreamLink]
    callback_url: str
    callback_token: str


class WakeMessage(msgspec.Struct):
    """A message in a wake stream, as defined by the Durable Streams protocol."""

    subscription_id: str
    stream: str
    generation: int
    ts: int
    type: str = "wake"


class ConsumerResponse(msgspec.Struct):
    """The result of one attempt to notify a consumer of new content."""

    # True if the consumer has already processed everything in the wake.
    done: bool = False
    # The reason why delivery failed, or an empty string.
    problem: str = ""


class WakeDelivery:
    """Notifies consumers of new content, and counts the deliveries in ``StreamAccess.wakes``."""

    def __init__(
        self,
        access: StreamAccess,
        client: HttpClient,
        guard: WebhookGuard,
        key: Callable[[], SigningKey],
        clock: Clock,
    ) -> None:
        self._access = access
        self._client = client
        self._guard = guard
        self._key = key
        self._clock = clock

    async def deliver(
        self, name: str, subscription: Subscription, delivery: Delivery
    ) -> ConsumerResponse:
        """Makes one attempt to notify a subscription's consumer.

        ``name`` is the subscription's key. A failed delivery is reported in the result's
        ``problem`` field.

        Raises:
            PerdureError: The partition that holds the wake stream has no leader.
        """
        if subscription.spec.type == WEBHOOK:
            response = await self._post(name, subscription, delivery)
        else:
            response = await self._append(name, subscription, delivery)
        outcome = "failed" if response.problem else "delivered"
        self._access.wakes[subscription.spec.type, outcome] += 1
        return response

    async def _post(
        self, name: str, subscription: Subscription, delivery: Delivery
    ) -> ConsumerResponse:
        url = subscription.spec.url
        problem = self._guard.find_problem(url)  # the setting may have changed
        if problem is not None:
            return ConsumerResponse(problem=problem)
        key = self._key()
        notification = Notification(
            subscription_id=id_of(name),
            wake_id=delivery.wake_id,
            generation=delivery.generation,
            streams=delivery.streams,
            callback_url=f"{subscription.address}/callback",
            callback_token=key.token(name, delivery.wake_id, str(delivery.generation)),
        )
        body = msgspec.json.encode(notification)
        signature = key.sign(self._clock.now_ms() // 1000, body)
        headers = [
            (b"content-type", JSON.encode()),
            (b"webhook-signature", signature.encode()),
        ]
        response = await post(self._client, url, headers, body)
        if isinstance(response, StreamFailure):
            return ConsumerResponse(problem=response.message)
        if not 200 <= response.status < 300:
            return ConsumerResponse(problem=f"{url} responded with status {response.status}")
        return ConsumerResponse(done=_is_done(response.body))

    async def _append(
        self, name: str, subscription: Subscription, delivery: Delivery
    ) -> ConsumerResponse:
        """Notifies a consumer by appending a message to the subscription's wake stream.

        A retry adds no duplicate. The stream recognizes the repeated write by its producer epoch,
        which is set to ``delivery.generation``.
        """
        spec = subscription.spec
        message = WakeMessage(
            subscription_id=id_of(name),
            stream=delivery.streams[0].path,
            generation=delivery.generation,
            ts=self._clock.now_ms(),
        )
        payload = msgspec.json.encode(message)
        producer = Producer(f"{name}@{subscription.created_at_ms}", delivery.generation, 0)
        write = Write(spec.root + spec.wake_stream, JSON, payload, 1, producer)
        try:
            result = StreamResult((await self._access.request(write)).result)
        except BodyTooLarge as error:
            return ConsumerResponse(problem=f"the wake stream {spec.wake_stream} is full: {error}")
        if result in (StreamResult.DONE, StreamResult.DUPLICATE):
            return ConsumerResponse()
        reason = result.name.lower().replace("_", " ")
        return ConsumerResponse(
            problem=f"can't append to the wake stream {spec.wake_stream}: {reason}"
        )


def _is_done(body: bytes) -> bool:
    try:
        return msgspec.json.decode(body, type=ConsumerResponse).done
    except (msgspec.DecodeError, UnicodeDecodeError):
        return False  # the consumer will acknowledge through the callback URL


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"
