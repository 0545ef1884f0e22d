"""``perdure kafka-clusters``: manages the Kafka clusters that subscriptions read from."""

import click

from perdure.cli.admin_client import Document, path_to, rows_of
from perdure.cli.options import (
    CliContext,
    CommandGroup,
    admin_options,
    confirmed,
    identifier,
    pairs,
)
from perdure.cli.output import emit_facts, emit_rows, print_message

_AT = "/kafka-clusters"


@click.group("kafka-clusters", cls=CommandGroup)
def kafka_clusters() -> None:
    """Manage Kafka clusters for subscriptions."""


@kafka_clusters.command()
@click.argument("name", type=identifier)
@click.argument("properties", nargs=-1, required=True, callback=pairs, metavar="KEY=VALUE…")
@admin_options
def create(context: CliContext, name: str, properties: dict[str, str]) -> None:
    """Add a Kafka cluster.

    NAME identifies the cluster in subscriptions. The properties use librdkafka's names, and must
    include `bootstrap.servers=HOST:PORT`. Give secrets as `env:NAME` or `file:/path` to have each
    node read them locally.
    """
    body: Document = {"name": name, "properties": dict(properties)}
    document = context.client.request("POST", "/kafka-clusters", body).document
    context.emit(document, lambda: _show(document))
    print_message(
        f"Next: `perdure subscriptions create kafka://{name}/TOPIC service://NAME/HANDLER`"
    )


@kafka_clusters.command("list")
@admin_options
def list_(context: CliContext) -> None:
    """List Kafka clusters."""
    document = context.client.get(_AT)
    context.emit_rows(
        document, "clusters", {"CLUSTER": "name", "BROKERS": _brokers, "CREATED": "created_at"}
    )


@kafka_clusters.command()
@click.argument("name", type=identifier)
@admin_options
def describe(context: CliContext, name: str) -> None:
    """Show a Kafka cluster and its subscriptions."""
    document = context.client.get(path_to(_AT, name), {"include_subscriptions": "true"})

    def show() -> None:
        _show(document)
        if rows := rows_of(document, "subscriptions"):
            click.echo()
            emit_rows(rows, {"SUBSCRIPTION": "id", "SOURCE": "source", "SINK": "sink"})

    context.emit(document, show)


@kafka_clusters.command()
@click.argument("name", type=identifier)
@click.argument("properties", nargs=-1, required=True, callback=pairs, metavar="KEY=VALUE…")
@admin_options
def update(context: CliContext, name: str, properties: dict[str, str]) -> None:
    """Replace all properties of a Kafka cluster and reconnect its subscriptions."""
    body: Document = {"properties": dict(properties)}
    document = context.client.request("PATCH", path_to(_AT, name), body).document
    context.emit(document, lambda: _show(document))


@kafka_clusters.command()
@click.argument("name", type=identifier)
@click.option(
    "--force",
    is_flag=True,
    help="Remove it even if it has subscriptions, which then wait until you add it again.",
)
@admin_options
@confirmed("Remove the Kafka cluster {name}?")
def remove(context: CliContext, name: str, force: bool) -> None:
    """Remove a Kafka cluster.

    Fails if the cluster NAME has subscriptions, unless you pass --force.
    """
    context.remove(name, path_to(_AT, name), {"force": str(force).lower()})


def _show(document: Document) -> None:
    properties = document.get("properties")
    assert isinstance(properties, dict)
    facts = [("cluster", document.get("name")), ("created", document.get("created_at"))]
    emit_facts([*facts, *sorted((str(name), value) for name, value in properties.items())])


def _brokers(row: Document) -> object:
    properties = row.get("properties")
    assert isinstance(properties, dict)
    return properties.get("bootstrap.servers") or properties.get("metadata.broker.list")
