"""``perdure audit``: shows a node's audit log and verifies its integrity."""

from collections.abc import Iterator
from pathlib import Path

import click
import msgspec

from perdure.access.audit import Head, Line, Verifier
from perdure.cli.admin_client import AdminClient, rows_of
from perdure.cli.completion import complete_file
from perdure.cli.options import CliContext, CommandGroup, admin_options
from perdure.cli.output import emit_facts, emit_table, print_message, style
from perdure.core.errors import UnexpectedAnswer

_EXPORT = "/perdure/audit/export"
_HIDDEN = {"seq", "of", "chain"}


@click.group(cls=CommandGroup)
def audit() -> None:
    """Search and verify the audit log."""


@audit.command()
@click.argument("text", default="")
@click.option(
    "--limit",
    type=click.IntRange(1, 1000),
    default=50,
    show_default=True,
    help="Maximum number of entries to show.",
)
@admin_options
def show(context: CliContext, text: str, limit: int) -> None:
    """Show the most recent audit log entries from all nodes, oldest first.

    Pass TEXT to search for a caller, an address, an operation or an id. Each change is logged
    twice, when it starts and when it finishes. The table merges the two entries, while --json shows
    both.
    """
    query = {"limit": str(limit), **({"text": text} if text else {})}
    document = context.client.get("/perdure/audit", query)

    def show_table() -> None:
        rows = rows_of(document, "lines")
        ended = {(row.get("node"), row.get("of")) for row in rows}
        hidden = _HIDDEN if len({row.get("node") for row in rows}) > 1 else {*_HIDDEN, "node"}
        names = [name for name in Line.__struct_encode_fields__ if name not in hidden]
        emit_table(
            [name.upper() for name in names],
            (
                [row.get(name) for name in names]
                for row in reversed(rows)
                if (row.get("node"), row.get("seq")) not in ended
            ),
        )
        if not document.get("is_complete", True):
            print_message("Some nodes didn't respond, so their entries are missing.")

    context.emit(document, show_table)


@audit.command()
@click.argument(
    "files",
    nargs=-1,
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    shell_complete=complete_file,
)
@admin_options
def verify(context: CliContext, files: tuple[Path, ...]) -> None:
    """Verify that the audit log hasn't been tampered with.

    Checks the node's own log by default. To check copies instead, pass them as FILES, which are
    read in order of their names. Exits with code 1 if a line was changed, removed or inserted.
    """
    if files:
        verifier = Verifier()
        for line in _read_files(sorted(files, key=lambda file: file.name)):
            verifier.add(line)
    else:
        verifier = _verify_node(context.client)
    faults = verifier.finish()
    document = {
        "lines": verifier.count,
        "first": verifier.first,
        "last": verifier.head.seq,
        "digest": verifier.head.digest,
        "faults": faults,
    }

    def show_result() -> None:
        emit_facts((name, value) for name, value in document.items() if name != "faults")
        for fault in faults:
            print_message(f"{style('problem:', 'red', bold=True)} {fault}")
        if not faults:
            print_message("No line was changed, removed or added.")

    context.emit(document, show_result)
    if faults:
        raise click.exceptions.Exit(1)


def _verify_node(client: AdminClient) -> Verifier:
    page = client.get(_EXPORT)
    verifier = Verifier(msgspec.convert(page.get("published"), Head))
    while True:
        lines, following = page.get("lines"), page.get("next")
        if not isinstance(lines, list):
            raise UnexpectedAnswer(f"{client.url} returned no audit log: this isn't a node")
        for line in lines:
            verifier.add(str(line).encode())
        if not isinstance(following, str):
            return verifier
        page = client.get(_EXPORT, {"after": following})


def _read_files(files: list[Path]) -> Iterator[bytes]:
    for file in files:
        with file.open("rb") as lines:
            for line in lines:
                yield line.rstrip(b"\n")
