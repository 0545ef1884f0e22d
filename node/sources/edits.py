"""Edits the connections and subscriptions in the cluster rules.

Each edit returns the updated ruleset. Pausing, resuming or seeking gives a subscription a new
version. The subscription's readers watch for new versions, so an admin request doesn't have to
locate the readers.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from perdure.core.errors import BadRequest, Conflict, NotFound, Unprocessable
from perdure.core.limits import CONNECTIONS_MAX, SUBSCRIPTIONS_MAX
from perdure.engine.tables.ruleset import Connection, Subscription
from perdure.node.ruleset.register import Ruleset
from perdure.node.sources.outbox_rows import covers, find_overlaps, find_predecessors
from perdure.node.sources.restored_secrets import find_waiting, supply_secrets
from perdure.node.sources.settings import split_source

_COMMANDS = {"cluster": "perdure kafka-clusters create", "database": "perdure databases put"}


def add_connection(ruleset: Ruleset, address: str, connection: Connection) -> Ruleset:
    """Adds a connection to a Kafka cluster or a database.

    ``address`` has the form ``scheme/name``, such as ``kafka/main``.

    Raises:
        Conflict: The connection already exists.
        Unprocessable: There are too many connections.
    """
    if address in ruleset.connections:
        raise Conflict(f"{name_of(address)!r} already exists: update it instead")
    if len(ruleset.connections) >= CONNECTIONS_MAX:
        raise Unprocessable(f"the limit of {CONNECTIONS_MAX} clusters has been reached: remove one")
    return _with_connection(ruleset, address, connection)


def change_connection(ruleset: Ruleset, address: str, properties: Mapping[str, str]) -> Ruleset:
    """Replaces a connection's properties, which makes its subscriptions reconnect.

    Raises:
        NotFound: There is no such connection.
        Conflict: Two subscriptions would read the same outbox rows.
    """
    changed = replace(find_connection(ruleset, address), properties=dict(properties))
    return _with_connection(ruleset, address, changed)


def remove_connection(ruleset: Ruleset, address: str, is_forced: bool) -> Ruleset:
    """Removes a connection. Any remaining subscriptions wait until it is recreated.

    Raises:
        NotFound: There is no such connection.
        Conflict: The connection has subscriptions, and ``is_forced`` is not set.
    """
    find_connection(ruleset, address)
    users = subscriptions_to(ruleset, address)
    if users and not is_forced:
        raise Conflict(
            f"{name_of(address)!r} has {len(users)} subscriptions, such as {next(iter(users))}: "
            "remove them first, or force the removal"
        )
    kept = {each: row for each, row in ruleset.connections.items() if each != address}
    return replace(ruleset, connections=kept)


def find_connection(ruleset: Ruleset, address: str) -> Connection:
    """Returns the connection with the given address, or raises ``NotFound``."""
    connection = ruleset.connections.get(address)
    if connection is None:
        raise NotFound(f"there is no {kind_of(address)} {name_of(address)!r}")
    return connection


def subscriptions_to(ruleset: Ruleset, address: str) -> dict[str, Subscription]:
    """Returns a connection's subscriptions, keyed by subscription ID."""
    return {
        id: row for id, row in ruleset.subscriptions.items() if address_of(row.source) == address
    }


def add_subscription(ruleset: Ruleset, id: str, subscription: Subscription) -> Ruleset:
    """Adds a subscription, stamping it with the ruleset's next version.

    If the subscription exists but has lost its secrets in a restore, it receives the new ones.

    Raises:
        BadRequest: The subscription's connection doesn't exist.
        Conflict: The ID is taken, or another subscription reads the same outbox rows.
        Unprocessable: There are too many subscriptions.
    """
    address = address_of(subscription.source)
    if address not in ruleset.connections:
        raise BadRequest(
            f"there is no {kind_of(address)} {name_of(address)!r}: add it with "
            f"`{_COMMANDS[kind_of(address)]}`"
        )
    if (known := ruleset.subscriptions.get(id)) is not None:
        options = subscription.options
        if id in find_waiting(ruleset, subscription.source, subscription.sink, options):
            return _changed(ruleset, id, supply_secrets(known, options, ruleset.signing_key))
        state = "is still being removed" if known.is_removed else "already exists"
        raise Conflict(f"subscription {id} {state}")
    overlaps = find_overlaps(ruleset, id, subscription)
    for other, row in overlaps.items():
        if covers(row.sink, subscription.sink) and not row.is_removed:
            raise _already_read(other, row)
    if len(ruleset.subscriptions) >= SUBSCRIPTIONS_MAX:
        raise Unprocessable(
            f"the limit of {SUBSCRIPTIONS_MAX} subscriptions has been reached: remove one"
        )
    version = ruleset.version + 1
    added = replace(subscription, created=version, version=version, predecessors=tuple(overlaps))
    return _with(ruleset, id, added)


