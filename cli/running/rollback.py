"""``perdure rollback``: returns a program's calls to an earlier version."""

from typing import cast

import click

from perdure.cli.admin_client import AdminClient, Document
from perdure.cli.options import CliContext, admin_options, identifier
from perdure.cli.output import print_message, print_warning
from perdure.core.limits import HANDLER_READY_MS

ROLLBACK = "/perdure/rollback"
_TIMEOUT_S = 2 * HANDLER_READY_MS / 1000

program_option = click.option(
    "--program",
    metavar="NAME",
    type=identifier,
    help="The program, if the server runs several. For an address, pass its deployment ID.",
)


@click.command()
@click.argument("version", required=False, type=identifier)
@program_option
@admin_options
def rollback(context: CliContext, version: str | None, program: str | None) -> None:
    """Return all calls to the last good version of a program.

    Withdraws the newer versions on every node, and waits until the old code serves. Unfinished
    invocations move too, if their journals fit. VERSION is a version or a deployment ID from
    `perdure deployments list`.

    The old code must have workers that are connected or on standby, or be an earlier release behind
    a symlink. Otherwise, nothing changes and the command fails.
    """
    result = request_rollback(context.client, program or "", version or "")
    context.emit(result, lambda: show_rollback(result))


def request_rollback(client: AdminClient, program: str, version: str) -> Document:
    body: Document = {"program": program, "version": version}
    return client.request("POST", ROLLBACK, body, timeout_s=_TIMEOUT_S).document


def show_rollback(result: Document) -> None:
    target = f"version {result['version']} of {result['program']}"
    served = f"All calls go to {target if result['program'] else result['version']}."
    if withdrawn := ", ".join(cast(list[str], result["withdrawn"])):
        print_message(f"Withdrew {withdrawn}. {served}")
        print_message(
            "Running steps finish on the withdrawn code. Calls that have failed stay failed: see "
            "`perdure invocations retry`."
        )
    else:
        print_message(served)
    for caution in cast(list[str], result["cautions"]):
        print_warning(caution)
