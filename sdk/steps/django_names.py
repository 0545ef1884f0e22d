"""The private and undocumented names of Django and asgiref that perdure relies on."""

import sys
from functools import cache

from perdure.core.private_names import Library, require_names

_CONNECTION = "django.db.backends.base.base"

TRANSACTIONS = Library(
    "django",
    "5.2.20",
    (
        f"{_CONNECTION}#atomic_blocks",
        f"{_CONNECTION}#execute_wrappers",
        f"{_CONNECTION}#in_atomic_block",
        f"{_CONNECTION}#needs_rollback",
        f"{_CONNECTION}#run_commit_hooks_on_set_autocommit_on",
        f"{_CONNECTION}#run_on_commit",
        f"{_CONNECTION}#savepoint_ids",
        f"{_CONNECTION}#savepoint_state",
        f"{_CONNECTION}:BaseDatabaseWrapper.make_cursor",
        f"{_CONNECTION}:BaseDatabaseWrapper.make_debug_cursor",
        f"{_CONNECTION}:BaseDatabaseWrapper.run_and_clear_commit_hooks",
        "django.db.transaction#_from_testcase",
    ),
)
LOCALS = Library(
    "asgiref",
    "3.14.0",
    ("asgiref.local:_Storage.data", "asgiref.local:_Storage.thread_id"),
    since=(3, 14),
)
TIME_ZONES = Library("django", "5.2.20", ("django.utils.timezone:_active",))
TESTS = Library(
    "django",
    "5.2.20",
    (
        "django.conf#_wrapped",
        "django.conf#default_settings",
        f"{_CONNECTION}#_thread_ident",
        f"{_CONNECTION}:BaseDatabaseWrapper._close",
        f"{_CONNECTION}:BaseDatabaseWrapper._commit",
        f"{_CONNECTION}:BaseDatabaseWrapper._rollback",
        f"{_CONNECTION}:BaseDatabaseWrapper._set_autocommit",
        f"{_CONNECTION}#_start_transaction_under_autocommit",
        "django.test.utils#saved_data",
        "django.test.utils:_TestState",
        "django.utils.connection#_connections",
    ),
)


def is_test_runner() -> bool:
    """Returns whether this process may run Django's tests, without relying on a private name."""
    return "pytest_django" in sys.modules or sys.argv[1:2] == ["test"]


@cache
def require_test_names() -> None:
    """Fails if tests couldn't be isolated, in which case they would reach real servers."""
    require_names("perdure's isolation of tests", TRANSACTIONS, TESTS)
