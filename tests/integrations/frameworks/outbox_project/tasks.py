"""A task that notes each of its runs."""

from contextvars import ContextVar
from typing import Any

from django.db import connection

from perdure import propagate
from perdure.django import tasks_api

task: Any = getattr(__import__(tasks_api.Task.__module__, fromlist=["task"]), "task")  # noqa: B009
tenant = propagate(ContextVar("tenant", default="public"))


@task
def confirm(number: int) -> str:
    with connection.cursor() as cursor:
        cursor.execute("insert into runs (number) values (%s)", [number])
    return f"{number} for {tenant.get()}"
