"""Creates the transactional outbox table. Does nothing on databases other than PostgreSQL."""

from typing import Any

from django.db import migrations

_CREATE = """
create table if not exists perdure_outbox (
  id bigint generated always as identity primary key,
  handler text not null,
  key text,
  input json,
  headers json,
  created_at timestamptz not null default clock_timestamp()
)
"""
_INDEX = "create index if not exists perdure_outbox_handler_id_idx on perdure_outbox (handler, id)"


def create(_: Any, editor: Any) -> None:
    if editor.connection.vendor == "postgresql":
        editor.execute(_CREATE)
        editor.execute(_INDEX)


def remove(_: Any, editor: Any) -> None:
    if editor.connection.vendor == "postgresql":
        editor.execute("drop table perdure_outbox")


class Migration(migrations.Migration):  # type: ignore[misc]  # Django has no types
    """Creates the table with SQL, because it has no model. See docs/postgres.md for its columns."""

    dependencies = (("perdure", "0001_perdure_steps"),)
    operations = (migrations.RunPython(create, remove),)
