"""Change notifications for the subscriptions (*followers*) of one partition's streams.

Notifications are one-shot: a follower isn't notified again until it has asked what changed. Change
counters exist only in the leader's memory, so a new leader notifies every follower and responds
with a full listing of its streams.

The followers themselves are stored in a ``perdure.StreamFollowers`` object, whose key is chosen to
hash to this partition.
"""

from collections.abc import Callable

import msgspec

from perdure.core.errors import NotFound
from perdure.core.hashing import key_partition_key
from perdure.core.ids import partition_of
from perdure.core.limits import STREAMS_FREE_MAX
from perdure.engine.objects import state_entries
from perdure.engine.tables.keys import object_group
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.streams import (
    Stream,
    StreamRewrite,
    StreamState,
    free_stream_name,
    free_streams,
    split_stream_name,
    stream_key,
)
from perdure.node.streams.requests import GrownStream, ReadGrowth, StreamChanges
from perdure.node.streams.stream_patterns import Followed

# The page size for listing a follower's streams.
STREAM_GROWTH_COUNT_MAX = 1_000


SERVICE = "perdure.StreamFollowers"

Notify = Callable[[str], None]
"""Tells the subscription with the given key that its streams changed. Delivery is at least once."""


def ignore(name: str) -> None:
    """A no-op ``Notify`` for nodes that don't serve subscriptions."""


_DECODE = msgspec.json.Decoder(Followed).decode
_KNOWN_STATES = (StreamState.OPEN, StreamState.CLOSED)
_FEEDS_PER_TERM = 1 << 16


def followers_key(partition: int, partition_count: int) -> str:
    """Returns the key of the virtual object that stores a partition's followers.

    The key is the smallest number that hashes to ``partition``. The leader can therefore read the
    followers from the local tables.
    """
    number = 0
    while partition_of(key_partition_key(str(number)), partition_count) != partition:
        number += 1
    return str(number)


class _Follower:
    __slots__ = ("followed", "is_notified", "name")

    def __init__(self, name: str, followed: Followed) -> None:
        self.name = name
        self.followed = followed
        self.is_notified = False


class StreamFollowers:
    """Tracks which of a partition's streams have changed, and notifies their subscriptions.

    The changes are kept in memory, and are reset each time this node becomes the leader.
    """

    def __init__(self, store: PartitionStore, key: str, notify: Notify) -> None:
        self._store = store
        self._group = object_group(SERVICE, key)
        self._notify = notify
        self._followers: dict[str, _Follower] = {}
        self._numbers: dict[bytes, int] = {}  # each stream's latest change number, ascending
        self._number = 0
        self._feed = 0
        # Caches the followers of each stream.
        self._known: dict[bytes, tuple[_Follower, ...]] = {}

    def start(self) -> None:
        """Loads the stored subscriptions when this node becomes the leader.

        All of them are notified, because they may have missed changes under the previous leader.
        """
        self._feed = self._store.applied_epoch * _FEEDS_PER_TERM
        self._numbers.clear()
        self._known.clear()
        entries = state_entries(self._store, self._group)
        names = {entry.key.decode(): _DECODE(entry.value) for entry in entries}
        self._followers = {name: _Follower(name, followed) for name, followed in names.items()}
        for follower in self._followers.values():
            self._tell(follower)

    def put(self, name: str, followed: Followed) -> None:
        """Registers a subscription for change notifications, or updates the streams it follows."""
        self._followers[name] = _Follower(name, followed)
        self._known.clear()

    def has(self, name: str) -> bool:
        return name in self._followers

    @property
    def count(self) -> int:
        return len(self._followers)

    def remove(self, name: str) -> None:
        self._followers.pop(name, None)
        self._known.clear()

    def on_change(self, key: bytes, stream: Stream | None) -> None:
        """Records that a stream has changed, and notifies the subscriptions that follow it.

        ``stream`` is None if the stream was deleted.
        """
        followers = self._known.get(key)
        if followers is None:
            name = stream.spec.name if stream is not None else free_stream_name(key)
            followers = self._find_followers(key, name)
        if not followers:
            return
        self._number += 1
        # Reinsert the key, because ``read`` relies on the dictionary's order.
        self._numbers.pop(key, None)
        self._numbers[key] = self._number
        for follower in followers:
            if not follower.is_notified:
                self._tell(follower)

    def read(self, request: ReadGrowth) -> StreamChanges:
        """Returns the streams that have changed since a subscription last asked.

        The first request to a new leader starts a full, paginated listing instead. In both cases,
        the subscription will be notified of the next change.

        Raises:
            NotFound: The subscription isn't registered with this partition.
        """
        follower = self._followers.get(request.follower)
        if follower is None:
            raise NotFound(f"{request.follower} follows no streams in this partition")
        follower.is_notified = False
        if request.feed != self._feed or request.after:
            return self._list(follower.followed, request)
        grown: list[GrownStream] = []
        for key, number in reversed(self._numbers.items()):
            if number <= request.number:
                break
            stream = self._describe(key)
            if stream is not None and follower.followed.path(stream.name) is not None:
                grown.append(stream)
        return StreamChanges(self._feed, self._number, grown)

    def _tell(self, follower: _Follower) -> None:
        follower.is_notified = True
        self._notify(follower.name)

    def _find_followers(self, key: bytes, name: str | None) -> tuple[_Follower, ...]:
        if name is None or split_stream_name(name) is not None:
            return ()
        if max(len(self._known), len(self._numbers)) >= STREAMS_FREE_MAX:  # mostly deleted streams
            self._known.clear()
            self._numbers.clear()
            # A new feed ID makes every follower start over with a full listing.
            self._feed += 1
        followers = [
            each for each in self._followers.values() if each.followed.path(name) is not None
        ]
        self._known[key] = tuple(followers)
        return self._known[key]

    def _list(self, followed: Followed, request: ReadGrowth) -> StreamChanges:
        """Lists this partition's followed streams, changed or not, one page at a time."""
        is_first = request.feed != self._feed
        number = self._number if is_first else request.number
        grown: list[GrownStream] = []
        if is_first:
            named = [self._describe(stream_key(followed.root + path)) for path in followed.streams]
            grown += [each for each in named if each is not None and each.end is not None]
        if not followed.pattern:
            return StreamChanges(self._feed, number, grown, is_list=True)
        prefix = free_streams(followed.prefix)
        lower = prefix
        if request.after and not is_first:
            lower = self._store.streams.after(stream_key(request.after))
        rows = self._store.streams.scan(lower, STREAM_GROWTH_COUNT_MAX)
        for key, stream in rows:
            if not key.startswith(prefix):
                return StreamChanges(self._feed, number, grown, is_list=True)
            if followed.path(stream.spec.name) is not None and stream.state in _KNOWN_STATES:
                grown.append(GrownStream(stream.spec.name, _end(stream)))
        after = rows[-1][1].spec.name if len(rows) == STREAM_GROWTH_COUNT_MAX else ""
        return StreamChanges(self._feed, number, grown, is_list=True, after=after)

    def _describe(self, key: bytes) -> GrownStream | None:
        """Returns a stream's name and end offset. The offset is None if the stream was deleted.

        Returns None for a deleted stream whose name can't be recovered from ``key``.
        """
        stream = self._store.streams.get(key)
        if stream is not None and stream.state in _KNOWN_STATES:
            return GrownStream(stream.spec.name, _end(stream))
        name = free_stream_name(key)
        return GrownStream(name, None) if name is not None else None


def _end(stream: Stream) -> StreamRewrite:
    return StreamRewrite(stream.breaks[-1].number, stream.tail)
