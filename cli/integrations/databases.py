"""``perdure databases``: manages the PostgreSQL databases that outbox subscriptions read."""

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
from perdure.cli.output import emit_rows, print_message

_PATH = "/perdure/databases"


@click.group(cls=CommandGroup)
def databases() -> None:
    """Manage PostgreSQL databases for outbox subscriptions."""


@databases.command()
@click.argument("name", type=identifier)
@click.argument("properties", nargs=-1, required=True, callback=pairs, metavar="KEY=VALUE…")
@admin_options
def put(context: CliContext, name: str, properties: dict[str, str]) -> None:
    """Add a PostgreSQL database, or replace its connection properties.

    NAME identifies the database in subscriptions. The properties are libpq connection parameters,
    such as `host=db dbname=shop user=perdure
    password=env:PGPASSWORD`. Give the password as `env:NAME` or `file:/path` to have each node read
    it locally.
    """
    body: Document = {"properties": dict(properties)}
    document = context.client.request("PUT", path_to(_PATH, name), body).document
    context.emit(document, lambda: _emit([document]))
    print_message(f"Next: `perdure subscriptions create postgres://{name}/TABLE 'service://*/*'`")


@databases.command("list")
@admin_options
def list_(context: CliContext) -> None:
    """List PostgreSQL databases."""
    rows = rows_of(context.client.get(_PATH), "databases")
    context.emit({"databases": rows}, lambda: _emit(rows))


@databases.command()
@click.argument("name", type=identifier)
@click.option(
    "--force",
    is_flag=True,
    help="Remove it even if it has subscriptions, which then wait until you add it again.",
)
@admin_options
@confirmed("Remove the database {name}?")
def remove(context: CliContext, name: str, force: bool) -> None:
    """Remove a PostgreSQL database.

    Fails if the database NAME has subscriptions, unless you pass --force.
    """
    context.remove(name, path_to(_PATH, name), {"force": str(force).lower()})


def _emit(rows: list[Document]) -> None:
    emit_rows(rows, {"DATABASE": "name", "PROPERTIES": _properties, "CREATED": "created_at"})


def _properties(row: Document) -> str:
    properties = row.get("properties")
    assert isinstance(properties, dict)
    return " ".join(f"{name}={value}" for name, value in sorted(properties.items()))
