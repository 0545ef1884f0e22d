"""``perdure state``: shows and changes the state of virtual objects and workflows."""

import base64
import json

import click

from perdure.cli.admin_client import Document, path_to, rows_of
from perdure.cli.options import (
    CliContext,
    CommandGroup,
    admin_options,
    confirm,
    confirm_option,
    confirmed,
    pairs,
)
from perdure.cli.output import SHAPE, emit_rows, print_message

_ACCEPTED = (
    "Accepted. The change will be applied once the object's running exclusive calls have finished."
)


@click.group(cls=CommandGroup)
def state() -> None:
    """View and edit the state of virtual objects and workflows.

    An object's state can't change while an exclusive call is running.
    """


@state.command()
@click.argument("service")
@click.argument("key")
@click.argument("name", required=False)
@admin_options
def get(context: CliContext, service: str, key: str, name: str | None) -> None:
    """Show the state of the object KEY of SERVICE.

    Pass NAME to print only that entry's raw value.
    """
    document = _read(context, service, key)
    rows = rows_of(document, "entries")
    if name is not None:
        rows = [row for row in rows if row.get("name") == name]
        if not rows:
            raise click.ClickException(f"{service}/{key} has no state entry {name!r}")
        if not _has_value(rows[0]):
            raise click.ClickException(
                f"the state entry {name!r} of {service}/{key} is too large to show"
            )

    def show() -> None:
        if name is not None:
            click.echo(_value(rows[0]), nl=False)
        else:
            emit_rows(rows, {"NAME": "name", "BYTES": "size", "VALUE": _shown})

    context.emit({**document, "entries": rows}, show)


@state.command()
@click.argument("service")
@click.argument("key")
@click.option(
    "--set",
    "values",
    multiple=True,
    metavar="NAME=JSON",
    callback=pairs,
    help="Set NAME to a JSON value. May be repeated.",
)
@click.option(
    "--set-text",
    "texts",
    multiple=True,
    metavar="NAME=TEXT",
    callback=pairs,
    help="Set NAME to raw text, without JSON quotes. May be repeated.",
)
@click.option("--unset", multiple=True, metavar="NAME", help="Remove NAME. May be repeated.")
@click.option(
    "--force",
    is_flag=True,
    help="Skip the type check, and overwrite the whole state once the running calls have finished.",
)
@confirm_option
@admin_options
def edit(
    context: CliContext,
    service: str,
    key: str,
    values: dict[str, str],
    texts: dict[str, str],
    unset: tuple[str, ...],
    force: bool,
    yes: bool,
) -> None:
    """Set or remove entries in the state of the object KEY of SERVICE.

    Other entries are left unchanged. The command fails without changing anything if a value has
    the wrong type, if a call changes one of these entries first, or if the object stays locked for
    three seconds.
    """
    for name, text in values.items():
        try:
            json.loads(text, parse_constant=_refuse_constant)
        except ValueError as error:
            raise click.UsageError(
                f"--set {name}: the value is not valid JSON ({error}). For plain text, use "
                "--set-text"
            ) from error
    if not values and not texts and not unset:
        raise click.UsageError("pass at least one of --set, --set-text and --unset")
    document = _read(context, service, key)
    if document.get("is_partial"):
        raise click.ClickException(f"the state of {service}/{key} is too large to edit")
    found = {str(row.get("name")): _value(row) for row in rows_of(document, "entries")}
    expected = {name: found.get(name) for name in (*unset, *values, *texts)}
    for name in unset:
        if found.pop(name, None) is None:
            raise click.ClickException(f"{service}/{key} has no state entry {name!r}")
    for name in values | texts:
        if SHAPE.search(found.get(name, b"").decode(errors="replace")):
            raise click.ClickException(
                f"the state entry {name!r} has Python types, such as decimals or dates, that this "
                f"edit would lose. Edit it in the web UI, or add --unset {name} to replace it"
            )
    found |= {name: text.encode() for name, text in (values | texts).items()}
    confirm(f"Change {', '.join([*values, *texts, *unset])} of {service}/{key}?", yes)
    if force:
        _replace(context, service, key, found)
    else:
        _change(context, service, key, found, expected)


@state.command()
@click.argument("service")
@click.argument("key")
@admin_options
@confirmed("Remove all state of {service}/{key}?")
def clear(context: CliContext, service: str, key: str) -> None:
    """Delete all state of the object KEY of SERVICE."""
    _replace(context, service, key, {})


def _refuse_constant(name: str) -> None:
    """Rejects NaN and Infinity, which Python's parser accepts but services can't decode."""
    raise ValueError(f"{name} is not allowed in JSON")


def _read(context: CliContext, service: str, key: str) -> Document:
    return context.client.get(path_to("/perdure/state", service, key))


def _change(
    context: CliContext,
    service: str,
    key: str,
    values: dict[str, bytes],
    expected: dict[str, bytes | None],
) -> None:
    """Gives the entries in ``expected`` their new ``values``, unless they have changed."""
    body: Document = {
        "values": {name: _encoded(values.get(name)) for name in expected},
        "expected": {name: _encoded(value) for name, value in expected.items()},
    }
    outcome = context.client.request(
        "PATCH", path_to("/perdure/state", service, key), body
    ).document
    message = f"Changed the state of {service}/{key}."
    if blocked := outcome.get("blocked_invocation"):
        entry = outcome["blocked_entry"]
        message += (
            " The running call has recorded the old value. To let it read the new one, run:\n"
            f"  perdure invocations rerun {blocked} --interrupt --from-entry {entry}"
        )
    document = {"service": service, "key": key, "names": sorted(values), **outcome}
    context.emit(document, lambda: print_message(message))


def _replace(context: CliContext, service: str, key: str, values: dict[str, bytes]) -> None:
    new_state = {name: _encoded(value) for name, value in values.items()}
    body: Document = {"object_key": key, "new_state": new_state}
    context.client.request("POST", path_to("/services", service, "state"), body)
    document = {"service": service, "key": key, "names": sorted(values)}
    context.emit(document, lambda: print_message(_ACCEPTED))


def _value(row: Document) -> bytes:
    text = row.get("value")
    if isinstance(text, str):
        return text.encode()
    return base64.b64decode(str(row.get("value_base64", "")))


def _has_value(row: Document) -> bool:
    return "value" in row or "value_base64" in row


def _shown(row: Document) -> object:
    if not _has_value(row):
        return "(omitted)"
    return row["value"] if "value" in row else f"base64 {row['value_base64']}"


def _encoded(value: bytes | None) -> str | list[int] | None:
    """Encodes a state value for the admin API: as a string if it is UTF-8, else as a byte list.

    Strings are preferred because a JSON array of bytes is up to four times larger.
    """
    if value is None:
        return None
    try:
        return value.decode()
    except UnicodeDecodeError:
        return list(value)
