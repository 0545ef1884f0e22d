"""Redistributes stream followers when a partition is split.

A *follower* is a subscription that must be notified when certain streams grow. Each partition lists
its followers in one virtual object. Only one child partition would inherit that object, so this
module gives every child its own list.
"""

from collections.abc import Iterator

import msgspec

from perdure.core.hashing import key_partition_key
from perdure.core.ids import partition_of
from perdure.engine.split_rows import ChildRow, Split
from perdure.engine.tables.keys import object_group
from perdure.engine.tables.objects import StateEntry
from perdure.engine.tables.streams import stream_partition_key
from perdure.engine.tables.table_rows import TableId
from perdure.node.streams.stream_followers import SERVICE, followers_key
from perdure.node.streams.stream_patterns import Followed


def divide_followers(split: Split, rows: Iterator[ChildRow]) -> Iterator[ChildRow]:
    """Copies each stream follower to the child partitions that must notify it.

    ``rows`` holds the rows of the parent partition, each already assigned to a child. A follower's
    row is replaced by the copies. All other rows are yielded unchanged.
    """
    count = split.partition_count
    parent = _state_prefix(split.partition, count // split.factor)
    prefixes = {child: _state_prefix(child, count) for child in split.children}
    for row in rows:
        _, key, value = row
        if not key.startswith(parent):
            yield row
            continue
        entry = msgspec.msgpack.decode(value, type=StateEntry)
        followed = msgspec.json.decode(entry.value, type=Followed)
        home = partition_of(key_partition_key(entry.key.decode()), count)
        for child, prefix in prefixes.items():
            paths = tuple(
                path
                for path in followed.streams
                if partition_of(stream_partition_key(followed.root + path), count) == child
            )
            if paths or followed.pattern or child == home:
                own = msgspec.json.encode(msgspec.structs.replace(followed, streams=paths))
                stored = msgspec.msgpack.encode(StateEntry(entry.key, own))
                yield child, prefix + key.removeprefix(parent), stored


def _state_prefix(partition: int, partition_count: int) -> bytes:
    return bytes([TableId.STATE]) + object_group(SERVICE, followers_key(partition, partition_count))
