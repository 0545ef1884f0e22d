"""Name search for resources such as schedules, pools, streams and hooks.

Services, objects and invocations are handled in `search.py`. To make a new kind of resource
searchable, add it to `OF_CLUSTER` or `find_in_partition`, and add its page to `PLACES` in
`admin/ui/static/lib/places.js`.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any, Literal

from perdure.access.caller import Caller
from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context
from perdure.admin.api.triggers.stream_subscriptions import key_of
from perdure.engine.tables.keys import after_prefix, key_range
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.pools import is_pool
from perdure.engine.tables.schedules import schedule_key, split_schedule_key
from perdure.engine.tables.table_rows import Rows
from perdure.node.sources.connectors import KAFKA, POSTGRES
from perdure.node.streams.subscription_names import SERVICE, subscription_name

# Maximum results per kind, so that a thousand matching schedules can't crowd out a hook.
FIND_KIND_MAX = 10
# Maximum names per kind and partition that are checked for a substring, after the prefix matches.
FIND_NAMES_MAX = 1_000


Kind = Literal[
    "schedule", "limit", "pool", "stream", "stream-subscription", "subscription", "kafka-cluster",
    "database", "hook", "webhook", "node",
]  # fmt: skip

_LAST = b"\xff"  # sorts after every UTF-8 key


def _connections(context: Context, scheme: str) -> Iterator[str]:
    addresses = (each.split("/", 1) for each in context.rule_store.ruleset.connections)
    return (name for address_scheme, name in addresses if address_scheme == scheme)


OF_CLUSTER: dict[Kind, Callable[[Context], Iterable[str]]] = {
    "limit": lambda context: context.rule_store.ruleset.rules,
    "pool": lambda context: (row.pool for row in context.rule_store.ruleset.memberships.values()),
    "subscription": lambda context: (
        row.source for row in context.rule_store.ruleset.subscriptions.values()
    ),
    "kafka-cluster": lambda context: _connections(context, KAFKA),
    "database": lambda context: _connections(context, POSTGRES),
    "hook": lambda context: context.rule_store.ruleset.hooks,
    "webhook": lambda context: context.rule_store.ruleset.webhooks,
    "node": lambda context: (each.value.name for each in context.cluster.status().nodes),
}
"""Functions that list the names of cluster-wide resources, which every node knows."""


def find_in_cluster(context: Context, text: str, caller: Caller) -> Iterator[tuple[Kind, str]]:
    """Yields the kind and name of each cluster-wide resource that matches ``text``.

    Yields nothing if the caller is restricted to certain services.
    """
    if caller.may(Permission.LOOK):
        for kind, names in OF_CLUSTER.items():
            yield from ((kind, name) for name in _best(names(context), text))


async def find_streams(context: Context, text: str, caller: Caller) -> list[tuple[Kind, str]]:
    """Returns the first few streams whose names start with ``text``.

    There may be millions of streams, which is too many for a substring search.
    """
    if not caller.may(Permission.LOOK):
        return []
    streams = await context.streams.access.list(text, "", FIND_KIND_MAX)
    return [("stream", each.name) for each in streams]


def find_in_partition(
    store: PartitionStore, text: str, caller: Caller
) -> Iterator[tuple[Kind, str]]:
    """Searches the names of a partition's schedules, pools and stream subscriptions for ``text``.

    Yields the kind and name of the best matches that the caller may see.
    """
    small = text.lower()
    schedules = map(split_schedule_key, _near(store.schedules, text))
    fitting = (name for name in schedules if small in name.lower())
    visible = (name for name in fitting if _may_see_schedule(store, name, caller))
    yield from (("schedule", name) for name in _best(visible, text))
    if not caller.may(Permission.LOOK):
        return
    pools = (key.decode() for key in _near(store.pools, text) if is_pool(key))
    yield from (("pool", name) for name in _best(pools, text))
    subscriptions = islice(_stream_subscriptions(store), FIND_NAMES_MAX)
    yield from (("stream-subscription", name) for name in _best(subscriptions, text))


def _best(names: Iterable[str], text: str) -> list[str]:
    """Returns up to ``FIND_KIND_MAX`` names that contain ``text``, ignoring case.

    Names that start with ``text`` come first.
    """
    small = text.lower()
    lowered = {name: name.lower() for name in names}
    fitting = (name for name, lower in lowered.items() if small in lower)
    begins = sorted(fitting, key=lambda name: (not lowered[name].startswith(small), lowered[name]))
    return begins[:FIND_KIND_MAX]  # an exact match sorts before longer names, so it is kept


def _near(table: Rows[Any], text: str) -> Iterator[bytes]:
    """Yields the keys in ``table`` that are candidates for matching the search term ``text``.

    To avoid a full scan, this reads only the first few keys that start with ``text``, and then the
    last ``FIND_NAMES_MAX`` keys in the table, which may contain it as a substring.
    """
    first = text.encode()
    yield from (key for key, _ in table.scan(first, FIND_KIND_MAX) if key.startswith(first))
    yield from islice(table.keys_back(b"", _LAST), FIND_NAMES_MAX)


def _may_see_schedule(store: PartitionStore, name: str, caller: Caller) -> bool:
    row = store.schedules.get(schedule_key(name))
    if row is None:
        return False
    service, *key, handler = row.definition.call.split("/")
    return caller.may(Permission.LOOK, service, handler, key[0] if key else None)


def _stream_subscriptions(store: PartitionStore) -> Iterator[str]:
    lower, upper = key_range(SERVICE, "")
    while (group := store.next_object(lower, upper)) is not None:
        lower = after_prefix(group)
        key = key_of(store, group)
        if key is not None:
            yield subscription_name(key)
