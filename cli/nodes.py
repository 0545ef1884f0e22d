"""``perdure nodes``: shows the nodes of a cluster; drains, resumes and removes them."""

from typing import cast

import click

from perdure.cli.admin_client import Document, path_to, rows_of
from perdure.cli.cluster import emit_nodes
from perdure.cli.options import CliContext, CommandGroup, admin_options, confirmed, identifier
from perdure.cli.output import emit_facts, plain, print_message

_FACTS = ("state", "storage", "worker", "metadata", "leads", "holds", "zone", "host", "software")
_AT = "/perdure/nodes"


@click.group(cls=CommandGroup)
def nodes() -> None:
    """Show the nodes of a cluster; drain, resume or remove them."""


@nodes.command("list")
@admin_options
def list_(context: CliContext) -> None:
    """List nodes with their states."""
    document = context.client.get(_AT)
    context.emit(document, lambda: emit_nodes(rows_of(document, "nodes")))


@nodes.command()
@click.argument("name", metavar="NODE", type=identifier)
@admin_options
def describe(context: CliContext, name: str) -> None:
    """Show a node, and the reasons why it can't be removed yet."""
    _emit(context, context.client.get(path_to(_AT, name)))


@nodes.command()
@click.argument("name", metavar="NODE", type=identifier)
@admin_options
def drain(context: CliContext, name: str) -> None:
    """Move everything off NODE: first its leaders, then tables, then log records.

    This continues in the background until the log records on NODE are trimmed. `perdure nodes
    describe NODE` shows what is left. When it is held by nothing, stop the node and remove it.
    """
    _change(context, name, "drain")


@nodes.command()
@click.argument("name", metavar="NODE", type=identifier)
@admin_options
def undrain(context: CliContext, name: str) -> None:
    """Cancel a drain: NODE gets leaders, tables and log records again."""
    _change(context, name, "undrain")


@nodes.command()
@click.argument("name", metavar="NODE", type=identifier)
@admin_options
def resume(context: CliContext, name: str) -> None:
    """Let NODE store log records again after its log was lost or disabled. Then restart it."""
    _change(context, name, "resume")
    print_message(f"Now restart {name}: it stores log records again from then on.")


@nodes.command("mark-lost")
@click.argument("name", metavar="NODE", type=identifier)
@admin_options
@confirmed("Declare the disk of {name} lost for good?")
def mark_lost(context: CliContext, name: str) -> None:
    """Declare the disk of the dead NODE lost for good.

    Its copies of records no longer count, even if the disk returns.
    """
    _change(context, name, "mark-lost")


@nodes.command()
@click.argument("name", metavar="NODE", type=identifier)
@admin_options
@confirmed("Remove {name}? Its data directory can't join the cluster again")
def remove(context: CliContext, name: str) -> None:
    """Remove a drained NODE from the cluster for good."""
    document = context.client.request("DELETE", path_to(_AT, name)).document
    context.emit(document, lambda: print_message(f"{name} was removed."))


def _change(context: CliContext, name: str, verb: str) -> None:
    _emit(context, context.client.request("PATCH", path_to(_AT, name, verb)).document)


def _emit(context: CliContext, document: Document) -> None:
    def show() -> None:
        addresses = cast(dict[str, object], document.get("addresses") or {})
        emit_facts(
            [
                ("node", document.get("name")),
                ("id", f"N{document.get('id')}:{document.get('generation')}"),
                *((key, document.get(key)) for key in _FACTS),
                *addresses.items(),
            ]
        )
        held = cast(list[object], document.get("held_by") or [])
        click.echo("held by" if held else "held by nothing: it can be removed")
        for reason in held:
            click.echo(f"  {plain(reason)}")

    context.emit(document, show)
