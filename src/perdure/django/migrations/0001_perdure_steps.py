"""Creates the table in which ``once`` steps record their results."""

from functools import partial
from typing import Any

from django.db import migrations, transaction

from perdure.sdk.steps.once.database import TABLE
from perdure.sdk.steps.once.table import create_step_table


def create(_: Any, editor: Any) -> None:
    create_step_table(partial(transaction.atomic, editor.connection.alias))


def remove(_: Any, editor: Any) -> None:
    editor.execute(f"drop table {TABLE}")


class Migration(migrations.Migration):  # type: ignore[misc]  # Django has no types
    """Creates the table directly, because it has no model."""

    # In MySQL, creating a table commits, which would break an enclosing `atomic` block.
    operations = (migrations.RunPython(create, remove, atomic=False),)