def start_removal(ruleset: Ruleset, id: str) -> Ruleset:
    """Stops an outbox subscription. Its reader then deletes the delivered rows, and removes it.

    A subscription whose database has been removed has no reader, so it is removed immediately.

    Raises:
        NotFound: There is no such subscription.
    """
    known = find_subscription(ruleset, id)
    if address_of(known.source) not in ruleset.connections:
        return remove_subscription(ruleset, id)
    return _changed(ruleset, id, replace(known, is_paused=True, is_removed=True))


def finish_removal(ruleset: Ruleset, id: str, created: int) -> Ruleset:
    """Removes the subscription that was created in the given version, if it still exists."""
    known = ruleset.subscriptions.get(id)
    if known is None or known.created != created:
        return ruleset
    return remove_subscription(ruleset, id)


def remove_subscription(ruleset: Ruleset, id: str) -> Ruleset:
    """Removes a subscription, which also discards its progress.

    Raises:
        NotFound: There is no such subscription.
    """
    find_subscription(ruleset, id)
    kept = {each: row for each, row in ruleset.subscriptions.items() if each != id}
    return replace(ruleset, subscriptions=kept)


def pause_subscription(ruleset: Ruleset, id: str) -> Ruleset:
    """Pauses a subscription. This has no effect if it is already paused.

    Raises:
        NotFound: There is no such subscription.
    """
    known = find_subscription(ruleset, id)
    return ruleset if known.is_paused else _changed(ruleset, id, replace(known, is_paused=True))


def resume_subscription(ruleset: Ruleset, id: str) -> Ruleset:
    """Resumes a subscription, including any source partitions that an error has stopped.

    Raises:
        NotFound: There is no such subscription.
        BadRequest: The subscription is being removed.
    """
    known = find_subscription(ruleset, id)
    if known.is_removed:
        raise BadRequest(f"subscription {id} is being removed: create a new one instead")
    return _changed(ruleset, id, replace(known, is_paused=False))


def seek(ruleset: Ruleset, id: str, to: str) -> Ruleset:
    """Makes a subscription continue reading from a different position.

    ``to`` is ``beginning``, ``end``, or a Unix timestamp in milliseconds.

    Raises:
        NotFound: There is no such subscription.
    """
    known = find_subscription(ruleset, id)
    return _changed(ruleset, id, replace(known, seek=to, seek_version=ruleset.version + 1))


def find_subscription(ruleset: Ruleset, id: str) -> Subscription:
    """Returns the subscription with the given ID, or raises ``NotFound``."""
    subscription = ruleset.subscriptions.get(id)
    if subscription is None:
        raise NotFound(f"there is no subscription {id}: see `perdure subscriptions list`")
    return subscription


def address_of(source: str) -> str:
    """Returns the address of the connection that a source URL refers to.

    For example, ``kafka://main/orders`` uses the connection ``kafka/main``.
    """
    scheme, name, _ = split_source(source)
    return f"{scheme}/{name}"


def kind_of(address: str) -> str:
    """Returns the user-facing noun for a connection: "database" or "cluster"."""
    return "database" if address.startswith("postgres/") else "cluster"


def name_of(address: str) -> str:
    """Returns a connection's name, without the scheme."""
    return address.partition("/")[2]


def _with_connection(ruleset: Ruleset, address: str, connection: Connection) -> Ruleset:
    changed = replace(ruleset, connections={**ruleset.connections, address: connection})
    for id, subscription in subscriptions_to(changed, address).items():
        tolerated = find_overlaps(ruleset, id, subscription)
        tolerated |= find_predecessors(ruleset.subscriptions, subscription)
        for other, row in find_overlaps(changed, id, subscription).items():
            if other not in tolerated and id not in find_predecessors(ruleset.subscriptions, row):
                raise _already_read(other, row)
    return changed


def _already_read(id: str, subscription: Subscription) -> Conflict:
    return Conflict(f"{id} already reads the rows of {subscription.source} for {subscription.sink}")


def _changed(ruleset: Ruleset, id: str, subscription: Subscription) -> Ruleset:
    return _with(ruleset, id, replace(subscription, version=ruleset.version + 1))


def _with(ruleset: Ruleset, id: str, subscription: Subscription) -> Ruleset:
    return replace(ruleset, subscriptions={**ruleset.subscriptions, id: subscription})
