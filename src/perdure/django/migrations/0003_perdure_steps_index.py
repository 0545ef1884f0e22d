"""Indexes ``perdure_steps`` by ``created_at``, so that old rows can be pruned efficiently.

Only tables created by release 0.5.0 lack this index.
"""

from functools import partial
from typing import Any

from django.db import migrations, transaction

from perdure.sdk.steps.once.database import TABLE
from perdure.sdk.steps.once.table import INDEX, create_step_table


def create(_: Any, editor: Any) -> None:
    if editor.connection.vendor == "postgresql" and editor.connection.get_autocommit():
        # Build the index concurrently, so that running steps can still commit.
        editor.execute(f"create index concurrently if not exists {INDEX} on {TABLE} (created_at)")
    else:
        create_step_table(partial(transaction.atomic, editor.connection.alias))


class Migration(migrations.Migration):  # type: ignore[misc]  # Django has no types
    """Adds the index. Reversing leaves it in place, because the first migration creates it too."""

    atomic = False
    dependencies = (("perdure", "0002_perdure_outbox"),)
    operations = (migrations.RunPython(create, migrations.RunPython.noop),)
