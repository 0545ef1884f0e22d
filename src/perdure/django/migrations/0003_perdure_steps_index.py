"""Adds the index for pruning to a table ``perdure_steps`` that release 0.5.0 has created."""

from functools import partial
from typing import Any

from django.db import migrations, transaction

from perdure.sdk.api.once.database import TABLE
from perdure.sdk.api.once.table import INDEX, create_step_table


def create(_: Any, editor: Any) -> None:
    if editor.connection.vendor == "postgresql" and editor.connection.get_autocommit():
        # Steps continue to commit while this runs.
        editor.execute(f"create index concurrently if not exists {INDEX} on {TABLE} (created_at)")
    else:
        create_step_table(partial(transaction.atomic, editor.connection.alias))


class Migration(migrations.Migration):  # type: ignore[misc]  # Django has no types
    """Reversing it keeps the index, which the first migration also creates in a new table."""

    atomic = False
    dependencies = (("perdure", "0002_perdure_outbox"),)
    operations = (migrations.RunPython(create, migrations.RunPython.noop),)
