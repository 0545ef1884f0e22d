"""``perdure subscriptions``: manages subscriptions to Kafka topics and PostgreSQL outboxes."""

from http import HTTPStatus

import click

from perdure.cli.admin_client import Document, path_to, rows_of
from perdure.cli.errors import AdminApiError
from perdure.cli.options import (
    CliContext,
    CommandGroup,
    admin_options,
    confirmed,
    identifier,
    pairs,
)
from perdure.cli.output import emit_facts, emit_rows, print_message

_AT = "/perdure/subscriptions"


@click.group(cls=CommandGroup)
def subscriptions() -> None:
    """Call handlers from Kafka topics and PostgreSQL outboxes.

    For stream consumers, see `perdure streams subscriptions`.
    """


@subscriptions.command()
@click.argument("source", type=identifier)
@click.argument("sink", type=identifier)
@click.argument("options", nargs=-1, callback=pairs, metavar="[KEY=VALUE…]")
@admin_options
def create(context: CliContext, source: str, sink: str, options: dict[str, str]) -> None:
    """Call the handler SINK for each record in SOURCE.

    SOURCE is `kafka://CLUSTER/TOPIC` or `postgres://DATABASE/TABLE`, and SINK is
    `service://NAME/HANDLER`. To serve a whole outbox table, use the sink `'service://*/*'`.

    The supported options are `perdure.pending.max`, `perdure.on.poison` and, for Kafka, librdkafka
    properties such as `auto.offset.reset=earliest`.
    """
    body: Document = {"source": source, "sink": sink, "options": dict(options)}
    document = context.client.request("POST", "/subscriptions", body).document
    context.emit(document, lambda: click.echo(document.get("id")))
    print_message(
        f"To follow its progress, run `perdure subscriptions describe {document.get('id')}`"
    )


@subscriptions.command("list")
@click.option("--source", help="Filter by source, such as kafka://CLUSTER/TOPIC.")
@click.option("--sink", help="Filter by handler, such as service://NAME/HANDLER.")
@admin_options
def list_(context: CliContext, source: str | None, sink: str | None) -> None:
    """List subscriptions with their sources and handlers."""
    wanted = {"source": source, "sink": sink}
    query = {name: value for name, value in wanted.items() if value is not None}
    document = context.client.get("/subscriptions", query)

    def show() -> None:
        emit_rows(
            rows_of(document, "subscriptions"),
            {"SUBSCRIPTION": "id", "SOURCE": "source", "SINK": "sink"},
        )
        if not document.get("subscriptions"):
            print_message("For stream subscriptions, run `perdure streams subscriptions list`.")

    context.emit(document, show)


@subscriptions.command()
@click.argument("subscription", type=identifier)
@admin_options
def describe(context: CliContext, subscription: str) -> None:
    """Show a subscription with its position and lag in each partition."""
    document = context.client.get(path_to(_AT, subscription))

    def show() -> None:
        options = document.get("options")
        assert isinstance(options, dict)
        emit_facts(
            [
                ("subscription", document.get("id")),
                ("source", document.get("source")),
                ("sink", document.get("sink")),
                ("created", document.get("created_at")),
                ("blocked by", document.get("problem") or None),
                *sorted((str(name), value) for name, value in options.items()),
            ]
        )
        if rows := rows_of(document, "parts"):
            click.echo()
            is_outbox = str(document.get("source")).startswith("postgres://")
            # An outbox has no offset to show. Its position is a list of rows awaiting deletion.
            emit_rows(
                rows,
                {
                    "PARTITION": "part",
                    "NEXT": lambda row: "-" if is_outbox else _next_of(row),
                    "RECORDS": "records",
                    "LAG": "lag",
                    "PARKED": "parked",
                    "BLOCKED BY": "waits_for",
                },
            )

    context.emit(document, show)


@subscriptions.command()
@click.argument("subscription", type=identifier)
@admin_options
def pause(context: CliContext, subscription: str) -> None:
    """Pause a subscription. Invocations that have already started continue."""
    _change(context, subscription, "pause", None, "Paused")


