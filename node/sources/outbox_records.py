"""Decodes the rows of an outbox table into source records."""

from typing import NamedTuple

import msgspec

from perdure.node.sources.interface import SourceRecord
from perdure.proto.outbox import (
    OPTIONS,
    RESERVED_PREFIXES,
    SendOptions,
    decode_headers,
    is_option_header,
)
from perdure.proto.withheld_headers import WITHHELD_HEADER

UNREADABLE_HEADERS = "its headers can't be read"
"""The start of the reason for a row that was parked without its headers, in any release."""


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
    try:
        headers = decode_headers(row.headers)
    except (msgspec.MsgspecError, RecursionError, UnicodeError) as error:
        problem = problem or f"{UNREADABLE_HEADERS}: {error}"
    if not row.created_us:
        problem = "its created_at isn't between 1970 and 9999"
    return SourceRecord(
        f"{row.id}@{row.created_us}",
        row.key.encode() if isinstance(row.key, str) else row.key,
        row.input.encode() if isinstance(row.input, str) else row.input,
        headers,
        row.created_us // 1000,
        problem,
    )


def read_send(record: SourceRecord) -> tuple[SourceRecord, SendOptions]:
    """Returns a row with the input and headers that its handler receives, and the row's options.

    This is separate from ``read_row``, so that a parked row retains its options.

    Raises:
        ValueError: The options are invalid.
    """
    headers, options, value = [], SendOptions(), record.value
    try:
        for name, text in record.headers:
            if name == OPTIONS:
                options = msgspec.json.decode(text, type=SendOptions)
            elif is_option_header(name.lower()):
                headers.append((name.lower(), text))
            elif name == WITHHELD_HEADER or not name.lower().startswith(RESERVED_PREFIXES):
                headers.append((name, text))
        if options.is_base64:
            value = msgspec.json.decode(value or b"", type=bytes)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(f"its options are invalid, or need a newer release: {error}") from error
    return msgspec.structs.replace(record, value=value, headers=tuple(headers)), options
