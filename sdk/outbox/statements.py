"""The SQL that creates and fills an outbox table, for ``Outbox`` and for Django."""

import re
from collections.abc import Mapping

from perdure.proto.outbox import OPTIONS, SendOptions, encode_headers

TABLE = "perdure_outbox"
IDEMPOTENCY_KEY = f"headers -> '{OPTIONS}' ->> 'idempotency_key'"
"""The PostgreSQL expression for a row's idempotency key."""
_CREATE = """create table if not exists {table} (
    id {id} primary key,
    handler text not null,
    key text,
    input {json},
    headers {json},
    created_at timestamptz not null default (clock_timestamp())
)"""


def split_table(table: str) -> tuple[str | None, str]:
    """Parses ``table`` or ``schema.table``, and raises ``ValueError`` for anything else."""
    if not (match := re.fullmatch(r"(?:([\w-]+)\.)?([\w-]+)", table)):
        raise ValueError(
            f"{table!r} is not a valid outbox table: write `table` or `schema.table`, using "
            "letters, digits, underscores and hyphens"
        )
    return match[1], match[2]


def quote_table(table: str) -> str:
    return ".".join(f'"{part}"' for part in split_table(table) if part)


def index_of(table: str) -> str:
    """Returns the name that PostgreSQL would choose for the table's index."""
    return f"{split_table(table)[1]}_handler_id_idx"


def create_statements(table: str, dialect: str) -> tuple[str, str]:
    """Returns the statements that create the table and its index, unless they exist."""
    quoted, id, json = quote_table(table), "bigint generated always as identity", "json"
    if dialect == "sqlite":  # which would convert the numbers in a `json` column
        id, json = "integer", "text"
    return (
        _CREATE.format(table=quoted, id=id, json=json),
        f'create index if not exists "{index_of(table)}" on {quoted} (handler, id)',
    )


def insert_statement(quoted_table: str, dialect: str) -> str:
    """Returns the statement that inserts a row, with a ``{}`` for each of its four values."""
    start = f"insert into {quoted_table} (handler, key, input, headers"
    if dialect == "sqlite":  # which has no clock_timestamp()
        return start + ", created_at) values ({}, {}, {}, {}, current_timestamp)"
    # As text, the values bypass any JSON encoder that the application has given its driver.
    json = "cast(cast({} as text) as json)"
    return f"{start}) values ({{}}, {{}}, {json}, {json})"


def headers_with_key(headers: Mapping[str, str], idempotency_key: str) -> str:
    """Returns the ``headers`` column for a row that has an idempotency key."""
    return encode_headers(headers, SendOptions(idempotency_key=idempotency_key))
