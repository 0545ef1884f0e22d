"""``perdure cluster zone-quorum`` and ``perdure cluster continue-in-zone``."""

from contextlib import closing
from pathlib import Path
from typing import cast

import click

from perdure.cli.admin_client import Document
from perdure.cli.config_options import settings_options
from perdure.cli.options import (
    CliContext,
    CommandGroup,
    admin_options,
    client_options,
    confirm,
    confirm_option,
    confirmed,
    identifier,
    open_client,
)
from perdure.cli.output import emit_json, print_message
from perdure.node.config.model import Config
from perdure.node.config.resolution import Loaded


@click.group("zone-quorum", cls=CommandGroup)
def zone_quorum() -> None:
    """Choose whether a record must be in two zones before it is acknowledged."""


@zone_quorum.command()
@admin_options
def enable(context: CliContext) -> None:
    """Acknowledge a record only when it is on disk in two zones.

    A cluster turns this on by itself if it still survives the loss of any single node. Use this
    command if it doesn't, for example with two nodes in one zone and one in another. Writes then
    wait while that one node is down.
    """
    document = context.client.request("PATCH", "/perdure/cluster/zone-quorum/enable").document
    message = "The zone quorum is on. Partitions switch to it within seconds."
    context.emit(document, lambda: print_message(message))


@zone_quorum.command()
@admin_options
@confirmed("Acknowledge records that are in one zone only? Losing that zone would lose them.")
def disable(context: CliContext) -> None:
    """Acknowledge a record as soon as it has enough copies, in any zone.

    Use this before you move all nodes into one zone. The zone quorum stays off until you enable it.
    """
    document = context.client.request("PATCH", "/perdure/cluster/zone-quorum/disable").document
    context.emit(document, lambda: print_message("The zone quorum is off."))


@click.command("continue-in-zone")
@click.argument("zone", type=identifier)
@click.option(
    "--offline",
    is_flag=True,
    help="Also restore the metadata, from the data directory of this stopped node.",
)
@client_options
@settings_options
@confirm_option
def continue_in_zone(
    loaded: Loaded,
    *,
    zone: str,
    offline: bool,
    admin_url: str | None,
    ca_file: Path | None,
    as_json: bool,
    yes: bool,
) -> None:
    """Continue in ZONE alone, after the other of two zones was lost.

    No acknowledged call is lost. All nodes outside ZONE are removed permanently: if they return,
    they are refused until you wipe their data directories. Never run this in both zones.

    If the lost zone held the majority of the metadata, stop all nodes of ZONE and run the command
    with --offline and the settings of a node that holds metadata. Then start that node, and the
    others after it.
    """
    confirm(f"Permanently remove all nodes outside zone {zone}?", yes)
    if offline:
        document = _continue_offline(loaded.config, zone)
    else:
        with closing(open_client(admin_url, ca_file)) as client:
            path = "/perdure/cluster/continue-in-zone"
            document = client.request("PATCH", path, query={"zone": zone}).document
    if as_json:
        emit_json(document)
    removed = ", ".join(cast(list[str], document.get("removed") or ())) or "none"
    print_message(f"The cluster continues in zone {zone}. Removed nodes: {removed}.")
    if document.get("replication") == 1:
        print_message("Records have only one copy until you add a node.")
    if offline:
        name = loaded.config.node_name
        print_message(f"{name} alone holds the metadata. Start it, then the other nodes of {zone}.")


def _continue_offline(config: Config, zone: str) -> Document:
    from perdure.core.clock import SystemClock
    from perdure.core.entropy import SystemEntropy
    from perdure.node.bootstrap.zone_continuation import continue_on_node

    done = continue_on_node(config, zone, SystemClock(), SystemEntropy())
    return {"zone": zone, "removed": list(done.removed), "replication": done.replication}
