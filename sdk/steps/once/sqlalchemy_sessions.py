"""Operations on SQLAlchemy sessions and connections, for ``once`` steps and the outbox.

Unlike the adapter for ``once`` steps, this module adds no event listeners when it is imported.
"""

import sys
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import scoped_session

from perdure.sdk.steps.once.database import Result
from perdure.sdk.steps.once.proxies import unwrap


def unscoped(opened: Any) -> Any:
    """Returns the session or connection behind a scoped session or a proxy, or else ``opened``."""
    extension = sys.modules.get("sqlalchemy.ext.asyncio")  # it can't be imported without greenlet
    kinds = (scoped_session, extension.async_scoped_session) if extension else (scoped_session,)
    return unwrap(opened.registry() if isinstance(opened, kinds) else opened, "in_transaction")


def find_bind(session: Any, table: str) -> Any:
    """Returns the engine or connection that a session writes to, or None if that is ambiguous."""
    try:
        # A dummy write makes a session with read/write routing choose its primary database.
        return session.get_bind(clause=sa.update(sa.table(table)))
    except sa.exc.UnboundExecutionError:
        attributes = vars(session)  # SQLAlchemy 2.0 keeps `binds` private
        binds = {*attributes.get("binds", attributes.get("_Session__binds", {})).values()}
    return binds.pop() if len(binds) == 1 else None


def execute(connection: Any, statement: str, values: tuple[Any, ...]) -> Result:
    """Runs a SQL statement with ``{}`` placeholders for ``values``."""
    names = [f"value{number}" for number in range(len(values))]
    filled = statement.format(*(f":{name}" for name in names)) if values else statement
    result = connection.execute(sa.text(filled), dict(zip(names, values, strict=True)))
    return Result(result.all(), 0) if result.returns_rows else Result([], result.rowcount)
