"""Edits of connections and subscriptions: functions from rules to rules. Pure."""

from collections.abc import Mapping

from msgspec.structs import replace

from perdure.core.errors import BadRequest, Conflict, NotFound, Unprocessable
from perdure.core.limits import CONNECTIONS_MAX, SUBSCRIPTIONS_MAX
from perdure.engine.tables.ruleset import Connection, Subscription
from perdure.node.ruleset.register import Ruleset
from perdure.node.sources.outbox_rows import find_other_reader
from perdure.node.sources.settings import split_source

_COMMANDS = {"cluster": "perdure kafka-clusters create", "database": "perdure databases put"}


def add_connection(ruleset: Ruleset, address: str, connection: Connection) -> Ruleset:
    """Returns the rules with a new connection. ``address``: scheme and name, as ``kafka/main``.

    Raises:
        Conflict: there is one of this name.
        Unprocessable: there are too many.
    """
    if address in ruleset.connections:
        raise Conflict(f"{name_of(address)!r} already exists: update it instead")
    if len(ruleset.connections) >= CONNECTIONS_MAX:
        raise Unprocessable(f"the limit of {CONNECTIONS_MAX} clusters has been reached: remove one")
    return _with_connection(ruleset, address, connection)


def change_connection(ruleset: Ruleset, address: str, properties: Mapping[str, str]) -> Ruleset:
    """Returns the rules with other properties of a connection. Its subscriptions connect again.

    Raises:
        NotFound: there is none of this name.
        Conflict: one of them would read the same rows as another subscription.
    """
    changed = replace(find_connection(ruleset, address), properties=dict(properties))
    return _with_connection(ruleset, address, changed)


def remove_connection(ruleset: Ruleset, address: str, is_forced: bool) -> Ruleset:
    """Returns the rules without a connection. Subscriptions to it wait for a new one of its name.

    Raises:
        NotFound: there is none of this name.
        Conflict: it has subscriptions, and the caller doesn't force it.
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
    """Returns the connection with this address.

    Raises:
        NotFound: there is none of this name.
    """
    connection = ruleset.connections.get(address)
    if connection is None:
        raise NotFound(f"there is no {kind_of(address)} {name_of(address)!r}")
    return connection


def subscriptions_to(ruleset: Ruleset, address: str) -> dict[str, Subscription]:
    """Returns the subscriptions that use a connection, by id."""
    return {
        id: row for id, row in ruleset.subscriptions.items() if address_of(row.source) == address
    }


def add_subscription(ruleset: Ruleset, id: str, subscription: Subscription) -> Ruleset:
    """Returns the rules with a new subscription. The version of the rules is set here.

    Raises:
        BadRequest: it has no connection.
        Conflict: its id is taken, or another one reads the same rows of an outbox.
        Unprocessable: there are too many.
    """
    address = address_of(subscription.source)
    if address not in ruleset.connections:
        raise BadRequest(
            f"there is no {kind_of(address)} {name_of(address)!r}: add it with "
            f"`{_COMMANDS[kind_of(address)]}`"
        )
    if id in ruleset.subscriptions:
        raise Conflict(f"subscription {id} already exists")
    _check_rows(ruleset, id, subscription)
    if len(ruleset.subscriptions) >= SUBSCRIPTIONS_MAX:
        raise Unprocessable(
            f"the limit of {SUBSCRIPTIONS_MAX} subscriptions has been reached: remove one"
        )
    version = ruleset.version + 1
    return _with(ruleset, id, replace(subscription, created=version, version=version))


def remove_subscription(ruleset: Ruleset, id: str) -> Ruleset:
    """Returns the rules without a subscription. Its progress is deleted.

    Raises:
        NotFound: there is none with this id.
    """
    find_subscription(ruleset, id)
    kept = {each: row for each, row in ruleset.subscriptions.items() if each != id}
    return replace(ruleset, subscriptions=kept)


def pause_subscription(ruleset: Ruleset, id: str) -> Ruleset:
    """Returns the rules with a subscription that isn't read.

    Raises:
        NotFound: there is none with this id.
    """
    known = find_subscription(ruleset, id)
    return ruleset if known.is_paused else _changed(ruleset, id, replace(known, is_paused=True))


def resume_subscription(ruleset: Ruleset, id: str) -> Ruleset:
    """Returns the rules with a subscription that is read, also where reading has stopped by itself.

    Raises:
        NotFound: there is none with this id.
    """
    return _changed(ruleset, id, replace(find_subscription(ruleset, id), is_paused=False))


def seek(ruleset: Ruleset, id: str, to: str) -> Ruleset:
    """Returns the rules with a subscription that continues elsewhere: see ``find_position``.

    Raises:
        NotFound: there is none with this id.
    """
    known = find_subscription(ruleset, id)
    return _changed(ruleset, id, replace(known, seek=to, seek_version=ruleset.version + 1))


def find_subscription(ruleset: Ruleset, id: str) -> Subscription:
    """Returns the subscription with this id.

    Raises:
        NotFound: there is none with this id.
    """
    subscription = ruleset.subscriptions.get(id)
    if subscription is None:
        raise NotFound(f"there is no subscription {id}: see `perdure subscriptions list`")
    return subscription


def address_of(source: str) -> str:
    """Returns the key of a source's connection, such as ``kafka/main``."""
    scheme, name, _ = split_source(source)
    return f"{scheme}/{name}"


def kind_of(address: str) -> str:
    """Returns what people call the system of a connection."""
    return "database" if address.startswith("postgres/") else "cluster"


def name_of(address: str) -> str:
    """Returns the name in the address of a connection."""
    return address.partition("/")[2]


def _with_connection(ruleset: Ruleset, address: str, connection: Connection) -> Ruleset:
    changed = replace(ruleset, connections={**ruleset.connections, address: connection})
    for id, subscription in subscriptions_to(changed, address).items():
        if find_other_reader(ruleset, id, subscription) is None:  # else nothing gets worse
            _check_rows(changed, id, subscription)
    return changed


def _check_rows(ruleset: Ruleset, id: str, subscription: Subscription) -> None:
    """Checks that no other subscription reads the same rows: both would call the handler.

    Raises:
        Conflict: another one does.
    """
    other = find_other_reader(ruleset, id, subscription)
    if other is not None:
        source = ruleset.subscriptions[other].source
        raise Conflict(f"{other} already reads the rows of {source} for {subscription.sink}")


def _changed(ruleset: Ruleset, id: str, subscription: Subscription) -> Ruleset:
    return _with(ruleset, id, replace(subscription, version=ruleset.version + 1))


def _with(ruleset: Ruleset, id: str, subscription: Subscription) -> Ruleset:
    return replace(ruleset, subscriptions={**ruleset.subscriptions, id: subscription})
