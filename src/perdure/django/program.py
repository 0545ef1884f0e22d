"""Loads the services that run a project's tasks. Used by workers and the pytest fixture."""

from typing import Any

from django.utils.module_loading import autodiscover_modules
from msgspec.structs import replace

from perdure.django.declarations import pooled_tasks
from perdure.django.execution import DjangoTask, find_separate_queues, service_of
from perdure.django.schedules import declare_schedules
from perdure.sdk.api.handlers import declared
from perdure.sdk.api.pools import warn_of_unused


def load_task_services() -> list[Any]:
    """Imports every app's ``tasks`` module, and returns the services for tasks and schedules."""
    autodiscover_modules("tasks")
    declare_schedules()
    services: list[Any] = [DjangoTask, *map(service_of, sorted(find_separate_queues()))]
    _declare_pools(services)
    return services


def _declare_pools(services: list[Any]) -> None:
    pools = {
        f"{entry}:{key}": text
        for path, options in sorted(pooled_tasks.items())
        for key in (path, options.name or path)  # a caller's code may predate the name
        for entry, text in options.pools.metadata
    }
    for service in services:
        handler = service.handlers["run"]
        handler.options = replace(handler.options, metadata=pools or None)
    if pooled_tasks:  # an ``App`` only sees the pools of handlers
        handlers = (each for service in declared for each in service.handlers.values())
        own = [options.pools.declared for options in pooled_tasks.values()]
        warn_of_unused([*own, *(each.options.pools for each in handlers)])
