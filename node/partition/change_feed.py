"""Hints that something has changed, for pages that are open. Pure.

A hint names a topic, and the page reads it again. Only topics that a page watches are noted, each
once until a page gets it. So hints cost almost nothing, and none is needed for correctness.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress

import msgspec

from perdure.core.ids import IdError, InvocationId, parse_invocation_id

# Maximum number of change notifications that wait for one watcher.
NOTIFICATIONS_PENDING_MAX = 1_000


class Topic(msgspec.Struct, frozen=True):
    """Something that changes: `overview`, `cluster`, `registry`, or a kind with a name.

    Kinds with a name are `invocation`, `service` and `job`.
    """

    topic: str
    name: str = ""


_KINDS_OF_INVOCATIONS = ("overview", "invocation", "service")
"""Kinds of topics that change with invocations."""

RESET = Topic("reset")
"""Sent instead of too many hints: everything may have changed."""


class PageSubscription:
    """The hints for one page. ``on_change`` is called with each topic that there is to take."""

    def __init__(self, topics: Iterable[Topic], on_change: Callable[[Topic], object]) -> None:
        self.topics = frozenset(topics)
        self._on_change = on_change
        self._pending: dict[Topic, None] = {}

    def add(self, topic: Topic) -> None:
        """Notes a hint, unless it waits already."""
        if topic in self._pending or RESET in self._pending:
            return
        if len(self._pending) >= NOTIFICATIONS_PENDING_MAX:
            self._pending.clear()
            topic = RESET
        self._pending[topic] = None
        self._on_change(topic)

    def take(self) -> list[Topic]:
        """Returns the hints since the last call."""
        taken, self._pending = list(self._pending), {}
        return taken


class ChangeFeed:
    """All subscriptions of a node.

    A topic is due if its next change is news for some page. Between two looks of the pages, a busy
    node has thousands of changes, and only the first of each topic is passed on.

    ``is_invocation_due``: a change of some invocation may be news. It is checked for each record.
    """

    def __init__(self) -> None:
        self.is_closed = False
        self.is_invocation_due = False
        self._watched: Counter[Topic] = Counter()
        self._due: set[Topic] = set()
        self._due_kinds: Counter[str] = Counter()
        self._invocations: dict[InvocationId, Topic] = {}
        self._subscriptions: dict[PageSubscription, None] = {}

    def __len__(self) -> int:
        return len(self._subscriptions)

    def close(self) -> None:
        """Ends all subscriptions, because the node stops."""
        self.is_closed = True
        for subscription in self._subscriptions:
            subscription.add(RESET)

    def subscribe(self, subscription: PageSubscription) -> None:
        """Begins to pass on hints."""
        self._subscriptions[subscription] = None
        self._watched.update(subscription.topics)
        for topic in subscription.topics:
            if topic.topic == "invocation":
                with suppress(IdError):  # it never changes
                    self._invocations[parse_invocation_id(topic.name)] = topic
        self._renew(subscription.topics)

    def unsubscribe(self, subscription: PageSubscription) -> None:
        """Stops passing on hints."""
        del self._subscriptions[subscription]
        self._watched -= Counter(subscription.topics)
        self._invocations = {
            id: topic for id, topic in self._invocations.items() if topic in self._watched
        }
        for topic in subscription.topics - self._watched.keys():
            self._settle(topic)

    def take(self, subscription: PageSubscription) -> list[Topic]:
        """Returns the hints for a page since the last call."""
        taken = subscription.take()
        self._renew(subscription.topics if RESET in taken else taken)
        return taken

    def is_due(self, kind: str) -> bool:
        """Returns whether a change of some topic of this kind would be news."""
        return self._due_kinds[kind] > 0

    def add(self, topic: Topic) -> None:
        """Notes that a topic may have changed."""
        if topic in self._due:
            self._settle(topic)
            for subscription in self._subscriptions:
                if topic in subscription.topics:
                    subscription.add(topic)

    def add_invocation(self, id: InvocationId) -> None:
        """Notes that an invocation has changed."""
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
