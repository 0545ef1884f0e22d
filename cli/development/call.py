"""``perdure call``: calls a handler, shows its progress and prints its result.

The call is submitted as a send, because only a send returns the invocation's ID right away.
"""

import json
import shlex
import sys
from contextlib import suppress
from http import HTTPStatus

import click
from click.core import ParameterSource

from perdure.cli.admin_client import AdminClient, Document, RawBody, path_to, rows_of
from perdure.cli.call_input import encode_input, fetch_handlers, input_error
from perdure.cli.development.call_progress import follow
from perdure.cli.errors import AdminApiError
from perdure.cli.exit_codes import FAILED, INTERRUPTED
from perdure.cli.options import (
    CliContext,
    CommandWithNumbers,
    admin_options,
    idempotency_key_option,
    identifier,
)
from perdure.cli.output import emit_json, plain, print_error, print_message
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import NodeUnreachable
from perdure.proto.automatic_keys import make_key

_INGRESS = "/perdure/call"


@click.command(cls=CommandWithNumbers)
@click.argument("target", metavar="SERVICE[/KEY]/HANDLER", required=False)
@click.argument("arguments", metavar="[NAME=VALUE...|JSON|-]", nargs=-1)
@click.option("--send", is_flag=True, help="Print the invocation's id instead of waiting.")
@idempotency_key_option
@click.option(
    "--attach",
    metavar="ID",
    type=identifier,
    help="Wait for an existing invocation instead of starting one.",
)
@admin_options
def call(
    context: CliContext,
    target: str | None,
    arguments: tuple[str, ...],
    send: bool,
    idempotency_key: str | None,
    attach: str | None,
) -> None:
    """Call a handler, follow its steps and print its result.

    Each NAME=VALUE is converted to the type that the handler declares. You can also pass the whole
    input as JSON, or `-` to read it from stdin. Objects and workflows need a key.

    \b
      perdure call Shop/buy item=tea card=4242
      perdure call Cart/ada/add '{"item": "tea", "count": 2}'

    Steps and failed attempts are shown on stderr, and the result is printed to stdout. The exit
    code is 1 if the invocation fails. Ctrl-C stops waiting, but doesn't cancel the invocation.
    """
    if attach is not None:
        if target or send or idempotency_key:
            raise click.UsageError("--attach doesn't accept a handler, --send or --idempotency-key")
        invocation = context.client.get(path_to("/perdure/invocations", attach), {"limit": "1"})
        name = f"{invocation.get('service')}/{invocation.get('handler')}"
        _await_result(context, attach, fetch_handlers(context.client).get(name, {}))
        return
    handler, path = _find_handler(context.client, target or "")
    body = encode_input(handler, arguments)
    if not send:  # a reusable workflow distinguishes calls from sends
        body.headers["x-perdure-query"] = "true"
    try:
        id, is_new = _submit(context.client, path, body, idempotency_key)
    except AdminApiError as error:
        # The ingress reports a missing input as a missing header.
        if not body.content and "content-type" in error.message.lower():
            raise input_error(handler, "missing argument") from error
        raise
    if not is_new:
        key = "idempotency key" if idempotency_key else "key"
        # Retrying with another key would leave the failure for an operator to continue as well.
        retry = f"perdure invocations retry {id}{_connection_flags(context.client)}"
        print_message(
            f"An earlier call with the same {key} already started {id}.\n"
            f"If it has failed, continue it with `{retry}`.\n"
            f"To pass other arguments, or to run every step again, use another {key}."
        )
    elif not send:
        print_message(f"Started {id}")
    if send:
        context.emit({"invocation_id": id, "is_new": is_new}, lambda: click.echo(id))
    else:
        _await_result(context, id, handler)


