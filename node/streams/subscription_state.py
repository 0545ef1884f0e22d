"""The state machine of a stream subscription.

A *cursor* records how far the consumer has processed one stream. When a stream grows beyond its
cursor, an idle subscription starts a *wake*. The consumer is notified, and may work until its lease
expires.

Each wake has a higher generation number than the last. The number identifies outdated requests, so
a consumer with an expired lease can't interfere with a later wake.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Literal

import msgspec
from msgspec.structs import replace

from perdure.core.hashing import hash_parts
from perdure.core.limits import (
    STREAM_NAME_BYTES_MAX,
    SUBSCRIPTION_BYTES_MAX,
    SUBSCRIPTION_LEASE_MS,
    SUBSCRIPTION_RETRY_MS,
    SUBSCRIPTION_RETRY_MS_MAX,
)
from perdure.node.registry.calls import HANDLER_PREFIX
from perdure.node.streams.offsets import format_offset
from perdure.node.streams.requests import START, GrownStream
from perdure.node.streams.stream_patterns import Followed

# The maximum number of streams in one wake. The rest are left for the next wake.
SUBSCRIPTION_WAKE_STREAMS_MAX = 1_000


WEBHOOK, PULL_WAKE = "webhook", "pull-wake"
BEGIN = format_offset(START)

MAIN = "subscription"
"""The state key under which everything except the cursors is stored."""
_CURSORS = "cursors/"
_GROUPS = 64  # cursors are sharded, so that an update rewrites only the affected groups
_CURSOR_BYTES = 64


class SubscriptionSpec(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """A subscription's configuration, as supplied by its creator."""

    type: Literal["webhook", "pull-wake"]
    # The prefix to which all stream paths are relative.
    root: str = ""
    pattern: str = ""
    streams: tuple[str, ...] = ()
    # The webhook's URL.
    url: str = ""
    wake_stream: str = ""
    lease_ttl_ms: int = SUBSCRIPTION_LEASE_MS
    description: str | None = None


class Wake(msgspec.Struct, frozen=True, omit_defaults=True):
    """A notification sent to a consumer, and the lease that the consumer holds while it works."""

    id: str
    # When the lease expires, or 0 if no consumer has claimed it yet.
    ends_at_ms: int = 0
    worker: str = ""


