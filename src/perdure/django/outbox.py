"""The transactional outbox for tasks.

A task is inserted into the project's database as part of the caller's transaction, so a crash after
the commit can't lose it. The server reads each committed row (see docs/postgres.md) and invokes
``DjangoOutbox``, which sends the task with its usual delay, priority, queue and ID.
"""

from contextlib import closing
from datetime import datetime
from importlib.util import find_spec
from typing import Any

import msgspec
from django.core.exceptions import ImproperlyConfigured
from django.db import Error, connections

from perdure.django.execution import Enqueued, call_options, seconds_until, service_of
from perdure.sdk.api.context import now
from perdure.sdk.api.handlers import Workflow, handler
from perdure.sdk.api.unique import Unique
from perdure.sdk.outbox.statements import TABLE as TABLE

PROPERTIES = frozenset(
    {
        *("host", "hostaddr", "port", "dbname", "user", "password", "target_session_attrs"),
        *("sslmode", "sslrootcert", "sslcert", "sslkey"),
    }
)
"""The connection parameters that are passed from Django's settings to the server."""
_FILES = ("service", "passfile")
"""Database options that refer to a local file of connection parameters."""
_FIND_SCHEMAS = """
    select nspname, pg_table_is_visible(pg_class.oid)
    from pg_catalog.pg_class join pg_catalog.pg_namespace on pg_namespace.oid = relnamespace
    where relname = %s and relkind in ('r', 'p')
"""
_schemas = dict[tuple[str, ...], str]()


class Entry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An enqueued task that hasn't reached its queue yet. Outbox rows store this as JSON."""

    path: str  # or the task's name, if it has one
    # The idempotency key, from which the task's ID is derived.
    number: str
    call: Enqueued
    # Stored rather than looked up, because the task's ID depends on it and settings can change.
    separate_queue: str | None = None
    context: dict[str, str] = {}  # Headers that carry the context variables captured at `enqueue`.
    # Stored because the worker that forwards the task may be running another version of it.
    unique: Unique | None = None

    @property
    def handler(self) -> Any:
        return service_of(self.separate_queue)(self.path).run

    def options_at(self, now: datetime) -> dict[str, Any]:
        """Returns the keyword arguments for ``using``, to send the task at the given time."""
        options = call_options(self.path, self.call, self.unique)
        delay_s = seconds_until(self.call.run_after, now)
        return {**options, "idempotency_key": self.number, "delay": delay_s}

    def forward(self) -> None:
        """Sends the task from a handler, deducting the time that it has spent in the outbox."""
        moment, call = now(), self.call
        options = self.options_at(moment)
        if "deadline" in options:
            starts = call.enqueued_at, call.run_after or call.enqueued_at
            options["deadline"] -= min(seconds_until(moment, start) for start in starts)
        self.handler.using(**options).send(self.call)


class DjangoOutbox(Workflow, elsewhere=True):
    """Forwards a task from the outbox to its queue.

    The workflow is keyed by the task's ID, so each task is forwarded only once.
    """

    @handler
    async def run(self, entry: Entry) -> None:
        """Sends the task with its priority, and with what remains of its delay and deadline."""
        entry.forward()


HANDLER = f"{DjangoOutbox.service_name}/run"


def insert(database: str, target: str, key: str, content: str, headers: str | None) -> None:
    """Inserts a row into the outbox table, as part of the current transaction.

    After the commit, the server calls the handler ``target`` (``"Service/handler"``) on the object
    or workflow ``key``, with the JSON in ``content`` as its input.
    """
    if problem := find_problem(database):
        raise ImproperlyConfigured(f"{problem[0]}. {problem[1]}")
    table = table_of(database)
    statement = f"insert into {table} (handler, key, input, headers) values (%s, %s, %s, %s)"
    with connections[database].cursor() as cursor:
        cursor.execute(statement, [target, key, content, headers])


def find_schema(database: str) -> str | None:
    """Returns the PostgreSQL schema containing the outbox table, or None if there is no table.

    The lookup follows the ``search_path`` that a new connection would have. Django and the server
    then both use the schema-qualified name, so they agree on the table even if their search paths
    differ.
    """
    known = connections[database]
    key = (database, *(str(known.settings_dict[each]) for each in ("HOST", "PORT", "NAME")))
    if key not in _schemas:
        found = _list_schemas(known)
        if found and [*found.values()] != [True]:  # this session may have changed its path
            with closing(connections.create_connection(database)) as new:
                found = _list_schemas(new)
        if True not in found.values():
            return None
        _schemas[key] = next(name for name, is_visible in found.items() if is_visible)
    return _schemas[key]


def _list_schemas(connection: Any) -> dict[str, bool]:
    """Finds the schemas that contain an outbox table.

    Each schema maps to True if ``search_path`` resolves to its table, and to False otherwise.
    """
    with connection.cursor() as cursor:
        cursor.execute(_FIND_SCHEMAS, [TABLE])
        return dict(cursor.fetchall())


def table_of(database: str) -> str:
    """Returns the outbox table's schema-qualified name, escaped for use in parameterized SQL."""
    schema = find_schema(database)
    if schema is None:
        raise ImproperlyConfigured(
            f"{place_of(database)} has no table {TABLE}. Run `manage.py migrate`."
        )
    quoted = schema.replace('"', '""').replace("%", "%%")
    return f'"{quoted}".{TABLE}'


def find_problem(database: str) -> tuple[str, str] | None:
    """Checks that the database's settings allow an outbox.

    It must be PostgreSQL, and must not rely on local files for its connection parameters. Returns
    an ``(error, hint)`` pair, or None if the settings are fine.
    """
    known, place = connections[database], place_of(database)
    if known.vendor != "postgresql":
        return (
            f"'outbox' needs PostgreSQL, and {place} is {known.display_name}",
            "Remove 'outbox' to send tasks right after the commit.",
        )
    for each in _FILES:
        if each in known.settings_dict["OPTIONS"]:
            return (
                f"'outbox' can't use {each!r} in {place}, because that option relies on a local "
                "file",
                "Set HOST, NAME, USER and PASSWORD instead.",
            )
    return None


def find_lack(database: str) -> tuple[str, str] | None:
    """Checks the prerequisites for the server to read the outbox.

    The server needs psycopg 3, an existing table, and a schema name that it can use in a URL.
    Returns a ``(warning, hint)`` pair for ``manage.py check``, or None if nothing is missing or the
    database can't be queried.
    """
    if find_spec("psycopg") is None:
        return (
            "the server needs psycopg 3 to read the outbox",
            "Install perdure's `postgres` extra.",
        )
    try:
        schema = find_schema(database)
    except Error:  # the database may be unavailable, for example during an image build
        return None
    if schema is None:
        return f"{place_of(database)} has no table {TABLE}", "Run `manage.py migrate`."
    if not set("./?#").isdisjoint(schema):
        return (
            f"the server can't read a table in the schema {schema!r}",
            "Use a schema without '.', '/', '?' or '#' in its name.",
        )
    return None


def place_of(database: str) -> str:
    """Formats a database alias for error messages, as in ``DATABASES['default']``."""
    return f"DATABASES[{database!r}]"


def properties_of(database: str) -> dict[str, str]:
    """Returns the connection parameters that the server needs for the given database alias."""
    found: dict[str, Any] = connections[database].get_connection_params()
    return {name: str(text) for name, text in found.items() if name in PROPERTIES and text}
