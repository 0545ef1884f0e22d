"""Loads the services that run a project's tasks. Used by workers and the pytest fixture."""

from typing import Any

from django.utils.module_loading import autodiscover_modules

from perdure.django.execution import DjangoTask, find_separate_queues, service_of
from perdure.django.schedules import declare_schedules


def load_task_services() -> list[Any]:
    """Imports every app's ``tasks`` module, and returns the services for tasks and schedules."""
    autodiscover_modules("tasks")
    declare_schedules()
    return [DjangoTask, *map(service_of, sorted(find_separate_queues()))]
