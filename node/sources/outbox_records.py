"""Decodes the rows of an outbox table into source records."""

from typing import NamedTuple

import msgspec

from perdure.node.sources.interface import SourceRecord


class Row(NamedTuple):
    """An outbox row as returned by the database."""

    id: int
    created_us: int
    key: str | bytes | None
    input: str | bytes | None
    headers: str | bytes | None
    # If not empty, the reason why the row's text columns couldn't be decoded.
    problem: str = ""


def read_row(row: Row) -> SourceRecord:
    """Converts an outbox row to a source record.

    An invalid row doesn't raise an error. The record's ``problem`` field gives the reason instead.
    """
    headers, problem = tuple[tuple[str, str], ...](), row.problem
    if not row.created_us:
        problem = "its created_at isn't between 1970 and 9999"
    elif not problem:
        try:
            headers = _headers(row.headers)
        except (msgspec.MsgspecError, RecursionError) as error:
            problem = f"its headers can't be read: {error}"
    return SourceRecord(
        f"{row.id}@{row.created_us}",
        row.key.encode() if isinstance(row.key, str) else row.key,
        row.input.encode() if isinstance(row.input, str) else row.input,
        headers,
        row.created_us // 1000,
        problem,
    )


def _headers(text: str | bytes | None) -> tuple[tuple[str, str], ...]:
    """Parses the JSON ``headers`` column, ignoring values that aren't strings."""
    decoded = msgspec.json.decode(text) if text else None
    if not isinstance(decoded, dict):
        return ()
    return tuple((name, value) for name, value in decoded.items() if isinstance(value, str))
