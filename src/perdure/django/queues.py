"""Translates ``manage.py perdure --queues`` into the services that a worker serves."""

from collections.abc import Iterable

from django.conf import settings

from perdure.django.execution import find_separate_queues, service_of
from perdure.django.tasks_api import task_backends

SHARED_GROUP = "@shared"
"""An ``--only`` value that selects every service not tied to a separate queue.

Workers expand it themselves, so that a reload picks up new services.
"""


def find_shared_services(services: Iterable[str]) -> set[str]:
    """Returns the services that don't belong to a separate queue."""
    return set(services) - {service_of(queue).service_name for queue in find_separate_queues()}


def services_for(queues: Iterable[str]) -> list[str]:
    """Returns the service names to pass to ``--only`` so that a worker serves the given queues.

    Queues not listed in ``separate_queues`` share one service, so they must be selected together or
    not at all. Selecting them also selects the outbox and the project's own handlers.

    Raises:
        ValueError: A queue is unknown, or shares its service with one that wasn't selected.
    """
    wanted, separate = set(queues), find_separate_queues()
    declared = [set(task_backends[alias].queues) for alias in settings.TASKS]
    shared = set[str]().union(*declared) - separate
    allows_any_name = not all(declared)  # in Django, an empty QUEUES allows any name
    if not allows_any_name and (unknown := wanted - separate - shared):
        raise ValueError(f"the TASKS setting has no queue {min(unknown)!r}")
    found = {service_of(queue).service_name for queue in wanted & separate}
    if others := wanted - separate:
        if missing := shared - others:
            raise ValueError(
                f"the queue {min(others)!r} shares its workers with {min(missing)!r}: pass both "
                "to --queues, or list one of them in the backend's 'separate_queues' option"
            )
        found.add(SHARED_GROUP)
    return sorted(found)
