"""``perdure invocations inspect``: shows the arguments and stacks that a replay recovers."""

import json

import click
import msgspec

from perdure.cli.admin_client import path_to
from perdure.cli.errors import AdminApiError
from perdure.cli.exit_codes import FAILED
from perdure.cli.options import CliContext, admin_options, identifier
from perdure.cli.output import plain, print_error, print_message
from perdure.core.limits import INSPECTION_PAGE_MAX

_LIMIT = 100


@click.command()
@click.argument("invocation_id", metavar="ID", type=identifier)
@click.option(
    "--from",
    "first",
    metavar="INDEX",
    type=click.IntRange(min=0),
    default=0,
    help="Start at this journal index.",
)
@click.option(
    "--limit",
    type=click.IntRange(1, INSPECTION_PAGE_MAX),
    default=_LIMIT,
    show_default=True,
    help="Maximum number of steps and calls to show.",
)
@admin_options
def inspect(context: CliContext, invocation_id: str, first: int, limit: int) -> None:
    """Show the arguments of an invocation's steps and calls, and its Python stack.

    A worker recovers them by replaying the journal in a separate process. No step runs, and the
    invocation doesn't change. This requires the `inspect` permission, or the node's local socket.

    Exits with code 1 if there is no report to show.
    """
    from perdure.sdk.client.inspection import NEEDS_UPGRADE, NO_ROUTE, InspectionResponse

    path = f"{path_to('/perdure/invocations', invocation_id)}/inspect"
    query = {"from": str(first), "limit": str(limit)}
    try:
        document = context.client.request("POST", path, query=query).document
    except AdminApiError as error:
        if NO_ROUTE in str(error):
            raise click.ClickException(NEEDS_UPGRADE) from error
        raise
    response = msgspec.convert(document, InspectionResponse)
    if context.as_json:
        click.echo(json.dumps(document, indent=2))  # in ASCII, which escapes all control characters
    elif response.report is not None:
        click.echo(str(response.with_report(response.report)))
        if (next_from := response.report.next_from) is not None:
            print_message(f"To see more steps and calls, add --from {next_from}.")
    elif response.encoded_report is not None:
        print_error(
            "the report is encrypted with the program's codec, which this command doesn't have",
            advice=f"run `perdure debug {plain(invocation_id)} PROGRAM`, or call inspect() from a "
            "Python client that has the codec",
        )
        raise click.exceptions.Exit(FAILED)
    if response.unavailable is not None:
        print_error(response.unavailable.message, advice=plain(response.unavailable.next_step))
        raise click.exceptions.Exit(FAILED)