@subscriptions.command()
@click.argument("subscription", type=identifier)
@admin_options
def resume(context: CliContext, subscription: str) -> None:
    """Resume a subscription that was paused or that stopped automatically."""
    _change(context, subscription, "resume", None, "Resumed")


@subscriptions.command()
@click.argument("subscription", type=identifier)
@click.option(
    "--to",
    required=True,
    metavar="WHERE",
    help="New position: beginning, end, or a time such as 2026-01-31T12:00Z.",
)
@admin_options
def seek(context: CliContext, subscription: str, to: str) -> None:
    """Move a subscription to another position in its topic.

    If you seek backwards, the handler is called again for every record that is reread.
    """
    _change(context, subscription, "seek", {"to": to}, "Moved")


@subscriptions.command()
@click.argument("subscription", type=identifier)
@click.option("--partition", default="0", show_default=True, help="Partition of the topic.")
@click.option("--retry", is_flag=True, help="Retry the records.")
@click.option("--drop", is_flag=True, help="Delete the records.")
@click.option(
    "--number",
    "numbers",
    type=int,
    multiple=True,
    help="Retry or delete only the record with this number. May be repeated.",
)
@admin_options
def parked(
    context: CliContext,
    subscription: str,
    partition: str,
    retry: bool,
    drop: bool,
    numbers: tuple[int, ...],
) -> None:
    """List, retry or delete records that couldn't be turned into invocations.

    Applies to the 100 oldest parked records of one partition. To retry or delete specific records,
    select them with --number.
    """
    path = path_to(_AT, subscription, "parts", partition, "parked")
    if retry and drop:
        raise click.UsageError("--retry and --drop are mutually exclusive")
    if retry or drop:
        body: Document = {"numbers": list(numbers) or None}
        verb = "retry" if retry else "drop"
        document = context.client.request("POST", f"{path}/{verb}", body).document
        context.emit(document, lambda: None)
        print_message(f"{'Retried' if retry else 'Deleted'}: {document.get('count')}.")
        for row in rows_of(document, "refused"):
            print_message(f"{row.get('number')} is still parked: {row.get('reason')}")
        return
    document = context.client.get(path)
    context.emit_rows(
        document,
        "records",
        {
            "NUMBER": "number",
            "RECORD": _record_of,
            "KEY": "key",
            "REASON": "reason",
            "PARKED": "parked_at",
        },
    )


@subscriptions.command()
@click.argument("subscription", type=identifier)
@click.option(
    "--force",
    is_flag=True,
    help="Don't wait for delivered outbox rows to be deleted. They may be delivered again.",
)
@admin_options
@confirmed("Remove the subscription {subscription}, its read positions and its parked records?")
def remove(context: CliContext, subscription: str, force: bool) -> None:
    """Remove a subscription and its read positions. Invocations that have started continue.

    Its parked records are deleted too. An outbox subscription is listed until it has deleted the
    rows that it delivered.
    """
    query = {"force": "true"} if force else None
    context.client.request("DELETE", path_to("/subscriptions", subscription), query=query)
    context.emit(
        {"removed": subscription}, lambda: print_message(_describe_removal(context, subscription))
    )


def _describe_removal(context: CliContext, subscription: str) -> str:
    try:
        context.client.get(path_to("/subscriptions", subscription))
    except AdminApiError as error:
        if error.status == HTTPStatus.NOT_FOUND:
            return f"Removed {subscription}."
        return f"Stopped {subscription}, but couldn't confirm its removal: {error.message}"
    return (
        f"Stopped {subscription}. It will be removed once it has deleted the rows that it "
        "delivered. If the database no longer exists, use --force."
    )


def _change(
    context: CliContext, subscription: str, verb: str, body: Document | None, done: str
) -> None:
    context.client.request("POST", path_to(_AT, subscription, verb), body)
    context.emit({"subscription": subscription}, lambda: print_message(f"{done} {subscription}."))


def _record_of(record: Document) -> str:
    """Returns a Kafka record's offset, or an outbox row's full ID, which may name its handler."""
    id = str(record.get("id"))
    return id if "@" in id else id.rpartition("/")[2]


def _next_of(part: Document) -> str:
    return str(part.get("position")).rpartition("/")[2]
