"""``perdure invocations signal``: sends a named signal to an invocation."""

import shlex

import click

from perdure.cli.admin_client import RawBody, path_to
from perdure.cli.call_input import find_long_numbers, json_type
from perdure.cli.options import (
    CliContext,
    CommandWithNumbers,
    admin_options,
    idempotency_key_option,
    identifier,
)
from perdure.cli.output import format_json, print_message, print_warning


@click.command(cls=CommandWithNumbers)
@click.argument("invocation_id", metavar="ID", type=identifier)
@click.argument("name", type=identifier)
@click.argument("value", metavar="[JSON]", required=False)
@click.option("--reject", metavar="REASON", help="Send an error instead of a value.")
@idempotency_key_option
@admin_options
def signal(
    context: CliContext,
    invocation_id: str,
    name: str,
    value: str | None,
    reject: str | None,
    idempotency_key: str | None,
) -> None:
    """Send a signal to an invocation.

    The handler receives the value from `signal(NAME)`. It must be JSON, and defaults to null.

    \b
      perdure invocations signal inv_1abc paid 990
      perdure invocations signal inv_1abc paid --reject "card declined"
    """
    if value is not None and reject is not None:
        raise click.UsageError("pass either a value or --reject, not both")
    # A signal declares no type and can't be corrected, so a typo mustn't be sent as a string.
    if value is not None and json_type(value) is None:
        quoted = shlex.quote(format_json(value))
        raise click.UsageError(f"{value!r} is not valid JSON. To send a string, write {quoted}")
    if numbers := find_long_numbers(value or ""):
        print_warning(f"the handler may round {numbers[0]}. Write a Decimal as a string")
    if reject is None:
        verb, body = "resolve", RawBody((value or "null").encode())
    else:
        verb, body = "reject", RawBody(reject.encode(), {"content-type": "text/plain"})
    if idempotency_key is not None:
        body.headers["idempotency-key"] = idempotency_key
    context.client.post(path_to("/perdure/signals", invocation_id, name, verb), body)
    context.emit(
        {"invocation_id": invocation_id, "signal": name},
        lambda: print_message(f"Sent the signal {name} to {invocation_id}."),
    )
