"""The ``perdure cluster`` subcommands for clusters that span availability zones.

``zone-quorum`` controls whether writes must reach two zones, and ``continue-in-zone`` recovers a
two-zone cluster after one zone is lost.
"""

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
from perdure.node.config.resolution import ResolvedConfig


@click.group("zone-quorum", cls=CommandGroup)
def zone_quorum() -> None:
    """Control whether writes must be replicated to two zones."""


@zone_quorum.command()
@admin_options
def enable(context: CliContext) -> None:
    """Acknowledge records only once they are on disk in two zones.

    A cluster enables the zone quorum automatically if it can still survive the loss of any single
    node. Use this command if it can't, for example with two nodes in one zone and one in another.
    Writes then block whenever the lone node is down.
    """
    document = context.client.request("PATCH", "/perdure/cluster/zone-quorum/enable").document
    message = "The zone quorum is on. Partitions switch to it within seconds."
    context.emit(document, lambda: print_message(message))


@zone_quorum.command()
@admin_options
@confirmed("Disable the zone quorum? Losing a zone could then lose acknowledged records.")
def disable(context: CliContext) -> None:
    """Acknowledge records once they have enough copies, regardless of zone.

    Run this command before you move all nodes into one zone. The zone quorum stays off until you
    enable it again.
    """
    document = context.client.request("PATCH", "/perdure/cluster/zone-quorum/disable").document
    context.emit(document, lambda: print_message("The zone quorum is off."))


@click.command("continue-in-zone")
@click.argument("zone", type=identifier)
@click.option(
    "--offline",
    is_flag=True,
    help="Also recover the metadata from the data directory of this stopped node.",
)
@client_options
@settings_options
@confirm_option
def continue_in_zone(
    loaded: ResolvedConfig,
    *,
    zone: str,
    offline: bool,
    admin_url: str | None,
    ca_file: Path | None,
    as_json: bool,
    yes: bool,
) -> None:
    """Recover a two-zone cluster after losing one of its zones.

    ZONE is the surviving zone. No acknowledged calls are lost, but all nodes outside ZONE are
    removed permanently, and can't rejoin until you wipe their data directories. Never run this
    command in both zones.

    If the lost zone had a majority of the metadata voters, stop all nodes in ZONE and run the
    command with --offline and the settings of a surviving voter. Then start that node, followed by
    the others.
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
        print_message(
            f"{name} is now the only metadata voter. Start it first, then the other nodes in "
            f"{zone}."
        )


def _continue_offline(config: Config, zone: str) -> Document:
    from perdure.core.clock import SystemClock
    from perdure.core.entropy import SystemEntropy
    from perdure.node.bootstrap.zone_continuation import continue_on_node

    done = continue_on_node(config, zone, SystemClock(), SystemEntropy())
    return {"zone": zone, "removed": list(done.removed), "replication": done.replication}
