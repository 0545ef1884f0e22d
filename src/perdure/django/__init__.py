"""A backend for Django's Tasks framework. See docs/python/django.md.

To enable it, add the following settings:

    INSTALLED_APPS = [..., "perdure.django"]
    TASKS = {"default": {"BACKEND": "perdure.django.Backend"}}
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from perdure.django.backend import Backend as Backend
    from perdure.django.backend import as_call as as_call
    from perdure.django.clients import aclient as aclient
    from perdure.django.clients import client as client
    from perdure.django.declarations import task_options as task_options
    from perdure.django.execution import TaskFailed as TaskFailed
    from perdure.django.task_calls import arun_task as arun_task
    from perdure.django.task_calls import run_task as run_task
    from perdure.django.task_calls import start_task as start_task

_MODULES = {
    "Backend": "backend",
    "as_call": "backend",
    "aclient": "clients",
    "client": "clients",
    "task_options": "declarations",
    "TaskFailed": "execution",
    "arun_task": "task_calls",
    "run_task": "task_calls",
    "start_task": "task_calls",
}


def __getattr__(name: str) -> Any:
    """Imports public names lazily, because Django imports apps before it is fully configured."""
    if name not in _MODULES:
        raise AttributeError(f"module 'perdure.django' has no attribute {name!r}")
    return getattr(import_module(f"perdure.django.{_MODULES[name]}"), name)
