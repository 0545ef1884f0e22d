"""The built-in ``perdure.Subscriptions`` service, which notifies stream consumers of new content.

Each Durable Streams subscription is a virtual object, keyed by URL path. Updates therefore run one
at a time and survive crashes. When a stream grows, its partition notifies the subscription (see the
``stream_followers`` module). The subscription then polls the partitions for the changes.
"""

import asyncio
from collections.abc import Awaitable, Callable
from hmac import compare_digest
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import NotFound, PerdureError
from perdure.core.limits import SUBSCRIPTION_BYTES_MAX
from perdure.core.secret import redact_urls
from perdure.core.task_set import TaskSet
from perdure.core.timestamps import format_time
from perdure.engine.tables.invocations import HandlerKind
from perdure.node.builtin.call import Call, Reply, TerminalError
from perdure.node.builtin.node_calls import NodeCalls
from perdure.node.builtin.services import Access, BuiltinHandler, BuiltinServices
from perdure.node.registry.model import Options, ServiceType
from perdure.node.streams.follower_service import RETRY, FollowerService
from perdure.node.streams.handler_consumers import run_worker
from perdure.node.streams.notifier import Delivery, WakeDelivery, WebhookGuard
from perdure.node.streams.requests import Describe, GrownStream, ReadGrowth
from perdure.node.streams.stream_access import StreamAccess
from perdure.node.streams.subscription_backlog import Backlog
from perdure.node.streams.subscription_messages import (
    MISSING,
    Acknowledgement,
    Claim,
    Creation,
    HttpResponse,
    Paths,
    Problem,
    Report,
    Retry,
    json_response,
    reject,
)
from perdure.node.streams.subscription_names import SERVICE, id_of
from perdure.node.streams.subscription_state import (
    PULL_WAKE,
    WEBHOOK,
    StreamLink,
    Subscription,
    SubscriptionState,
)
from perdure.node.webhooks.signatures import SigningKey

_RETRY_S = 0.5
_FULL = "it has reached its stream limit, so new streams are ignored: use narrower patterns"

T = TypeVar("T")
Change = Callable[[str, SubscriptionState, T], Awaitable[HttpResponse]]


class SubscriptionPorts(msgspec.Struct, frozen=True):
    """The dependencies of ``SubscriptionService``. They exist only once the node is running."""

    access: StreamAccess
    calls: NodeCalls
    delivery: WakeDelivery
    guard: WebhookGuard
    key: Callable[[], SigningKey]
    clock: Clock
    entropy: Entropy


