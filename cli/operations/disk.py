"""``perdure disk``: shows a node's disk usage and compacts its tables."""

import threading

import click

from perdure.cli.admin_client import Document, rows_of
from perdure.cli.options import CliContext, CommandGroup, admin_options
from perdure.cli.output import emit_facts, emit_table, print_message
from perdure.core.limits import MIB

_PATH = "/perdure/disk"
_POLL_SECONDS = 0.2


@click.group(cls=CommandGroup)
def disk() -> None:
    """Show disk usage and compact tables.

    These commands apply to a single node. In a cluster, select the node with --admin-url.
    """


@disk.command()
@admin_options
def status(context: CliContext) -> None:
    """Show the node's free space, its reserve and the size of each partition's tables."""
    document = context.client.get(_PATH)
    context.emit(document, lambda: _show(document))


@disk.command()
@admin_options
def compact(context: CliContext) -> None:
    """Compact the node's tables now and wait for the result.

    Nodes also compact automatically, and keep serving requests while they do. Exits with code 1 if
    a partition can't be compacted.
    """
    document = context.client.request("POST", f"{_PATH}/compact").document
    shown = ""
    while waiting := [row for row in rows_of(document, "partitions") if row["is_compacting"]]:
        for row in waiting:
            line = f"partition {row['partition']}: {_compaction(row)}"
            if "copied_bytes" in row and line != shown:
                print_message(shown := line)
        threading.Event().wait(_POLL_SECONDS)
        document = context.client.get(_PATH)
    context.emit(document, lambda: _show(document))
    if any("failure" in row for row in rows_of(document, "partitions")):
        raise click.exceptions.Exit(1)


def summarize(document: Document) -> str:
    """Formats a node's disk usage as one line, such as ``900.0 MiB free, 64.0 MiB reserved``."""
    free, reserve = _mib(document["free_bytes"]), _mib(document["reserve_bytes"])
    return f"{free} free, {reserve} reserved" + ("; rejecting new work" * bool(document["is_full"]))


def _show(document: Document) -> None:
    emit_facts(
        [
            ("node", document["node"]),
            ("disk", summarize(document)),
            ("log", _mib(document["log_bytes"])),
            ("reclaimed", _mib(document["reclaimed_bytes"])),
        ]
    )
    click.echo()
    emit_table(
        ["PARTITION", "TABLES", "LIVE", "COMPACTION"],
        (
            [row["partition"], _mib(row["file_bytes"]), _mib(row["live_bytes"]), _compaction(row)]
            for row in rows_of(document, "partitions")
        ),
    )


def _compaction(row: Document) -> str:
    is_migrating = row.get("is_migrating")
    if "copied_bytes" in row:
        verb = "migrated" if is_migrating else "copied"
        return f"{verb} {_mib(row['copied_bytes'])} of {_mib(row['live_bytes'])}"
    if "failure" in row:
        return f"failed: {row['failure']}"
    if is_migrating:
        return "waiting to migrate"
    return "waiting" if row["is_compacting"] else "-"


def _mib(size: object) -> str:
    assert isinstance(size, int)
    return f"{size / MIB:.1f} MiB"