def _find_handler(client: AdminClient, target: str) -> tuple[Document, str]:
    """Returns the registered handler that ``target`` names, and the path for sending to it."""
    name, _, rest = target.removeprefix("/").partition("/")
    key, has_key, handler_name = rest.rpartition("/")
    services = {str(each["name"]): each for each in rows_of(client.get("/services"), "services")}
    if not services:
        raise click.ClickException("no services are registered yet: run `perdure dev FILE`")
    if name not in services:
        problem = f"there is no service {name!r}" if rest else "expected SERVICE/HANDLER"
        raise click.UsageError(f"{problem}. The services are: {plain(', '.join(sorted(services)))}")
    handlers = {str(each["name"]): each for each in rows_of(services[name], "handlers")}
    is_keyed = services[name]["ty"] != "Service"
    prefix = f"{name}/KEY" if is_keyed else name
    if handler_name not in handlers:
        choices = plain(", ".join(f"{prefix}/{each}" for each in sorted(handlers)))
        advice = f"Choose from: {choices}" if choices else f"{name} has no handlers"
        if handler_name:
            decorator = "@handler" if is_keyed else "@<service>.handler"
            advice += f". To make a Python function a handler, decorate it with {decorator}"
        raise click.UsageError(f"{target!r} is not a handler. {advice}")
    if is_keyed != bool(has_key):
        problem = "needs a key" if is_keyed else "doesn't take a key"
        raise click.UsageError(f"{name} {problem}: call {prefix}/{handler_name}")
    path = path_to(_INGRESS, name, *([key] if is_keyed else []), handler_name, "send")
    return handlers[handler_name], path


def _submit(client: AdminClient, path: str, body: RawBody, key: str | None) -> tuple[str, bool]:
    """Starts an invocation. Returns its ID, and whether this request created it."""
    body.headers["idempotency-key"] = key = key or make_key(SystemEntropy().bits)
    try:
        sent = json.loads(client.post(path, body))
    except (AdminApiError, NodeUnreachable, KeyboardInterrupt) as error:
        if not isinstance(error, AdminApiError) or error.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            option = f"--idempotency-key {shlex.quote(key)}"
            print_message(f"The call may have been accepted. To retry it safely, use {option}")
        raise
    return plain(sent["invocationId"]), sent["status"] == "Accepted"


def _await_result(context: CliContext, id: str, handler: Document) -> None:
    flags = _connection_flags(context.client)
    subject = f"{id}{flags}"
    try:
        timeline = follow(context, id, flags)
        if timeline.is_gone:
            advice = "increase the handler's `retention`, or call it over HTTP"
            print_error(f"{id} has ended, but its result was not retained", advice=advice)
            raise click.exceptions.Exit(FAILED)
        lookup = json.dumps({"target": "invocation", "invocationId": id}).encode()
        result = context.client.post(f"{_INGRESS}/restate/output", RawBody(lookup))
    except KeyboardInterrupt:
        print_message("\nStopped waiting. The invocation has not been cancelled.")
        print_message(f"  attach:  perdure call --attach {subject}")
        print_message(f"  cancel:  perdure invocations cancel {subject}")
        raise click.exceptions.Exit(INTERRUPTED) from None
    except (AdminApiError, NodeUnreachable) as error:
        # Only the node's own errors have a code. A handler may fail with status 503 too.
        if isinstance(error, NodeUnreachable) or (
            error.code and error.status == HTTPStatus.SERVICE_UNAVAILABLE
        ):
            print_message(f"To fetch the result, run: perdure call --attach {subject}")
            raise NodeUnreachable(error.message) from error
        advice = f"perdure invocations describe {subject}"
        print_error(error.message, error.code or str(error.status), advice=advice)
        raise click.exceptions.Exit(FAILED) from None
    _print_result(result, handler, context.as_json)


def _print_result(result: bytes, handler: Document, as_json: bool) -> None:
    # The description is a media type only if there is no JSON schema.
    description = str(handler.get("output_description", ""))
    if "output_json_schema" in handler or "/" not in description or "json" in description:
        with suppress(ValueError, RecursionError):  # for example, the result is encrypted
            emit_json(json.loads(result or b"null"))
            return
    text = result.decode(errors="backslashreplace")
    if as_json:
        emit_json(text)
    elif sys.stdout.isatty():
        click.echo(plain(text))
    else:
        click.echo(result, nl=False)


def _connection_flags(client: AdminClient) -> str:
    """Returns the flags that a suggested command needs in order to reach the same node."""
    command = click.get_current_context()
    values = {"admin_url": client.url, "ca_file": command.params["ca_file"]}
    return "".join(
        f" --{name.replace('_', '-')} {shlex.quote(str(value))}"
        for name, value in values.items()
        if command.get_parameter_source(name) is ParameterSource.COMMANDLINE
    )