class SubscriptionService:
    """The built-in virtual object that manages stream subscriptions.

    The handlers are registered early in startup, and the ``open`` method supplies their
    dependencies later. In the meantime, invocations fail and are retried.
    """

    def __init__(self, services: BuiltinServices) -> None:
        self.ports: SubscriptionPorts | None = None
        self._followers = FollowerService(services)
        # The polls that are being sent. A value is True if another notification has arrived since.
        self._pending_polls: dict[str, bool] = {}
        self._tasks = TaskSet()
        exclusive = {
            "put": self._put,
            "remove": self._remove,
            "add_streams": self._changing(Paths, self._add_streams),
            "remove_streams": self._changing(Paths, self._remove_streams),
            "claim": self._changing(Claim, self._claim),
            "acknowledge": self._changing(Acknowledgement, self._acknowledge),
            "report": self._changing(Report, self._report),
            "retry": self._changing(Retry, self._retry),
            "look": self._poll,
        }
        shared = {"describe": self._describe, "deliver": self._deliver}
        options = Options(journal_retention_ms=0, retry=RETRY)
        handlers = {
            name: BuiltinHandler(
                function=function, access=Access.ENGINE, options=options, kind=kind
            )
            for kind, functions in (
                (HandlerKind.EXCLUSIVE, exclusive),
                (HandlerKind.SHARED, shared),
            )
            for name, function in functions.items()
        }
        services.add(SERVICE, handlers, ServiceType.VIRTUAL_OBJECT)

    def open(self, ports: SubscriptionPorts) -> None:
        """Supplies the dependencies that the handlers need to start serving subscriptions."""
        self.ports = ports
        self._followers.open(ports.access, ports.calls)

    async def call(self, key: str, handler: str, input: msgspec.Struct | None) -> HttpResponse:
        """Calls one of a subscription's handlers for a client, and returns the HTTP response.

        Raises:
            PerdureError: The subscription can't be reached now.
        """
        body = msgspec.json.encode(input) if input is not None else b""
        try:
            result = await self._opened().calls.call(SERVICE, key, handler, body)
        except TerminalError as error:
            return reject(error.code, "INVALID_REQUEST", str(error))
        return msgspec.json.decode(result, type=HttpResponse)

    def key(self) -> SigningKey:
        """Returns the key that signs webhooks."""
        return self._opened().key()

    @property
    def guard(self) -> WebhookGuard:
        """The allowlist of servers that subscription webhooks may call."""
        return self._opened().guard

    def notify(self, key: str) -> None:
        """Tells a subscription to poll its streams for new content.

        The request is sent in the background. Concurrent notifications are coalesced.
        """
        if key in self._pending_polls:
            self._pending_polls[key] = True
            return
        self._pending_polls[key] = False
        self._tasks.start(self._send_poll(key))

    async def aclose(self) -> None:
        """Cancels the background tasks.

        Pending notifications can be dropped safely, because each partition's next leader sends them
        again.
        """
        await self._tasks.aclose()

    async def _send_poll(self, key: str) -> None:
        is_due = True
        while is_due:
            self._pending_polls[key] = False
            try:
                await self._opened().calls.send(SERVICE, key, "look", b"0")
                is_due = self._pending_polls[key]
            except PerdureError:
                await asyncio.sleep(_RETRY_S)
        del self._pending_polls[key]

    def _opened(self) -> SubscriptionPorts:
        if self.ports is None:
            raise PerdureError("the node doesn't serve streams yet")
        return self.ports

    def _changing(self, type: type[T], change: Change[T]) -> Callable[[Call], Awaitable[Reply]]:
        """Returns a handler that loads a subscription, applies ``change`` and saves the result.

        The handler responds with 404 if the subscription doesn't exist.
        """

        async def run(call: Call) -> Reply:
            state = SubscriptionState.read(call.state)
            if state is None:
                return Reply(msgspec.json.encode(MISSING), {})
            response = await change(call.key, state, msgspec.json.decode(call.input, type=type))
            await self._plan(call.key, state)
            return self._reply(call.key, state, response)

        return run

    def _reply(self, key: str, state: SubscriptionState, result: object) -> Reply:
        """Builds a reply that saves the subscription's state, and updates the backlog metrics."""
        ports = self._opened()
        state.count_streams(ports.clock.now_ms())
        subscription = state.subscription
        url = subscription.spec.url
        problem = (
            subscription.problem.replace(url, redact_urls(url)) if subscription.failures else ""
        )
        backlog = Backlog(subscription.behind_count, subscription.behind_since_ms, problem)
        ports.access.backlogs.put(ports.access.home(key), key, backlog)
        return Reply(msgspec.json.encode(result), state.changes())

    # --- Called by clients ------------------------------------------------------------------------

    async def _put(self, call: Call) -> Reply:
        """Creates a subscription that starts at the current end of each stream.

        If the subscription already exists, nothing changes. The status is then 200 if the requested
        settings match the stored ones, and 409 otherwise.
        """
        ports = self._opened()
        given = msgspec.json.decode(call.input, type=Creation)
        known = SubscriptionState.read(call.state)
        if known is not None:
            response = self._show(call.key, known, 200)
            if known.subscription.spec != given.spec:
                problem = "a subscription with this id already exists with different properties"
                response = reject(409, "SUBSCRIPTION_ALREADY_EXISTS", problem)
            return Reply(msgspec.json.encode(response), {})
        now_ms = ports.clock.now_ms()
        subscription = Subscription(spec=given.spec, address=given.address, created_at_ms=now_ms)
        state = SubscriptionState(subscription, {})
        state.add(given.spec.streams)
        try:
            await self._followers.follow(call.key, state.followed)
            await self._query_changes(call.key, state, is_new=True)
            _check_size(state)
        except TerminalError:
            await self._followers.unfollow(call.key, state.followed)
            raise
        return self._reply(call.key, state, self._show(call.key, state, 201))

    async def _describe(self, call: Call) -> bytes:
        state = SubscriptionState.read(call.state)
        response = self._show(call.key, state, 200) if state is not None else MISSING
        return msgspec.json.encode(response)

    async def _remove(self, call: Call) -> Reply:
        known = SubscriptionState.read(call.state)
        if known is not None:
            await self._followers.unfollow(call.key, known.followed)
        access = self._opened().access
        access.backlogs.remove(access.home(call.key), call.key)
        return Reply(msgspec.json.encode(HttpResponse(204)), dict.fromkeys(call.state))

    async def _add_streams(self, key: str, state: SubscriptionState, given: Paths) -> HttpResponse:
        access = self._opened().access
        root = state.subscription.spec.root
        former = state.followed
        new = [root + path for path in state.add(given.streams)]
        _check_size(state)
        await self._followers.follow(key, state.followed, former)
        descriptions = await asyncio.gather(*(access.request(Describe(name)) for name in new))
        present = [
            GrownStream(name, response.at)
            for name, response in zip(new, descriptions, strict=True)
            if response.is_done
        ]
        state.skip(present)
        return HttpResponse(204)

    async def _remove_streams(
        self, key: str, state: SubscriptionState, given: Paths
    ) -> HttpResponse:
        former = state.followed
        for path in given.streams:
            state.drop(path)
        await self._followers.follow(key, state.followed, former)
        return HttpResponse(204)

    async def _claim(self, key: str, state: SubscriptionState, given: Claim) -> HttpResponse:
        """Grants the subscription's lease to a consumer, and responds with the streams to process.

        Responds with 409 if the lease is already held or there is no new content. Responds with 400
        unless the subscription's type is ``pull-wake``.
        """
        ports = self._opened()
        if state.subscription.spec.type != PULL_WAKE:
            return reject(
                400,
                "INVALID_REQUEST",
                "this subscription uses a webhook, so there is nothing to claim",
            )
        now_ms = ports.clock.now_ms()
        wake = state.subscription.wake
        if wake is not None and wake.ends_at_ms > now_ms:
            problem = Problem("ALREADY_CLAIMED", f"{wake.worker} has the lease")
            problem.current_holder = wake.worker
            problem.generation = state.subscription.generation
            return json_response(409, {"error": problem})
        if wake is not None and wake.ends_at_ms:
            state.end()
        await self._query_changes(key, state)
        if not state.has_pending:
            state.end()
            return reject(409, "NO_PENDING_WORK", "none of the streams has unread data")
        links = state.begin(self._new_id(), now_ms, given.worker)
        subscription = state.subscription
        assert subscription.wake is not None
        claimed = {
            "wake_id": subscription.wake.id,
            "generation": subscription.generation,
            "token": ports.key().token(key, subscription.wake.id, str(subscription.generation)),
            "streams": links,
            "lease_ttl_ms": subscription.spec.lease_ttl_ms,
        }
        return json_response(200, claimed)

    async def _acknowledge(
        self, key: str, state: SubscriptionState, given: Acknowledgement
    ) -> HttpResponse:
        """Records how far a consumer has processed its streams.

        The consumer must still hold the lease. The lease is renewed unless the consumer has
        finished or asks to release it. In those cases, any remaining content triggers a new
        notification.
        """
        ports = self._opened()
        wake = state.subscription.wake
        now_ms = ports.clock.now_ms()
        expected = ports.key().token(key, given.wake_id, str(given.generation))
        if not compare_digest(given.token.encode(), expected.encode()):
            return reject(401, "TOKEN_INVALID", "the token doesn't belong to this wake")
        is_current = wake is not None and wake.id == given.wake_id and wake.ends_at_ms > now_ms
        if not is_current:
            return reject(409, "FENCED", "this lease has expired: stop, and wait for the next wake")
        # The consumer may have read past the last end that the subscription knows about.
        if any(state.is_beyond(path, offset) for path, offset in given.offsets.items()):
            await self._query_changes(key, state)
        wrong = state.acknowledge(given.offsets)
        if wrong is not None:
            return reject(409, "INVALID_OFFSET", f"the stream {wrong} has no such offset")
        state.succeed()
        has_next = False
        if given.done or given.is_release:
            state.end()
            has_next = await self._wake(key, state)
        else:
            state.extend(now_ms)
        if given.is_release:
            return HttpResponse(204)
        return json_response(200, {"ok": True, "next_wake": has_next})

    async def _retry(self, key: str, state: SubscriptionState, _: Retry) -> HttpResponse:
        """Notifies the consumer immediately, without waiting for the retry delay to end.

        Responds with 409 if a consumer still holds the lease or there is no new content.
        """
        wake = state.subscription.wake
        if wake is not None and wake.ends_at_ms > self._opened().clock.now_ms():
            until = format_time(wake.ends_at_ms)
            problem = (
                f"{wake.worker or 'the consumer'} has already been called, and holds the lease "
                f"until {until}"
            )
            return reject(409, "ALREADY_CLAIMED", problem)
        state.end()
        if await self._wake(key, state):
            return HttpResponse(204)
        return reject(409, "NO_PENDING_WORK", "none of the streams has unread data")

    # --- Called by the node -----------------------------------------------------------------------

    async def _poll(self, call: Call) -> Reply:
        """Notifies the consumer of unprocessed content if a notification is due.

        A notification is due when the lease has expired, or when an idle subscription has no retry
        delay left. Also schedules the next poll, if one is needed.
        """
        state = SubscriptionState.read(call.state)
        if state is None:  # its creation has failed, or an operator has deleted its state
            await self._followers.unfollow(call.key)
            return Reply(b"null", {})
        state.on_poll(msgspec.json.decode(call.input, type=int))
        now_ms = self._opened().clock.now_ms()
        wake = state.subscription.wake
        if wake is not None and 0 < wake.ends_at_ms <= now_ms and state.calls_handler:
            # Redeliver the same wake, because the handler's invocation may still be running.
            await self._send_wake(call.key, state, state.begin(wake.id, now_ms))
        elif wake is not None and 0 < wake.ends_at_ms <= now_ms:
            state.expire()
            self._opened().access.wakes[state.subscription.spec.type, "expired"] += 1
            await self._wake(call.key, state)
        elif wake is None and state.subscription.retry_at_ms <= now_ms:
            state.end()
            await self._wake(call.key, state)
        await self._plan(call.key, state)
        return self._reply(call.key, state, None)

    async def _deliver(self, call: Call) -> bytes:
        """Makes one attempt to notify the consumer of new content.

        This handler runs without the object's lock, and so can't change the subscription's state.
        Any outcome that must be stored is sent to the exclusive ``report`` handler.
        """
        ports = self._opened()
        state = SubscriptionState.read(call.state)
        delivery = msgspec.json.decode(call.input, type=Delivery)
        if state is None or _is_over(state.subscription, delivery):
            return b"null"
        if state.calls_handler:
            self._tasks.start(run_worker(ports.calls, call.key, state.subscription, delivery))
            return b"null"
        response = await ports.delivery.deliver(call.key, state.subscription, delivery)
        if response.problem or response.done or state.subscription.failures:
            read = {link.path: link.tail_offset for link in delivery.streams if response.done}
            report = Report(delivery.wake_id, response.problem, read, response.done)
            await ports.calls.send(SERVICE, call.key, "report", msgspec.json.encode(report))
        return b"null"

    async def _report(self, key: str, state: SubscriptionState, given: Report) -> HttpResponse:
        """Records the outcome of notifying a consumer.

        If the consumer is still running, its lease is renewed. If the consumer has finished, its
        offsets are acknowledged, and any remaining content triggers another notification. Outdated
        reports are ignored.
        """
        ports = self._opened()
        wake = state.subscription.wake
        if wake is None or wake.id != given.wake_id or wake.worker:
            return HttpResponse(204)
        if given.is_running:
            state.extend(ports.clock.now_ms())
            return HttpResponse(204)
        if state.calls_handler:
            outcome = "failed" if given.problem else "delivered"
            ports.access.wakes[state.subscription.spec.type, outcome] += 1
        if given.problem:
            jitter = 0.8 + ports.entropy.jitter(0.4)
            state.fail(given.problem, ports.clock.now_ms(), jitter)
            return HttpResponse(204)
        state.succeed()
        if given.done:
            state.acknowledge({at: end for at, end in given.offsets.items() if at in state.cursors})
            state.end()
            await self._wake(key, state)
        return HttpResponse(204)

    # --- Common parts -----------------------------------------------------------------------------

    async def _query_changes(
        self, key: str, state: SubscriptionState, *, is_new: bool = False
    ) -> None:
        """Updates ``state`` with the latest changes to the subscription's streams.

        The changes are fetched from the partitions. If ``is_new`` is set, existing content is
        skipped rather than treated as pending.
        """
        access = self._opened().access
        partitions = self._followers.partitions(state.followed)
        feeds = dict(state.subscription.feeds)
        requests = (self._query_partition(key, each, state) for each in partitions)
        responses = await asyncio.gather(*requests)
        for partition, (feed, number, streams, is_list) in zip(partitions, responses, strict=True):
            feeds[partition] = feed, number
            if is_new:
                state.skip(streams)
                continue
            state.grow(streams)
            if is_list:
                state.keep_only({each.name for each in streams}, partition, access.partition)
        state.subscription = replace(state.subscription, feeds=feeds)

    async def _query_partition(
        self, key: str, partition: int, state: SubscriptionState
    ) -> tuple[int, int, list[GrownStream], bool]:
        """Asks one partition how the subscription's streams have changed.

        Reads every page of the response, and returns ``(feed, number, streams, is_list)``. The
        ``StreamChanges`` struct describes these fields. If the partition has lost the subscription,
        the subscription is registered again.
        """
        access = self._opened().access
        after = ""
        feed, number = state.subscription.feeds.get(partition, (0, 0))
        streams: list[GrownStream] = []
        while True:
            try:
                growth = await access.read_growth(ReadGrowth(partition, key, feed, number, after))
            except NotFound:  # the partition lost the registration along with other recent records
                await self._followers.follow(key, state.followed)
                feed = 0
                after = ""
                continue
            if growth.feed != feed:
                streams = []
            streams += growth.streams
            feed = growth.feed
            number = growth.number
            after = growth.after
            if not after:
                return feed, number, streams, growth.is_list

    async def _wake(self, key: str, state: SubscriptionState) -> bool:
        """Schedules a notification for the consumer if there is unprocessed content.

        Refreshes ``state`` from the partitions first. Returns whether a notification was scheduled.
        """
        ports = self._opened()
        await self._query_changes(key, state)
        if not state.has_pending:
            return False
        links = state.begin(self._new_id(), ports.clock.now_ms())
        await self._send_wake(key, state, links)
        return True

    async def _send_wake(self, key: str, state: SubscriptionState, links: list[StreamLink]) -> None:
        """Schedules the ``deliver`` handler to notify the consumer about the given streams."""
        subscription = state.subscription
        assert subscription.wake is not None
        delivery = Delivery(subscription.wake.id, subscription.generation, links)
        await self._opened().calls.send(SERVICE, key, "deliver", msgspec.json.encode(delivery))

    async def _plan(self, key: str, state: SubscriptionState) -> None:
        """Schedules a poll for the end of the consumer's lease or the retry delay, if needed."""
        at_ms = state.next_poll()
        if at_ms:
            await self._opened().calls.send(SERVICE, key, "look", b"%d" % at_ms, at_ms)

    def _new_id(self) -> str:
        return f"w_{self._opened().entropy.bits(64):016x}"

    def _show(self, key: str, state: SubscriptionState, status: int) -> HttpResponse:
        """Returns the response that describes a subscription."""
        subscription = state.subscription
        spec = state.subscription.spec
        shown: dict[str, object] = {
            "id": id_of(key),
            "subscription_id": id_of(key),
            "type": spec.type,
            "pattern": spec.pattern or None,
            "streams": state.links(),
            "wake_stream": spec.wake_stream or None,
            "lease_ttl_ms": spec.lease_ttl_ms,
            "created_at": format_time(subscription.created_at_ms),
            "status": "failed" if subscription.failures else "active",
            "problem": subscription.problem or (_FULL if state.is_full else None),
            "description": spec.description,
        }
        if spec.type == WEBHOOK:
            signing = {
                "alg": "ed25519",
                "kid": self._opened().key().id,
                "jwks_url": f"{subscription.address.rpartition('/subscriptions/')[0]}/jwks.json",
            }
            shown["webhook"] = {"url": spec.url, "signing": signing}
        return json_response(status, shown)


def _check_size(state: SubscriptionState) -> None:
    if state.is_full:
        raise TerminalError(
            400,
            f"the names of its {len(state.cursors)} streams exceed {SUBSCRIPTION_BYTES_MAX} bytes: "
            "use several subscriptions with narrower patterns",
        )


def _is_over(subscription: Subscription, delivery: Delivery) -> bool:
    """Returns whether a queued notification is obsolete.

    Each notification increments the subscription's generation number, but delivery can start before
    the new number is saved. A notification is therefore still valid if its number is higher than
    the stored one.
    """
    if subscription.generation != delivery.generation:
        return subscription.generation > delivery.generation
    return subscription.wake is None or subscription.wake.id != delivery.wake_id