class Subscription(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """A subscription's stored state, excluding its cursors."""

    spec: SubscriptionSpec
    # The absolute URL at which consumers reach the subscription.
    address: str
    created_at_ms: int
    generation: int = 0
    wake: Wake | None = None
    # The number of consecutive failed deliveries. The next wake starts at ``retry_at_ms``.
    failures: int = 0
    problem: str = ""
    retry_at_ms: int = 0
    # The time of the next scheduled poll, or 0.
    look_at_ms: int = 0
    # The feed and change number from each partition's last ``StreamChanges``.
    feeds: dict[int, tuple[int, int]] = {}
    stream_count: int = 0
    # The number of streams that have grown beyond their cursors.
    behind_count: int = 0
    # When the backlog appeared or a cursor last advanced, or 0 if there is no backlog.
    behind_since_ms: int = 0


class Cursor(msgspec.Struct, frozen=True, array_like=True):
    """A consumer's progress in one stream: the acknowledged offset and the last known end."""

    acked: str
    end: str
    is_explicit: bool = False

    @property
    def is_behind(self) -> bool:
        return self.end > self.acked and not self.end.endswith(_NOTHING)


class StreamLink(msgspec.Struct):
    """One of a subscription's streams, as presented to consumers."""

    path: str
    link_type: Literal["explicit", "glob"]
    acked_offset: str
    tail_offset: str
    has_pending: bool


_NOTHING = BEGIN[-16:]
_ENCODE = msgspec.json.Encoder().encode
decode_subscription = msgspec.json.Decoder(Subscription).decode
_DECODE_CURSORS = msgspec.json.Decoder(dict[str, Cursor]).decode


class SubscriptionState:
    """A mutable working copy of a subscription and its cursors, used during one call."""

    def __init__(self, subscription: Subscription, cursors: dict[str, Cursor]) -> None:
        self.subscription = subscription
        self.cursors = cursors
        self._stored: dict[str, Cursor] = {}
        self._has_moved = False

    @staticmethod
    def read(state: Mapping[str, bytes]) -> "SubscriptionState | None":
        """Loads a subscription from a virtual object's state.

        Returns None if the subscription doesn't exist.
        """
        if MAIN not in state:
            return None
        cursors: dict[str, Cursor] = {}
        for key, value in state.items():
            if key.startswith(_CURSORS):
                cursors.update(_DECODE_CURSORS(value))
        loaded = SubscriptionState(decode_subscription(state[MAIN]), cursors)
        loaded._stored = dict(cursors)
        return loaded

    def changes(self) -> dict[str, bytes | None]:
        """Returns the state updates needed to save the subscription.

        Cursors are stored in groups, and only changed groups are included. A value of None means
        that the state key should be deleted.
        """
        paths = self.cursors.keys() | self._stored.keys()
        changed = {_group(at) for at in paths if self.cursors.get(at) != self._stored.get(at)}
        groups: dict[str, dict[str, Cursor]] = {group: {} for group in changed}
        for path, cursor in self.cursors.items():
            if (group := _group(path)) in groups:
                groups[group][path] = cursor
        encoded = {group: _ENCODE(rows) if rows else None for group, rows in groups.items()}
        return {MAIN: _ENCODE(self.subscription), **encoded}

    # --- Streams --------------------------------------------------------------------------------

    @property
    def followed(self) -> Followed:
        """The pattern and the explicit paths that the subscription follows."""
        spec = self.subscription.spec
        explicit = tuple(sorted(path for path, each in self.cursors.items() if each.is_explicit))
        return Followed(spec.root, spec.pattern, explicit, spec.wake_stream)

    @property
    def capacity(self) -> int:
        """The number of bytes available for additional cursors."""
        return SUBSCRIPTION_BYTES_MAX - sum(map(_size, self.cursors))

    @property
    def is_full(self) -> bool:
        """True if there may not be enough space for another cursor."""
        return self.capacity < _CURSOR_BYTES + STREAM_NAME_BYTES_MAX

    def add(self, paths: Iterable[str]) -> list[str]:
        """Subscribes to streams by path, regardless of whether they match the pattern.

        Returns the paths that didn't have a cursor yet.
        """
        new: list[str] = []
        for path in paths:
            known = self.cursors.get(path)
            if known is None:
                new.append(path)
            self.cursors[path] = replace(known or Cursor(BEGIN, BEGIN), is_explicit=True)
        return new

    def drop(self, path: str) -> None:
        """Removes a stream that was added by path.

        The subscription keeps following the stream if the path also matches the subscription's
        pattern.
        """
        known = self.cursors.get(path)
        if known is None or not known.is_explicit:
            return
        if self.followed.has_match(path):
            self.cursors[path] = replace(known, is_explicit=False)
        else:
            del self.cursors[path]

    def skip(self, streams: Iterable[GrownStream]) -> None:
        """Advances cursors to the ends of their streams, skipping the existing content."""
        self.grow(streams)
        for path in map(self._path, streams):
            if (known := self.cursors.get(path)) is not None:
                self.cursors[path] = replace(known, acked=known.end)

    def grow(self, streams: Iterable[GrownStream]) -> None:
        """Updates the cursors with the new end offsets that a partition has reported.

        A new stream is read from the start. If there is no room for another cursor, the stream is
        ignored until its next change.

        A deleted stream normally loses its cursor. If the stream was added by path, the cursor is
        reset instead.
        """
        capacity = self.capacity
        for stream in streams:
            path = self._path(stream)
            known = self.cursors.get(path)
            if known is None and stream.end is not None:
                if capacity < _size(path):
                    continue
                capacity -= _size(path)
            if stream.end is not None:
                end = format_offset(stream.end)
                self.cursors[path] = replace(known or Cursor(BEGIN, end), end=end)
            elif known is not None and known.is_explicit:
                self.cursors[path] = Cursor(BEGIN, BEGIN, is_explicit=True)
            elif known is not None:
                del self.cursors[path]

    def keep_only(
        self, present: set[str], partition: int, partition_of: Callable[[str], int]
    ) -> None:
        """Treats a partition's streams as deleted unless they are listed in ``present``.

        ``present`` must be a complete listing. Streams in other partitions are unaffected.
        """
        root = self.subscription.spec.root
        names = (root + path for path in self.cursors)
        gone = [name for name in names if name not in present and partition_of(name) == partition]
        self.grow([GrownStream(name, None) for name in gone])

    def _path(self, stream: GrownStream) -> str:
        return stream.name[len(self.subscription.spec.root) :]

    def links(self, *, is_behind: bool = False) -> list[StreamLink]:
        """Returns the consumer's progress in each stream, sorted by path.

        If ``is_behind`` is set, fully acknowledged streams are omitted.
        """
        return [
            StreamLink(
                path,
                "explicit" if cursor.is_explicit else "glob",
                cursor.acked,
                cursor.end,
                cursor.is_behind,
            )
            for path, cursor in sorted(self.cursors.items())
            if cursor.is_behind or not is_behind
        ]

    @property
    def calls_handler(self) -> bool:
        """True if the consumer is a handler rather than an external server."""
        return self.subscription.spec.url.startswith(HANDLER_PREFIX)

    @property
    def has_pending(self) -> bool:
        """True if any followed stream has unacknowledged content."""
        return any(each.is_behind for each in self.cursors.values())

    # --- Wakes ----------------------------------------------------------------------------------

    def is_beyond(self, path: str, offset: str) -> bool:
        """Returns whether an offset lies beyond the known end of a stream."""
        return path in self.cursors and offset > self.cursors[path].end

    def acknowledge(self, offsets: Mapping[str, str]) -> str | None:
        """Advances the cursors to the given offsets, and returns None on success.

        If any offset is invalid, nothing changes and that stream's path is returned.
        """
        for path, offset in offsets.items():
            if path not in self.cursors or offset > self.cursors[path].end:
                return path
        for path, offset in offsets.items():
            known = self.cursors[path]
            self._has_moved |= offset > known.acked
            self.cursors[path] = replace(known, acked=max(known.acked, offset))
        return None

    def count_streams(self, now_ms: int) -> None:
        """Updates the subscription's statistics for listings and metrics.

        The statistics are the number of streams, the number with a backlog, and when the backlog
        began. Any progress by the consumer resets that time.
        """
        known = self.subscription
        behind_count = sum(each.is_behind for each in self.cursors.values())
        since_ms = now_ms if self._has_moved else known.behind_since_ms or now_ms
        self.subscription = replace(
            known,
            stream_count=len(self.cursors),
            behind_count=behind_count,
            behind_since_ms=since_ms if behind_count else 0,
        )

    def begin(self, id: str, now_ms: int, worker: str = "") -> list[StreamLink]:
        """Starts a wake, the period in which a notified consumer processes new content.

        If a wake is already in progress, it is assigned to ``worker`` and ``id`` is ignored. For a
        webhook, the lease starts immediately. For a ``pull-wake`` subscription, the lease starts
        only when ``worker`` names a consumer.

        Returns up to ``SUBSCRIPTION_WAKE_STREAMS_MAX`` streams with unprocessed content.
        """
        known = self.subscription
        has_lease = bool(worker) or known.spec.type == WEBHOOK
        ends_at_ms = now_ms + known.spec.lease_ttl_ms if has_lease else 0
        if known.wake is not None:
            wake = replace(known.wake, worker=worker, ends_at_ms=ends_at_ms)
            self.subscription = replace(known, wake=wake)
        else:
            wake = Wake(id, ends_at_ms, worker)
            self.subscription = replace(known, wake=wake, generation=known.generation + 1)
        return self.links(is_behind=True)[:SUBSCRIPTION_WAKE_STREAMS_MAX]

    def extend(self, now_ms: int) -> None:
        """Renews the consumer's lease."""
        known = self.subscription
        if known.wake is not None:
            ends_at_ms = now_ms + known.spec.lease_ttl_ms
            self.subscription = replace(known, wake=replace(known.wake, ends_at_ms=ends_at_ms))

    def end(self) -> None:
        """Makes the subscription idle, clearing any outstanding notification, lease or backoff."""
        self.subscription = replace(self.subscription, wake=None, retry_at_ms=0)

    def expire(self) -> None:
        """Records that the consumer's lease has expired, and makes the subscription idle."""
        wake = self.subscription.wake
        assert wake is not None
        worker = wake.worker or "the consumer"
        problem = f"{worker} didn't finish before its lease expired"
        self.end()
        self.subscription = replace(self.subscription, problem=problem)

    def succeed(self) -> None:
        """Clears the failure state after a successful delivery."""
        self.subscription = replace(self.subscription, failures=0, problem="", retry_at_ms=0)

    def fail(self, problem: str, now_ms: int, jitter: float) -> None:
        """Records a failed attempt to notify the consumer.

        The subscription becomes idle until the next retry. The delay grows exponentially and is
        multiplied by ``jitter``, a random factor close to 1.
        """
        known = self.subscription
        pause_ms = min(SUBSCRIPTION_RETRY_MS << min(known.failures, 10), SUBSCRIPTION_RETRY_MS_MAX)
        self.subscription = replace(
            known,
            wake=None,
            failures=known.failures + 1,
            problem=problem,
            retry_at_ms=now_ms + int(pause_ms * jitter),
        )

    def next_poll(self) -> int:
        """Records and returns the time of the next poll.

        The caller must then schedule the poll. A poll is due when the consumer's lease or the retry
        delay ends. Returns 0 if no poll is needed, or if one is already scheduled early enough.
        """
        known = self.subscription
        due_ms = known.wake.ends_at_ms if known.wake is not None else known.retry_at_ms
        if due_ms == 0 or 0 < known.look_at_ms <= due_ms:
            return 0
        self.subscription = replace(known, look_at_ms=due_ms)
        return due_ms

    def on_poll(self, planned_ms: int) -> None:
        """Marks the poll planned for ``planned_ms`` as done, so that another can be scheduled."""
        if planned_ms == self.subscription.look_at_ms:
            self.subscription = replace(self.subscription, look_at_ms=0)


def _size(path: str) -> int:
    return len(path.encode()) + _CURSOR_BYTES


def _group(path: str) -> str:
    return f"{_CURSORS}{hash_parts(path) % _GROUPS:02d}"
