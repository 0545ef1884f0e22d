"""Output of commands: data to stdout as a table or JSON, messages to stderr.

Text from a node is printed without control characters.
"""

import json
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TypeVar

import click

from perdure.core.colours import are_colours_allowed
from perdure.core.escaping import escape

Row = TypeVar("Row", bound=Mapping[str, object])
Columns = Mapping[str, str | Callable[[Row], object]]
"""By title, a field of the objects in a table, or a function that returns the cell."""

_FACT_LINES_MAX = 6
_IS_CUT = "Long values were truncated. Use --json to see them in full."


def plain(value: object) -> str:
    """Formats a value as one line without control characters. None becomes an empty text."""
    if value is None:
        return ""
    if isinstance(value, bool):
        return "yes" if value else "no"
    text = (
        value if isinstance(value, str) else json.dumps(value) if _is_nested(value) else f"{value}"
    )
    return escape(text)


def style(text: str, colour: str | None = None, *, bold: bool = False) -> str:
    """Adds codes for a terminal to a text. ``click.echo`` removes them for other programs."""
    return click.style(text, fg=colour, bold=bold) if are_colours_allowed() else text


def emit_json(document: object) -> None:
    """Prints data as JSON to stdout."""
    click.echo(json.dumps(document, indent=2, ensure_ascii=False))


def emit_table(
    columns: Sequence[str], rows: Iterable[Sequence[object]], cell_width_max: int | None = None
) -> None:
    """Prints a table to stdout, with a line for each row.

    On a terminal, long cells are cut so that rows fit. Other programs get them whole, or cut to
    ``cell_width_max``.
    """
    from perdure.cli.table_layout import Table, align, cut, fit

    table: Table = [list(columns), *([plain(value) for value in row] for row in rows)]
    shown = table if cell_width_max is None else cut(table, cell_width_max)
    if sys.stdout.isatty():
        import shutil  # a node prints no table

        line_width = shutil.get_terminal_size().columns
        shown = fit(shown, line_width)
        header, *lines = align(shown, line_width)
    else:
        header, *lines = align(shown)
    click.echo(style(header, bold=True))
    for line in lines:
        click.echo(line)
    if shown != table:
        print_message(_IS_CUT)


def emit_rows(rows: Iterable[Row], columns: Columns[Row]) -> None:
    """Prints a table to stdout, with a line for each JSON object."""
    emit_table(
        list(columns),
        (
            [row.get(cell) if isinstance(cell, str) else cell(row) for cell in columns.values()]
            for row in rows
        ),
    )


def emit_facts(facts: Iterable[tuple[str, object]]) -> None:
    """Prints a line for each fact to stdout, and leaves out unknown ones.

    On a terminal, values of many lines are cut.
    """
    from perdure.cli.table_layout import Table, cut

    given = ((name, value) for name, value in facts if value not in (None, "", [], {}))
    known: Table = [[name, plain(value)] for name, value in given]
    width = max((len(name) for name, _ in known), default=0)
    shown = known
    if sys.stdout.isatty():
        import shutil

        shown = cut(known, _FACT_LINES_MAX * shutil.get_terminal_size().columns - width)
    for name, value in shown:
        click.echo(f"{name:<{width}}  {value}")
    if shown != known:
        print_message(_IS_CUT)


def print_message(message: str) -> None:
    """Prints a message for people to stderr."""
    click.echo(message, err=True)


def print_warning(message: str) -> None:
    """Prints a warning to stderr."""
    print_message(f"{style('warning:', 'yellow', bold=True)} {plain(message)}")


def print_error(
    message: str, code: str | None = None, where: str | None = None, advice: str | None = None
) -> None:
    """Prints an error to stderr: its cause, its place, and the next step."""
    label = style("error:", colour="red", bold=True)
    print_message(f"{label} {f'[{code}] ' if code else ''}{plain(message)}")
    if where:
        print_message(f"  where: {plain(where)}")
    if advice:
        print_message(f"  next:  {advice}")


def _is_nested(value: object) -> bool:
    return isinstance(value, dict | list)
