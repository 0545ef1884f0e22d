"""Classifies SQL statements by their effect on a transaction.

This matches keywords rather than parsing the statements, which is enough to catch mistakes.
"""

import re
from collections.abc import Iterator
from typing import Any

_COMMENT = r"/\*.*?\*/|--[^\n]*"
_LITERALS = re.compile(
    rf"{_COMMENT}|(?<!\w)[eE]'(?:[^'\\]|\\.)*'|'[^']*'|(?<![\w$])\$(\w*)\$.*?\$\1\$"
    r'|(?P<name>"[^"]*"|`[^`]*`)',
    re.DOTALL,
)
_MYSQL_LITERALS = re.compile(
    rf"""{_COMMENT}|#[^\n]*|'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|(?P<name>`[^`]*`)""", re.DOTALL
)
_CONTROL = re.compile(
    r"(commit|end|abort|begin(?!\s+not\s+atomic)|start\s+transaction|prepare\s+transaction"
    r"|rollback(?!\s+((work|transaction)\s+)?to\b))\b"
)
_MYSQL_IMPLICIT_COMMIT = re.compile(
    r"((create|drop)(?!\s+(or\s+replace\s+)?temporary\b|\s+prepare\b)|alter|rename|truncate|lock"
    r"|grant|revoke|analyze\s+table|check|optimize|repair|flush|reset|xa|set\b.*\bautocommit)\b",
    re.DOTALL,
)
_WRITE = re.compile(
    r"(insert|update|delete|merge|replace|truncate|create|alter|drop|rename|call|do|load\s+data"
    r'|copy\b(?!\s*\()("[^"]*"|[^"])*?\bfrom'
    r"|(copy\s*\(|with\b.*[()]|explain\b[^)]*\banalyze\b([^()]*\)|\s+verbose)?)\s*"
    r"(insert|update|delete|merge|replace)(?=\s+[\w\"`]))\b",
    re.DOTALL,
)
_BODY = re.compile(r"create\s.*\sbegin\s|begin\s+not\s+atomic\b", re.DOTALL | re.IGNORECASE)
_TARGET = re.compile(
    r"(?:insert|replace|update|delete)\s+(?:(?:low_priority|high_priority|delayed|quick|ignore"
    r"|into|from)\s+)*(?:`?([\w$-]+)`?\.)?`?([\w$-]+)",
    re.IGNORECASE,
)


def to_text(query: Any, connection: Any) -> str:
    """Converts any query object accepted by psycopg or psycopg2 to a SQL string."""
    if hasattr(query, "as_string"):
        query = query.as_string(connection)
    elif hasattr(query, "strings"):  # a template string
        query = "?".join(query.strings)
    return query.decode(errors="replace") if isinstance(query, bytes) else str(query)


def split(sql: str, dialect: str) -> Iterator[str]:
    """Splits ``sql`` into statements, stripping comments and string literals."""
    literals = _MYSQL_LITERALS if dialect == "mysql" else _LITERALS
    bare = literals.sub(lambda found: (found["name"] or " ").replace(";", ""), sql)
    is_in_body = False  # END in a trigger, function or block doesn't end the transaction
    for part in bare.split(";"):
        statement = part.strip()
        if is_in_body:
            is_in_body = statement.lower() != "end"
        elif statement:
            is_in_body = _BODY.match(statement) is not None
            yield statement


def find_control(statement: str, dialect: str) -> str | None:
    """Detects a statement that begins or ends a transaction.

    Returns the first keyword of such a statement in uppercase, or None for any other statement.
    Statements that cause an implicit commit in MySQL count too.
    """
    statement = statement.lower()
    if _CONTROL.match(statement) or (
        dialect == "mysql" and _MYSQL_IMPLICIT_COMMIT.match(statement)
    ):
        return statement.split(maxsplit=1)[0].upper()
    return None


def is_write(statement: str) -> bool:
    return _WRITE.match(statement.lower()) is not None


def find_target(statement: str) -> tuple[str | None, str] | None:
    """Finds the first table that a MySQL statement writes to.

    Returns ``(schema, table)``, or None if no write is recognized. ``schema`` is None if the
    table's name isn't qualified.
    """
    found = _TARGET.match(statement)
    return (found[1], found[2]) if found else None
