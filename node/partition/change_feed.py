"""Change notifications for open pages of the web UI.

A notification carries only a topic, which the page then reloads. Unwatched topics are ignored, and
repeated changes to a topic are coalesced until a page collects them, so the feed is very cheap.
Correctness never depends on a notification.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress

import msgspec

from perdure.core.ids import IdError, InvocationId, parse_invocation_id

# Maximum number of pending notifications per subscription.
NOTIFICATIONS_PENDING_MAX = 1_000


class Topic(msgspec.Struct, frozen=True):
    """A resource that a page of the web UI can watch for changes.

    ``topic`` is the kind of resource. For `invocation`, `service` and `job`, ``name`` says which
    one, as in ``Topic("service", "Greeter")``. The `overview`, `cluster` and `registry` topics have
    no name.
    """

    topic: str
    name: str = ""


_KINDS_OF_INVOCATIONS = ("overview", "invocation", "service")
"""The kinds of topic that are affected when an invocation changes."""

RESET = Topic("reset")
"""Replaces the pending notifications on overflow, and tells the page to reload everything."""


class PageSubscription:
    """The topics that one open page is watching, and the notifications it has yet to collect.

    ``on_change`` is called whenever a notification is queued.
    """

    def __init__(self, topics: Iterable[Topic], on_change: Callable[[Topic], object]) -> None:
        self.topics = frozenset(topics)
        self._on_change = on_change
        self._pending: dict[Topic, None] = {}

    def add(self, topic: Topic) -> None:
        """Queues a notification for ``topic``, unless one is already pending.

        If the queue is full, its contents are replaced with a single ``RESET``.
        """
        if topic in self._pending or RESET in self._pending:
            return
        if len(self._pending) >= NOTIFICATIONS_PENDING_MAX:
            self._pending.clear()
            topic = RESET
        self._pending[topic] = None
        self._on_change(topic)

    def take(self) -> list[Topic]:
        """Returns and clears the pending notifications."""
        taken, self._pending = list(self._pending), {}
        return taken


class ChangeFeed:
    """Distributes a node's change notifications to open pages of the web UI.

    A busy node makes thousands of changes between two page refreshes, so only the first change to
    each topic is published. A topic is *due* while at least one page is waiting for that topic to
    change.
    """

    def __init__(self) -> None:
        self.is_closed = False
        # Whether any invocation-related topic is due. Cached because every record checks it.
        self.is_invocation_due = False
        self._watched: Counter[Topic] = Counter()
        self._due: set[Topic] = set()
        self._due_kinds: Counter[str] = Counter()
        self._invocations: dict[InvocationId, Topic] = {}
        self._subscriptions: dict[PageSubscription, None] = {}

    def __len__(self) -> int:
        return len(self._subscriptions)

    def close(self) -> None:
        """Closes the feed at shutdown and wakes all subscribers."""
        self.is_closed = True
        for subscription in self._subscriptions:
            subscription.add(RESET)

    def subscribe(self, subscription: PageSubscription) -> None:
        self._subscriptions[subscription] = None
        self._watched.update(subscription.topics)
        for topic in subscription.topics:
            if topic.topic == "invocation":
                with suppress(IdError):  # An invalid id never matches an invocation.
                    self._invocations[parse_invocation_id(topic.name)] = topic
        self._renew(subscription.topics)

    def unsubscribe(self, subscription: PageSubscription) -> None:
        del self._subscriptions[subscription]
        self._watched -= Counter(subscription.topics)
        self._invocations = {
            id: topic for id, topic in self._invocations.items() if topic in self._watched
        }
        for topic in subscription.topics - self._watched.keys():
            self._settle(topic)

    def take(self, subscription: PageSubscription) -> list[Topic]:
        """Returns and clears a page's pending notifications.

        The page will be notified again when any of the returned topics next changes.
        """
        taken = subscription.take()
        self._renew(subscription.topics if RESET in taken else taken)
        return taken

    def is_due(self, kind: str) -> bool:
        """Returns whether any page is waiting for this kind of topic to change."""
        return self._due_kinds[kind] > 0

    def add(self, topic: Topic) -> None:
        """Notifies the pages watching ``topic`` that its data may have changed.

        Does nothing if no page is watching, or if they all have an uncollected notification for it.
        """
        if topic in self._due:
            self._settle(topic)
            for subscription in self._subscriptions:
                if topic in subscription.topics:
                    subscription.add(topic)

    def add_invocation(self, id: InvocationId) -> None:
        """Notifies the pages that are watching an invocation."""
        topic = self._invocations.get(id)
        if topic is not None:
            self.add(topic)

    def _renew(self, topics: Iterable[Topic]) -> None:
        for topic in topics:
            if topic not in self._due:
                self._due.add(topic)
                self._due_kinds[topic.topic] += 1
                self._update()

    def _settle(self, topic: Topic) -> None:
        if topic in self._due:
            self._due.discard(topic)
            self._due_kinds[topic.topic] -= 1
            self._update()

    def _update(self) -> None:
        self.is_invocation_due = any(map(self.is_due, _KINDS_OF_INVOCATIONS))
