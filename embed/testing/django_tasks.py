"""Makes Django's tasks available in tests, if the project has installed ``perdure.django``."""

import sys
from importlib import import_module
from typing import Any


def load_task_services() -> list[Any]:
    """Returns the services that run the project's tasks and their schedules."""
    return [*import_module("perdure.django.program").load_task_services()] if is_set_up() else []


def find_replaceable_task(original: object) -> Any:
    """Returns a ``ReplaceableTask`` for a Django task, and None for anything else."""
    if not is_set_up() or not isinstance(original, import_module("perdure.django.tasks_api").Task):
        return None
    return import_module("perdure.django.task_stubs").ReplaceableTask(original)


def is_set_up() -> bool:
    """Returns whether Django is ready and ``perdure.django`` is installed."""
    apps = getattr(sys.modules.get("django.apps"), "apps", None)
    return apps is not None and apps.ready and apps.is_installed("perdure.django")
