"""``perdure snapshots pin`` and ``unpin``: control which snapshot sets are exempt from deletion."""

from urllib.parse import quote

import click

from perdure.admin.api.cluster.snapshot_json import set_json
from perdure.admin.api.http.json_types import to_document
from perdure.cli.admin_client import Document
from perdure.cli.operations.snapshot_destination import open_destination
from perdure.cli.options import CliContext, admin_options
from perdure.cli.output import print_message

# The node reads one manifest per partition before it responds.
_TIMEOUT_S = 600.0


@click.command()
@click.argument("set_name", metavar="[SET]", required=False)
@click.option("--dry-run", is_flag=True, help="Only check that the set can be pinned.")
@admin_options
def pin(context: CliContext, set_name: str | None, dry_run: bool) -> None:
    """Keep a snapshot set until you unpin it.

    SET defaults to the newest set. A pinned set needs the key that it was encrypted with, and
    `perdure erase` isn't complete while a pinned set holds the erased data.
    """
    # Resolve "newest" first, so that the audit log records the set's actual name.
    name = set_name or str(_request(context, "PUT", "newest", dry_run=True)["name"])
    document = _request(context, "PUT", name, dry_run=dry_run)
    done = "Would pin" if dry_run else "Pinned"
    words = f"{done} {document['name']}, taken at {document['created_at']}."
    context.emit(document, lambda: print_message(words))


@click.command()
@click.argument("set_name", metavar="SET")
@click.option("--dry-run", is_flag=True, help="Show the set without unpinning it.")
@click.option(
    "--destination",
    metavar="URL",
    help="Remove the pin directly from this snapshot destination, instead of asking a node. The "
    "store's settings come from the environment.",
)
@admin_options
def unpin(context: CliContext, set_name: str, destination: str | None, dry_run: bool) -> None:
    """Let a pinned snapshot set be deleted again.

    This also removes the automatic pin of an upgrade. Unless the set is among the newest, it is
    deleted when the next set is taken, or by a pending erasure.
    """
    if destination is None:
        document = _request(context, "DELETE", set_name, dry_run=dry_run)
    else:
        document = _unpin_at(destination, set_name, dry_run=dry_run)
    done = "Would unpin" if dry_run else "Unpinned"
    words = f"{done} {document['name']}. Without a pin, it is deleted like any other old set."
    context.emit(document, lambda: print_message(words))


def describe_pin(row: Document) -> str:
    """Returns a snapshot set's PINNED column: "yes", "no", or the expiry of an automatic pin."""
    if until := row.get("pinned_until"):
        return f"until {until} (upgrade)"
    return "yes" if row.get("pin") else "no"


def _unpin_at(destination: str, name: str, *, dry_run: bool) -> Document:
    from perdure.node.config.loader import load
    from perdure.node.snapshots.pruning.pins import read_pins, remove_pin
    from perdure.node.snapshots.restore.restore import find_backup

    backup = find_backup(open_destination(load(), destination), name)
    for stored in read_pins(backup.store, backup.generation.fingerprint):
        if stored.name == backup.document.name and not dry_run:
            remove_pin(backup.store, stored)
    return to_document(set_json(backup.document))


def _request(context: CliContext, method: str, name: str, *, dry_run: bool) -> Document:
    path = f"/perdure/snapshots/{quote(name, safe='')}/pin"
    query = {"dry_run": "true"} if dry_run else None
    return context.client.request(method, path, query=query, timeout_s=_TIMEOUT_S).document
