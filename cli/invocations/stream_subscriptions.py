"""``perdure streams subscriptions``: manages consumers that are notified of new stream data."""

import click

from perdure.cli.admin_client import Document, path_to, rows_of
from perdure.cli.options import (
    CliContext,
    CommandGroup,
    admin_options,
    confirmed,
    duration,
    identifier,
)
from perdure.cli.output import emit_facts, emit_rows, print_message

_AT = "/perdure/stream-subscriptions"


@click.group(cls=CommandGroup)
def subscriptions() -> None:
    """Manage stream consumers, which are notified when streams have new data.

    A subscription called `chat/archive` covers the streams under `chat/`. For Kafka topics and
    PostgreSQL outboxes, see `perdure subscriptions`.
    """


@subscriptions.command()
@click.argument("name", type=identifier)
@click.argument("streams", nargs=-1, required=True)
@click.option(
    "--to", metavar="URL", help="Consumer to call: an HTTP URL or service://Service/handler."
)
@click.option(
    "--wake-stream",
    metavar="NAME",
    help="Write notifications to this stream for consumers to read, instead of calling a URL.",
)
@click.option(
    "--lease",
    metavar="TIME",
    callback=duration,
    help="Replace a consumer that hasn't acknowledged anything for this long.  [default: 30s]",
)
@click.option("--description", help="Description of the subscription.")
@admin_options
def create(
    context: CliContext,
    name: str,
    streams: tuple[str, ...],
    to: str | None,
    wake_stream: str | None,
    lease: int | None,
    description: str | None,
) -> None:
    """Create the subscription NAME, which notifies a consumer of new data in STREAMS.

    STREAMS is a list of names, or a quoted pattern such as `'chat/*'`, or `'**'` for all streams.
    Data that is already in the streams doesn't trigger a notification.
    """
    if bool(to) == bool(wake_stream):
        raise click.UsageError("pass either --to URL or --wake-stream NAME")
    patterns = [each for each in streams if "*" in each]
    if len(patterns) > 1:
        raise click.UsageError(
            "a subscription can have only one pattern: create a subscription for each"
        )
    body: Document = {
        "type": "webhook" if to else "pull-wake",
        "pattern": patterns[0] if patterns else None,
        "streams": [each for each in streams if "*" not in each],
        "webhook": {"url": to} if to else None,
        "wake_stream": wake_stream,
        "description": description,
    }
    if lease is not None:
        body["lease_ttl_ms"] = lease
    document = context.client.request("PUT", path_to(_AT, name), body).document
    context.emit(document, lambda: _show(document))
    print_message(f"To follow its progress, run `perdure streams subscriptions describe {name}`")


@subscriptions.command("list")
@click.option(
    "--limit",
    type=click.IntRange(1, 1000),
    default=100,
    show_default=True,
    help="Maximum number of subscriptions to show.",
)
@click.option("--after", metavar="NAME", help="Start listing after this subscription.")
@admin_options
def list_(context: CliContext, limit: int, after: str | None) -> None:
    """List stream subscriptions and their status."""
    query = {"limit": str(limit)}
    if after is not None:
        query["after"] = after
    document = context.client.get(_AT, query)

    def show() -> None:
        emit_rows(
            rows_of(document, "subscriptions"),
            {
                "SUBSCRIPTION": "name",
                "STREAMS": lambda row: row.get("pattern") or row.get("stream_count"),
                "BEHIND": "behind_count",
                "STATUS": "status",
                "SINCE": "behind_since",
                "CALLS": lambda row: row.get("url") or row.get("wake_stream"),
                "PROBLEM": "problem",
            },
        )
        if missing := document.get("missing"):
            print_message(
                f"Partitions {missing} have no leader, so their subscriptions are not shown."
            )
        if following := document.get("next_after"):
            print_message(f"To see more, pass --after {following}")

    context.emit(document, show)


@subscriptions.command()
@click.argument("name", type=identifier)
@admin_options
def describe(context: CliContext, name: str) -> None:
    """Show a subscription and its consumer's position in each stream."""
    document = context.client.get(path_to(_AT, name))
    context.emit(document, lambda: _show(document))


@subscriptions.command()
@click.argument("name", type=identifier)
@admin_options
def retry(context: CliContext, name: str) -> None:
    """Retry a failed notification immediately instead of waiting for the backoff."""
    context.client.request("POST", path_to(_AT, name, "retry"))
    context.emit(
        {"subscription": name}, lambda: print_message(f"Notifying the consumer of {name}.")
    )


@subscriptions.command()
@click.argument("name", type=identifier)
@admin_options
@confirmed("Remove the subscription {name} and its consumer's positions?")
def remove(context: CliContext, name: str) -> None:
    """Remove a subscription without deleting its streams."""
    context.remove(name, path_to(_AT, name))


def _show(document: Document) -> None:
    emit_facts(
        [
            ("subscription", document.get("name")),
            ("description", document.get("description")),
            ("pattern", document.get("pattern")),
            ("calls", document.get("url")),
            ("wake stream", document.get("wake_stream")),
            ("status", document.get("status")),
            ("consumer", document.get("worker")),
            ("lease ends", document.get("lease_ends_at")),
            ("problem", document.get("problem")),
            ("what to do", document.get("advice")),
            ("streams", document.get("stream_count")),
            ("behind", document.get("behind_count")),
            ("behind since", document.get("behind_since")),
            ("created", document.get("created_at")),
        ]
    )
    if rows := rows_of(document, "streams"):
        click.echo()
        emit_rows(rows, {"STREAM": "name", "LAG": "lag", "CONFIRMED": "acked_offset"})
