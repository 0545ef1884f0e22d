"""``perdure hooks``: manages notifications about invocations that fail, finish or pause."""

import click

from perdure.cli.admin_client import Document, path_to, rows_of
from perdure.cli.options import CliContext, CommandGroup, admin_options, confirmed, identifier
from perdure.cli.output import emit_facts, emit_rows, print_error, print_message, print_problems

_DELIVERIES_SHOWN = 10
_AT = "/perdure/hooks"


@click.group(cls=CommandGroup)
def hooks() -> None:
    """Send notifications when invocations fail, finish or pause."""


def _words(context: click.Context, parameter: click.Parameter, value: tuple[str, ...]) -> list[str]:
    """A click callback that turns ``--on a,b --on c`` into ``["a", "b", "c"]``."""
    words = [word.strip() for text in value for word in text.split(",")]
    found = [word for word in words if word]
    if value and not found:
        raise click.BadParameter("the value is empty (is a shell variable unset?)")
    return found


@hooks.command()
@click.argument("name", type=identifier)
@click.option(
    "--to",
    required=True,
    metavar="URL",
    help="Where to send events: an HTTP URL or service://Service/handler.",
)
@click.option(
    "--on",
    "events",
    multiple=True,
    callback=_words,
    metavar="EVENTS",
    help="Comma-separated events to send: completed, failed, canceled, killed, paused or "
    "retrying.  [default: failed,paused]",
)
@click.option(
    "--for",
    "handlers",
    multiple=True,
    callback=_words,
    metavar="PATTERN",
    help="Send events only for matching handlers, such as 'Billing/*'.  [default: all handlers]",
)
@click.option(
    "--include",
    multiple=True,
    callback=_words,
    metavar="PAYLOADS",
    help="Payloads to include in events, up to 64 KiB each: input, result or both.",
)
@click.option(
    "--secret",
    "secrets",
    multiple=True,
    metavar="REFERENCE",
    help="Sign requests with the secret in env:NAME or file:/path, which is read on each "
    "node. Repeat the option while rotating the secret.",
)
@click.option("--disabled", is_flag=True, help="Create the hook without sending events.")
@admin_options
def create(
    context: CliContext,
    name: str,
    to: str,
    events: list[str],
    handlers: list[str],
    include: list[str],
    secrets: tuple[str, ...],
    disabled: bool,
) -> None:
    """Create or replace the hook NAME."""
    body: Document = {"to": to, "handlers": handlers, "include": include, "disabled": disabled}
    body["secrets"] = list(secrets)
    if events:
        body["events"] = events
    document = context.client.request("PUT", path_to(_AT, name), body).document
    context.emit(document, lambda: _show(document))
    print_problems([document])
    print_message(f"Saved hook {name}. To send a test event, run `perdure hooks test {name}`.")


@hooks.command("list")
@admin_options
def list_(context: CliContext) -> None:
    """List hooks with their events and destinations."""
    document = context.client.get(_AT)
    context.emit_rows(
        document,
        "hooks",
        {
            "HOOK": "name",
            "ON": lambda row: _joined(row.get("events")),
            "FOR": lambda row: _joined(row.get("handlers")) or "all handlers",
            "TO": "to",
            "DISABLED": "disabled",
        },
    )
    print_problems(rows_of(document, "hooks"))


@hooks.command()
@click.argument("name", type=identifier)
@admin_options
def describe(context: CliContext, name: str) -> None:
    """Show a hook and its recent deliveries."""
    document = context.client.get(path_to(_AT, name))
    calls = document.get("calls")
    assert isinstance(calls, dict)
    query = {str(key): str(value) for key, value in calls.items()}
    listed = context.client.get(
        "/perdure/invocations", {**query, "limit": str(_DELIVERIES_SHOWN), "order": "newest"}
    )
    deliveries = rows_of(listed, "invocations")
    document["deliveries"] = deliveries

    def show() -> None:
        _show(document)
        if deliveries:
            click.echo()
            emit_rows(deliveries, {"DELIVERY": "id", "STATUS": "status", "CREATED": "created_at"})

    context.emit(document, show)
    print_problems([document])


@hooks.command()
@click.argument("name", type=identifier)
@admin_options
@confirmed("Remove the hook {name}?")
def remove(context: CliContext, name: str) -> None:
    """Remove a hook and stop retrying its pending deliveries."""
    context.remove(name, path_to(_AT, name))


@hooks.command()
@click.argument("name", type=identifier)
@admin_options
def test(context: CliContext, name: str) -> None:
    """Send a test event to a hook and show the response.

    The event is not retried. Exits with code 1 if the receiver doesn't accept it.
    """
    document = context.client.request("POST", path_to(_AT, name, "test")).document
    context.emit(document, lambda: None)
    if not document.get("is_accepted"):
        print_error(f"the event was not accepted: {document.get('message')}")
        raise click.exceptions.Exit(1)
    print_message(f"The event was accepted: {document.get('message')}.")


def _show(document: Document) -> None:
    calls = document.get("calls")
    assert isinstance(calls, dict)
    emit_facts(
        [
            ("hook", document.get("name")),
            ("on", _joined(document.get("events"))),
            ("for", _joined(document.get("handlers")) or "all handlers"),
            ("to", document.get("to")),
            ("include", _joined(document.get("include"))),
            ("secrets", _joined(document.get("secrets"))),
            ("disabled", document.get("disabled") or None),
        ]
    )


def _joined(words: object) -> str:
    return ", ".join(map(str, words)) if isinstance(words, list) else ""
