"""Creates the transactional outbox table. Does nothing on databases other than PostgreSQL."""

from typing import Any

from django.db import migrations

from perdure.sdk.outbox.statements import TABLE, create_statements


def create(_: Any, editor: Any) -> None:
    if editor.connection.vendor == "postgresql":
        for statement in create_statements(TABLE, "postgresql"):
            editor.execute(statement)


def remove(_: Any, editor: Any) -> None:
    if editor.connection.vendor == "postgresql":
        editor.execute("drop table perdure_outbox")


class Migration(migrations.Migration):  # type: ignore[misc]  # Django has no types
    """Creates the table with SQL, because it has no model. See docs/postgres.md for its columns."""

    dependencies = (("perdure", "0001_perdure_steps"),)
    operations = (migrations.RunPython(create, remove),)
