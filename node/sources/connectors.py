"""Selects a subscription's connector by the scheme of its source URL."""

from perdure.core.errors import NotImplementedHere, SubscriptionInvalid
from perdure.engine.tables.ruleset import Connection, Subscription
from perdure.node.sources.interface import SourceClient, SourceUnavailable
from perdure.node.sources.settings import split_source

KAFKA = "kafka"
POSTGRES = "postgres"
_SCHEMES = (KAFKA, POSTGRES)


def open_source(id: str, subscription: Subscription, connection: Connection) -> SourceClient:
    """Creates a Kafka or PostgreSQL client, depending on the subscription's source URL."""
    # Connectors are imported lazily, so that nodes without subscriptions don't load them.
    if split_source(subscription.source)[0] == POSTGRES:
        from perdure.node.sources.postgres import PostgresClient

        return PostgresClient(id, subscription, connection)
    from perdure.node.sources.kafka import KafkaClient

    return KafkaClient(id, subscription, connection)


def check_scheme(source: str) -> None:
    """Checks that this node supports the scheme of a source URL. No connection is made.

    Raises:
        SubscriptionInvalid: The URL is malformed, or its scheme is not supported.
        NotImplementedHere: The connector's library is not installed.
    """
    from perdure.node.sources import kafka, postgres

    scheme = split_source(source)[0]
    if scheme not in _SCHEMES:
        raise SubscriptionInvalid(
            f"source {source!r}: this release reads only from kafka:// and postgres://"
        )
    try:
        (postgres if scheme == POSTGRES else kafka).check_installed()
    except SourceUnavailable as error:
        raise NotImplementedHere(str(error)) from error
