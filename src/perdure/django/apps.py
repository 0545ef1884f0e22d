"""The app ``perdure.django`` as Django lists it."""

from importlib import import_module

from django.apps import AppConfig
from django.core import checks


class PerdureConfig(AppConfig):  # type: ignore[misc]  # Django has no types
    """Gives the app a label that says whose tables and migrations these are."""

    name = "perdure.django"
    label = "perdure"

    def ready(self) -> None:
        """Registers the checks of task backends, which come with the module for tasks."""
        import_module("perdure.django.tasks_api")
        checks.register(_check_schedules)


def _check_schedules(**_: object) -> list[object]:
    return [*import_module("perdure.django.schedules").check_schedules()]
