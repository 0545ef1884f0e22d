"""Asks for the secrets that a restored cluster lacks, and accepts those of a subscription."""

import shlex
from collections.abc import Mapping

from msgspec.structs import replace

from perdure.engine.tables.ruleset import Connection, Subscription
from perdure.node.ruleset.register import Ruleset
from perdure.node.sources.interface import SourceUnavailable
from perdure.node.sources.sealed_secrets import find_lost, unseal
from perdure.node.sources.settings import REDACTED, redacted, split_source

_UPDATES = {"kafka": ("kafka-clusters", "update"), "postgres": ("databases", "put")}


def with_secrets(
    subscription: Subscription, connection: Connection, signing_key: bytes
) -> tuple[Subscription, Connection]:
    """Returns a subscription and its connection with their secrets decrypted, for a client.

    Raises:
        SourceUnavailable: A secret was lost in a restore. The message has the command to run.
    """
    if lost := find_lost(connection.properties, signing_key):
        scheme, name, _ = split_source(subscription.source)
        raise _ask_for(lost, [*_UPDATES[scheme], name], connection.properties)
    if lost := find_lost(subscription.options, signing_key):
        words = ["subscriptions", "create", subscription.source, subscription.sink]
        raise _ask_for(lost, words, dict.fromkeys(lost, REDACTED))
    return (
        replace(subscription, options=unseal(subscription.options, signing_key)),
        replace(connection, properties=unseal(connection.properties, signing_key)),
    )


def find_waiting(ruleset: Ruleset, source: str, sink: str, options: Mapping[str, str]) -> list[str]:
    """Returns the IDs of the subscriptions whose lost secrets a request to subscribe supplies.

    Such a request must not add a subscription, which would start from another position.
    """
    return [
        id
        for id, row in ruleset.subscriptions.items()
        if (row.source, row.sink) == (source, sink)
        and (lost := find_lost(row.options, ruleset.signing_key))
        and options.keys() >= set(lost)
    ]


def supply_secrets(known: Subscription, options: Mapping[str, str], key: bytes) -> Subscription:
    """Returns a subscription with its lost secrets taken from ``options``."""
    supplied = {name: options[name] for name in find_lost(known.options, key)}
    return replace(known, options=known.options | supplied)


def _ask_for(lost: list[str], words: list[str], options: Mapping[str, str]) -> SourceUnavailable:
    pairs = (f"{name}={value}" for name, value in sorted(redacted(options).items()))
    return SourceUnavailable(
        f"{' and '.join(lost)} must be entered again, because backups don't contain secrets. Run "
        f"`{shlex.join(['perdure', *words, *pairs])}`, replacing each {REDACTED} with its value"
    )
