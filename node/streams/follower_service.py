"""The built-in ``perdure.StreamFollowers`` service, which records who is following which streams.

A *follower* is a stream subscription that needs change notifications. The service has one virtual
object per partition. Each object stores the followers of that partition's streams.
"""

import asyncio
from functools import lru_cache

import msgspec

from perdure.core.errors import PerdureError, TooManyRequests
from perdure.core.hashing import key_partition_key
from perdure.core.ids import partition_of
from perdure.core.limits import (
    STREAM_FOLLOWERS_MAX,
    SUBSCRIPTION_RETRY_MS,
    SUBSCRIPTION_RETRY_MS_MAX,
)
from perdure.engine.tables.invocations import HandlerKind
from perdure.node.builtin.call import Call, Reply, TerminalError
from perdure.node.builtin.node_calls import NodeCalls
from perdure.node.builtin.services import Access, BuiltinHandler, BuiltinServices
from perdure.node.registry.model import Options, RetryOptions, ServiceType
from perdure.node.streams.stream_access import StreamAccess
from perdure.node.streams.stream_followers import SERVICE, followers_key
from perdure.node.streams.stream_patterns import Followed

RETRY = RetryOptions(
    initial_interval_ms=SUBSCRIPTION_RETRY_MS // 2,
    exponentiation_factor=2.0,
    interval_ms_max=SUBSCRIPTION_RETRY_MS_MAX,
    attempts_max=1_000_000,
)
"""The retry policy for the built-in handlers of stream subscriptions.

These handlers fail only while a partition is unreachable, so retries are practically unlimited.
"""
_OPTIONS = Options(journal_retention_ms=0, lazy_state=True, retry=RETRY)


class _Entry(msgspec.Struct, omit_defaults=True):
    """A request to register a follower, or to unregister it if ``followed`` is None."""

    follower: str
    followed: Followed | None = None


class FollowerService:
    """Tells partitions which followers to notify when a stream changes."""

    def __init__(self, services: BuiltinServices) -> None:
        self._access: StreamAccess | None = None
        self._calls: NodeCalls | None = None
        handler = BuiltinHandler(
            function=self._set,
            access=Access.ENGINE,
            options=_OPTIONS,
            kind=HandlerKind.EXCLUSIVE,
        )
        services.add(SERVICE, {"set": handler}, ServiceType.VIRTUAL_OBJECT)

    def open(self, access: StreamAccess, calls: NodeCalls) -> None:
        """Supplies the dependencies that are available only once the node is running."""
        self._access, self._calls = access, calls

    def partitions(self, followed: Followed) -> list[int]:
        """Returns the partitions that own the streams in ``followed``.

        A pattern can match streams anywhere, so it selects every partition.
        """
        assert self._access is not None
        if followed.pattern:
            return list(range(self._access.partition_count))
        return sorted({self._access.partition(followed.root + path) for path in followed.streams})

    async def follow(
        self, follower: str, followed: Followed, former: Followed | None = None
    ) -> None:
        """Registers a follower to be notified when the ``followed`` streams change.

        ``former`` is the registration to replace, if any. The follower is also registered with the
        partition where it runs. A new leader of that partition then prompts the follower to poll.

        Raises:
            TerminalError: A partition has too many followers.
            PerdureError: A partition can't be reached now.
        """
        assert self._access is not None
        entries: dict[int, Followed | None] = {}
        if former is not None:
            entries |= dict.fromkeys(self.partitions(former))
        for partition in self.partitions(followed):
            here = [
                path
                for path in followed.streams
                if self._access.partition(followed.root + path) == partition
            ]
            entries[partition] = msgspec.structs.replace(followed, streams=tuple(here))
        home = self._access.home(follower)
        entries[home] = entries.get(home) or Followed(followed.root)
        await self._set_all(follower, entries)

    async def unfollow(self, follower: str, followed: Followed | None = None) -> None:
        """Unregisters a follower. If ``followed`` is None, every partition is contacted.

        Raises:
            PerdureError: A partition can't be reached now.
        """
        assert self._access is not None
        if followed is None:
            partitions = {*range(self._access.partition_count)}
        else:
            partitions = {*self.partitions(followed), self._access.home(follower)}
        await self._set_all(follower, dict.fromkeys(sorted(partitions)))

    async def _set_all(self, follower: str, entries: dict[int, Followed | None]) -> None:
        assert self._access is not None and self._calls is not None
        calls, count = self._calls, self._access.partition_count
        await asyncio.gather(
            *(
                calls.call(
                    SERVICE,
                    _key(partition, count),
                    "set",
                    msgspec.json.encode(_Entry(follower, entry)),
                )
                for partition, entry in entries.items()
            )
        )

    async def _set(self, call: Call) -> Reply:
        if self._access is None:
            raise PerdureError("the node doesn't serve streams yet")
        partition = partition_of(key_partition_key(call.key), self._access.partition_count)
        followers = self._access.followers(partition)
        entry = msgspec.json.decode(call.input, type=_Entry)
        if entry.followed is None:
            followers.remove(entry.follower)
            return Reply(b"null", {entry.follower: None})
        if followers.count >= STREAM_FOLLOWERS_MAX and not followers.has(entry.follower):
            raise TerminalError(
                TooManyRequests.http_status,
                f"the limit of {followers.count} stream subscriptions per partition has been "
                "reached: remove some",
            )
        followers.put(entry.follower, entry.followed)
        return Reply(b"null", {entry.follower: msgspec.json.encode(entry.followed)})


@lru_cache(maxsize=1024)
def _key(partition: int, partition_count: int) -> str:
    return followers_key(partition, partition_count)
