"""Decides which subscription reads each row of a PostgreSQL outbox.

A row belongs to the oldest subscription that covers its handler, even if that subscription is
paused or being removed.
"""

from collections.abc import Mapping

from perdure.engine.tables.ruleset import ALL_HANDLERS, Subscription
from perdure.node.ruleset.register import Ruleset
from perdure.node.sources.settings import split_source

_POSTGRES = "postgres"
_LOCAL = ("", "localhost", "127.0.0.1", "::1")
_Rows = tuple[frozenset[tuple[str, str]], tuple[str, ...]]
"""Locates an outbox table: its server's (host, port) pairs, and its (database, schema, table)."""


def covers(sink: str, other: str) -> bool:
    """Returns whether ``sink`` includes every handler of the sink ``other``."""
    return sink in (ALL_HANDLERS, other)


def find_predecessors(
    subscriptions: Mapping[str, Subscription], subscription: Subscription
) -> dict[str, Subscription]:
    """Returns the older subscriptions that still own some of a subscription's rows, by ID."""
    return {
        id: row
        for id in subscription.predecessors
        if (row := subscriptions.get(id)) is not None and row.created < subscription.created
    }


def find_overlaps(ruleset: Ruleset, id: str, subscription: Subscription) -> dict[str, Subscription]:
    """Returns the other subscriptions that cover some of the same rows, by ID.

    Database connections are compared by their properties rather than their names. Host names aren't
    resolved, so DNS aliases for the same server go undetected.
    """
    own_rows, sink = _rows_of(ruleset, subscription), subscription.sink
    if own_rows is None:
        return {}
    overlaps: dict[str, Subscription] = {}
    for other, row in ruleset.subscriptions.items():
        if other != id and (covers(row.sink, sink) or covers(sink, row.sink)):
            rows = _rows_of(ruleset, row)
            if rows is not None and rows[1] == own_rows[1] and rows[0] & own_rows[0]:
                overlaps[other] = row
    return overlaps


def _rows_of(ruleset: Ruleset, subscription: Subscription) -> _Rows | None:
    scheme, name, path = split_source(subscription.source)
    connection = ruleset.connections.get(f"{scheme}/{name}")
    if scheme != _POSTGRES or connection is None:
        return None
    properties = connection.properties
    database = properties.get("dbname") or properties.get("user", "")
    schema, _, table = path.rpartition(".")
    return _addresses(properties), (database, schema or "public", table)


def _addresses(properties: Mapping[str, str]) -> frozenset[tuple[str, str]]:
    """Expands libpq's host list to (host, port) pairs. A single port applies to every host."""
    ports = properties.get("port", "").split(",")
    addresses: set[tuple[str, str]] = set()
    for name in ("host", "hostaddr") if properties.get("hostaddr") else ("host",):
        for index, host in enumerate(properties.get(name, "").lower().split(",")):
            port = ports[index] if len(ports) > 1 and index < len(ports) else ports[0]
            is_local = host in _LOCAL or host.startswith("/")
            addresses.add(("localhost" if is_local else host, port or "5432"))
    return frozenset(addresses)
