"""Loads the services that run a project's tasks. Used by workers and the pytest fixture."""

from typing import Any

from django.utils.module_loading import autodiscover_modules
from msgspec.structs import replace

from perdure.django.declarations import pooled_tasks
from perdure.django.execution import DjangoTask, find_separate_queues, service_of
from perdure.django.schedules import declare_schedules


def load_task_services() -> list[Any]:
    """Imports every app's ``tasks`` module, and returns the services for tasks and schedules."""
    autodiscover_modules("tasks")
    declare_schedules()
    services: list[Any] = [DjangoTask, *map(service_of, sorted(find_separate_queues()))]
    pools = {
        f"{entry}:{key}": text
        for path, options in sorted(pooled_tasks.items())
        for key in (path, options.name or path)  # a caller's code may predate the name
        for entry, text in options.pools.metadata
    }
    for service in services:
        handler = service.handlers["run"]
        handler.options = replace(handler.options, metadata=pools or None)
    return services
