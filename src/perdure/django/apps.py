"""The Django app configuration for ``perdure.django``."""

from importlib import import_module

from django.apps import AppConfig
from django.core import checks
from django.db.models.signals import post_migrate

from perdure.core.private_names import require_names
from perdure.sdk.steps.django_names import LOCALS, TIME_ZONES, TRANSACTIONS, is_test_runner


class PerdureConfig(AppConfig):  # type: ignore[misc]  # Django has no types
    """The app's configuration. It sets ``label``, which would otherwise default to ``django``."""

    name = "perdure.django"
    label = "perdure"

    def ready(self) -> None:
        """Registers the system checks, and sets up test support under a test runner."""
        require_names(self.name, TRANSACTIONS, LOCALS, TIME_ZONES)
        import_module("perdure.django.tasks_api")
        checks.register(_check_schedules)
        if is_test_runner():
            from perdure.django.testing import note_real_databases, reset_step_table

            note_real_databases()
            post_migrate.connect(reset_step_table)


def _check_schedules(**_: object) -> list[object]:
    return [*import_module("perdure.django.schedules").check_schedules()]
