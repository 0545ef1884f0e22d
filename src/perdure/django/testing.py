"""Support for a Django project's tests. See docs/python/django.md."""

import json
import os
import sys
from collections.abc import Mapping
from functools import partial
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError
from django.db import connections, router, transaction

from perdure.sdk.steps import django_tests
from perdure.sdk.steps.django_tests import find_real_databases, identify_database, is_django_test
from perdure.sdk.steps.once.database import TABLE
from perdure.sdk.steps.once.table import create_step_table
from perdure.sdk.steps.step_process import real_processes as real_processes

_PYTEST_PLUGIN = "perdure.embed.testing.plugin"


def holds_calls(options: Mapping[str, Any]) -> bool:
    """Returns whether a backend should collect calls instead of sending them.

    Calls are collected during tests, unless the ``send_in_tests`` option is true. Under plain
    pytest, that option defaults to true if ``url`` is set. Under Django's test runner or
    pytest-django, it must be enabled explicitly, because the server's workers don't use the test
    databases.
    """
    if options.get("send_in_tests"):
        return False
    is_asked = "url" in options and "send_in_tests" not in options
    return is_django_test() or (_PYTEST_PLUGIN in sys.modules and not is_asked)


def note_real_databases() -> None:
    """Records which databases are the real ones, before the test runner swaps in test databases.

    The list is stored in an environment variable, so that ``check_worker`` can read it in
    subprocesses.
    """
    databases = [
        identify_database(database)
        for database in settings.DATABASES.values()
        if database.get("NAME") not in (None, "", ":memory:", database.get("TEST", {}).get("NAME"))
    ]
    os.environ.setdefault(django_tests.REAL_DATABASES_VARIABLE, json.dumps(databases))


def check_command() -> None:
    """Prevents tests from running ``manage.py perdure`` unsafely.

    In the test process itself, this raises ``CommandError``, because the command would replace that
    process. In a test's subprocess, it raises ``ImproperlyConfigured`` if the settings point to the
    real database.
    """
    if is_django_test():
        raise CommandError("A test can't run this command. Use `Durable` or `Embedded` instead.")
    check_worker()


def check_worker() -> None:
    """Raises ``ImproperlyConfigured`` if a test's subprocess would use the real database."""
    if is_django_test() or django_tests.sends_in_tests():
        return
    for database in settings.DATABASES.values():
        if identify_database(database) in find_real_databases():
            raise ImproperlyConfigured(
                f"This process was started by a test, but would use the real database "
                f"{database['NAME']}. Give it settings that point to the test database."
            )


def reset_step_table(sender: Any, using: str, **_: Any) -> None:
    """A ``post_migrate`` receiver that gives a test database an empty ``perdure_steps`` table.

    ``once`` steps record their results in this table. It has no model, so Django doesn't flush it
    between tests, and doesn't create it if migrations are disabled.
    """
    first = next(config for config in apps.get_app_configs() if config.models_module)
    connection = connections[using]
    is_real = identify_database(connection.settings_dict) in find_real_databases()
    # Django sends `post_migrate` once for each app with models, so act only on the first.
    if sender is first and is_django_test() and not is_real:
        if TABLE in connection.introspection.table_names():
            with connection.cursor() as cursor:
                cursor.execute(f"delete from {TABLE}")
        elif router.allow_migrate(using, "perdure"):
            create_step_table(partial(transaction.atomic, using))
