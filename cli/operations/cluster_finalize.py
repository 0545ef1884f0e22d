"""``perdure cluster finalize``: completes an upgrade deferred by the ``hold-upgrade`` setting."""

import threading
from typing import cast

import click

from perdure.cli.admin_client import AdminClient, Document
from perdure.cli.options import CliContext, admin_options, confirm, confirm_option
from perdure.cli.output import plain, print_message

_PATH = "/perdure/cluster/finalize"
_POLL_S = 0.2
_POLLS_MAX = 300


@click.command()
@click.option(
    "--dry-run", is_flag=True, help="Check the nodes and list the new features without finalizing."
)
@confirm_option
@admin_options
def finalize(context: CliContext, *, dry_run: bool, yes: bool) -> None:
    """Complete an upgrade that is held by the `hold-upgrade` setting.

    This turns on the release's new features and storage formats, without interrupting calls.
    Afterwards, you can only return to the previous release by restoring a backup. All nodes must
    be running the new release. The command also works on a single node, and is safe to repeat.
    """
    client = context.client
    upgrade = client.request("PATCH", _PATH, query={"dry_run": "true"}).document
    release = plain(upgrade.get("release"))
    if upgrade.get("is_held"):
        print_message(f"Finalizing the upgrade to {release} turns on:")
        for feature in cast(list[str], upgrade.get("features") or ()):
            print_message(f"  {plain(feature)}")
        if not dry_run:
            confirm("Finalize? The previous release will no longer be able to open the data.", yes)
    if dry_run:
        message = "Nothing was changed." if upgrade.get("is_held") else "No upgrade is held."
    else:
        client.request("PATCH", _PATH)
        upgrade = _wait_until_complete(client)
        message = f"The upgrade to {release} is complete."
    context.emit(upgrade, lambda: print_message(message))


def _wait_until_complete(client: AdminClient) -> Document:
    for poll in range(_POLLS_MAX):
        upgrade = client.get("/perdure/cluster/upgrade")
        if upgrade.get("is_complete"):
            return upgrade
        if poll == 0:
            print_message("Waiting for the partitions to switch to the new formats…")
        threading.Event().wait(_POLL_S)
    raise click.ClickException(
        "the hold has ended, but some partitions haven't switched yet. They will once all nodes "
        "are up and none is read-only: check `perdure cluster status`"
    )
