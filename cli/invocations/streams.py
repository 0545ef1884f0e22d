"""``perdure streams``: lists, reads and deletes streams, and manages their subscriptions."""

import contextlib
import json
import sys

import click

from perdure.cli.admin_client import Document, path_to, rows_of
from perdure.cli.invocations.stream_subscriptions import subscriptions
from perdure.cli.options import CliContext, CommandGroup, admin_options
from perdure.cli.output import emit_rows, format_json, print_message
from perdure.core.json_escaping import escape_json


@click.group(cls=CommandGroup)
def streams() -> None:
    """Read, delete and subscribe to streams.

    An invocation's stream is named after the invocation's id, and you can also read it with
    `perdure invocations stream`.
    """


@streams.command("list")
@click.argument("prefix", default="")
@click.option(
    "--limit",
    type=click.IntRange(1, 1000),
    default=100,
    show_default=True,
    help="Maximum number of streams to show.",
)
@admin_options
def list_(context: CliContext, prefix: str, limit: int) -> None:
    """List streams that don't belong to an invocation.

    Pass PREFIX to list the streams whose names start with it.
    """
    query = {"prefix": prefix, "limit": str(limit)}
    document = context.client.get("/perdure/streams", query)
    context.emit(document, lambda: _show(document))


@streams.command()
@click.argument("name")
@click.option("--follow", "-f", is_flag=True, help="Keep printing new data as it is written.")
@admin_options
def read(context: CliContext, name: str, follow: bool) -> None:
    """Print the contents of a stream.

    Text messages, such as LLM tokens, are concatenated, and other messages are printed one per
    line. With --json, every message is printed on its own line.
    """
    read_stream(context, name, follow=follow)


@streams.command()
@click.argument("name")
@admin_options
def remove(context: CliContext, name: str) -> None:
    """Delete a stream. Its forks keep the data that they inherited."""
    context.remove(name, path_to("/perdure/streams", name))


streams.add_command(subscriptions)


def read_stream(context: CliContext, name: str, *, follow: bool) -> None:
    """Prints a stream from the start. With ``follow``, it continues until the stream closes."""
    events = context.client.events(
        f"{path_to('/perdure/streams', name)}/events?rewind=true", is_live=follow
    )
    printer = _Printer(is_json=context.as_json)
    for kind, text in events:
        if kind == "rewind":
            printer.say(f"-- rewound: what follows replaces everything after the first {text} --")
        elif kind == "data":
            printer.print(text)
        elif kind == "control":
            control: Document = json.loads(text)
            if control.get("streamClosed"):
                status = control.get("status")
                printer.say(f"-- closed{f': the invocation has {status}' if status else ''} --")
                return
            if control.get("upToDate") and not follow:
                return


class _Printer:
    """Prints a stream's data to stdout, and notices such as rewinds to stderr."""

    def __init__(self, *, is_json: bool) -> None:
        self._is_json = is_json
        self._is_in_line = False

    def print(self, text: str) -> None:
        """Prints the payload of one ``data`` event: a JSON array of messages, or raw text.

        Without ``--json``, string messages such as LLM tokens are concatenated. All other messages
        are printed as JSON, one per line.
        """
        messages: object = None
        if text.startswith("["):
            with contextlib.suppress(ValueError):
                messages = json.loads(text)
        if not isinstance(messages, list):
            self._write(escape_json(text) if self._is_json else text)
            return
        for message in messages:
            if isinstance(message, str) and not self._is_json:
                self._write(message)
            else:
                self._end_line()
                self._write(f"{format_json(message)}\n")

    def say(self, remark: str) -> None:
        """Prints a notice to stderr, starting a new line first if stdout is a terminal."""
        if sys.stdout.isatty():
            self._end_line()
        print_message(remark)

    def _write(self, text: str) -> None:
        if text:
            click.echo(text, nl=False)
            self._is_in_line = not text.endswith("\n")

    def _end_line(self) -> None:
        if self._is_in_line:
            self._write("\n")


def _show(document: Document) -> None:
    emit_rows(
        rows_of(document, "streams"),
        {
            "NAME": "name",
            "TYPE": "content_type",
            "LENGTH": "length",
            "BYTES": "bytes",
            "CLOSED": "is_closed",
            "WRITTEN": "written_at",
        },
    )
    if not document.get("streams"):
        print_message("To read an invocation's stream, run `perdure invocations stream ID`.")
    if document.get("next"):
        print_message("To see more, narrow the prefix or raise --limit.")
