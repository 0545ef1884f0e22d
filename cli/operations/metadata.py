"""``perdure metadata``: shows the cluster's metadata, backs it up and restores it."""

import base64
from pathlib import Path

import click

from perdure.cli.admin_client import path_to, rows_of
from perdure.cli.config_options import settings_options
from perdure.cli.options import CliContext, CommandGroup, admin_options, confirm, confirm_option
from perdure.cli.output import emit_facts, emit_json, emit_rows, print_message
from perdure.cli.private_file import write_private
from perdure.core.errors import UnexpectedAnswer
from perdure.node.config.resolution import ResolvedConfig


@click.group(cls=CommandGroup)
def metadata() -> None:
    """Inspect, back up and restore the cluster's metadata."""


@metadata.command()
@admin_options
def status(context: CliContext) -> None:
    """Show the status of the metadata store and its members.

    Exits with code 1 if the metadata can't be read.
    """
    document = context.client.get("/perdure/metadata")

    def show() -> None:
        facts = [("backend", document.get("backend")), ("registers", document.get("registers"))]
        emit_facts([*facts, ("failure", document.get("failure"))])
        rows = rows_of(document, "places")
        if rows:
            click.echo()
            emit_rows(
                rows, {"MEMBER": "place", "STATE": "state", "TERM": "term", "DETAIL": "detail"}
            )

    context.emit(document, show)
    if document.get("failure"):
        raise click.exceptions.Exit(1)


@metadata.command("list")
@click.argument("prefix", default="")
@admin_options
def list_(context: CliContext, prefix: str) -> None:
    """List the metadata registers, or only those whose keys start with PREFIX."""
    document = context.client.get("/perdure/metadata/registers", {"prefix": prefix})
    context.emit_rows(document, "registers", {"KEY": "key", "VERSION": "version"})


@metadata.command()
@click.argument("key")
@admin_options
def get(context: CliContext, key: str) -> None:
    """Show the version and JSON value of the register KEY."""
    document = context.client.get(path_to("/perdure/metadata/registers", key))

    def show() -> None:
        emit_facts([("key", document.get("key")), ("version", document.get("version"))])
        emit_json(document.get("value"))

    context.emit(document, show)


@metadata.command()
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@admin_options
def backup(context: CliContext, file: Path) -> None:
    """Back up all metadata to FILE, which must not exist yet.

    The file is readable only by its owner, because deployments can contain secret headers. A backup
    can be restored only if no leader has changed and no node has started since it was taken.
    """
    document = context.client.get("/perdure/metadata/backup")
    content = document.get("content")
    if not isinstance(content, str):
        raise UnexpectedAnswer(f"{context.client.url} returned no backup: this isn't a node")
    backup = base64.b64decode(content)
    write_private(file, backup)
    row = {"file": str(file), "bytes": len(backup), "cluster": document.get("cluster")}
    context.emit(
        row, lambda: print_message(f"Backed up the metadata of {row['cluster']} to {file}.")
    )


@metadata.command()
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option(
    "--replace",
    is_flag=True,
    help="Overwrite any metadata that this node still has.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
@settings_options
@confirm_option
def restore(loaded: ResolvedConfig, file: Path, replace: bool, yes: bool, as_json: bool) -> None:
    """Restore the metadata from the backup FILE after the cluster has permanently lost it.

    Stop all nodes first. If etcd is configured, the metadata is written to etcd, where the prefix
    must be empty. Otherwise it is written to this node's disk, and the node becomes the only
    metadata voter. The node must be listed in `cluster.members` and still have its data. Run the
    command on one node only, and start that node first.

    Changes made since the backup are lost. A node that has seen later changes refuses to start, and
    keeps its data.
    """
    from perdure.core.clock import SystemClock
    from perdure.core.entropy import SystemEntropy
    from perdure.node.bootstrap import metadata_restore

    config = loaded.config
    found = metadata_restore.read_backup(file)
    metadata_restore.check_metadata_location(config)
    words = f"cluster {found.fingerprint}, {len(found.registers)} registers"
    row: dict[str, object] = {"fingerprint": found.fingerprint, "registers": len(found.registers)}
    if config.etcd.endpoints:
        confirm(f"Write {words} to {', '.join(config.etcd.endpoints)}?", yes)
        metadata_restore.restore_to_etcd(config, found)
        message = f"Restored the metadata ({words}). Now start the nodes."
    else:
        name = config.node_name
        confirm(f"Restore this backup ({words}) and make {name} the only metadata voter?", yes)
        quorum = metadata_restore.restore_to_node(
            config, found, SystemClock(), SystemEntropy(), is_replacing=replace
        )
        row |= {"voters": list(quorum.members), "quorum": quorum.number}
        message = (
            f"Restored the metadata ({words}), with {name} as the only voter. Now start "
            f"{name}, then the other nodes, and add voters with `perdure cluster voters`."
        )
    if as_json:
        emit_json(row)
    print_message(message)
