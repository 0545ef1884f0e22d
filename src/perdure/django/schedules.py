"""Runs Django tasks on a schedule.

Each schedule becomes a handler on ``DjangoTask`` that calls the task, so the task keeps its usual
queue and priority. The handler waits for the result, so that the schedule's overlap policy applies
for as long as the task is running.
"""

import inspect
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from typing import Any

import msgspec
from django.apps import apps
from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import autodiscover_modules
from msgspec import UNSET
from msgspec.structs import replace

from perdure.core.errors import BadRequest
from perdure.core.schedule_times import LOCAL_TIME_HEADER, PLANNED_HEADER
from perdure.django.backend import as_call
from perdure.django.declarations import (
    name_of,
    named_tasks,
    options_of,
    pooled_tasks,
    scheduled_tasks,
)
from perdure.django.execution import DjangoTask, Enqueued, read_clock, separate_queue_of, service_of
from perdure.django.json_values import to_json_value
from perdure.django.lookup import find_task
from perdure.django.task_calls import call_task
from perdure.django.tasks_api import Task
from perdure.django.unique_tasks import fill_unique
from perdure.sdk.api.context import invocation
from perdure.sdk.api.handler_options import HandlerOptions
from perdure.sdk.api.handlers import Handler
from perdure.sdk.api.schedule_shorthands import to_schedule
from perdure.sdk.api.schedules import DEFAULT_ZONE, schedule_text
from perdure.sdk.api.steps import step

# Imported by name and only for system checks, because it belongs to a higher layer.
_SERVER_PARSER = "perdure.node.schedules.declared"
# Passed on to the task, for ``scheduled_time``.
_TIME_HEADERS = (PLANNED_HEADER, LOCAL_TIME_HEADER)


class Entry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One schedule in a backend's ``schedules`` option."""

    task: str
    schedule: Any
    args: list[Any] = []
    kwargs: dict[str, Any] = {}


class _PlannedCall(msgspec.Struct, frozen=True):
    path: str
    separate_queue: str | None
    call: Enqueued


def declare_schedules() -> None:
    """Adds a handler to ``DjangoTask`` for each periodic task, replacing any added earlier.

    Raises:
        ImproperlyConfigured: A schedule is invalid.
    """
    entries, problems = _read_entries()
    if problems:
        raise ImproperlyConfigured("\n".join(problems))
    handlers = {name: _make_handler(name, entry) for name, entry in sorted(entries.items())}
    DjangoTask.handlers = {"run": DjangoTask.handlers["run"], **handlers}


def check_schedules() -> Iterator[Any]:
    """Yields errors and warnings about the project's schedules, for ``manage.py check``."""
    autodiscover_modules("tasks")
    entries, problems = _read_entries()
    for name, entry in entries.items():
        text = schedule_text(entry.schedule)
        try:
            import_module(_SERVER_PARSER).read_declaration(text, DjangoTask.service_name, name)
        except BadRequest as error:
            problems.append(f"The schedule {name!r} is invalid: {error.message}")
        except ImportError:  # the server isn't installed here, and will check it at registration
            break
    for problem in problems:
        yield checks.Error(problem, id="perdure.E005")
    for path in sorted({*scheduled_tasks, *pooled_tasks, *named_tasks.values()}):
        if not _is_discovered(path):
            message = (
                f"Workers might not import {path}, in which case its schedule, name and pools "
                "would be ignored."
            )
            hint = "Move the task to the `tasks` module of an installed app, or import it there."
            yield checks.Warning(message, hint, id="perdure.W005")


def _read_entries() -> tuple[dict[str, Entry], list[str]]:
    """Returns the valid schedules by handler name, and an error message for each invalid one."""
    declarations = [
        (name, fields)
        for backend in getattr(settings, "TASKS", {}).values()
        if isinstance(schedules := backend.get("OPTIONS", {}).get("schedules"), dict)
        for name, fields in schedules.items()
    ]
    for _, fields in declarations:  # importing a task can declare further schedules
        with suppress(LookupError, TypeError, AttributeError):
            find_task(fields["task"])
    names = {path: name for name, path in named_tasks.items()}
    for path, schedule in scheduled_tasks.items():
        declarations.append((names.get(path, path), {"task": path, "schedule": schedule}))
    entries, problems = dict[str, Entry](), []
    for name, fields in declarations:
        handler_name = re.sub(r"[^A-Za-z0-9]", "_", str(name))
        try:
            if not re.match(r"[A-Za-z]|_[A-Za-z0-9]", handler_name):
                raise ValueError("its name must start with a letter")
            if handler_name == "run" or handler_name in entries:
                raise ValueError(f"the name {handler_name!r} is already in use")
            entries[handler_name] = _read_entry(fields)
        except (LookupError, TypeError, ValueError, msgspec.ValidationError) as error:
            problems.append(f"The schedule {name!r} is invalid: {error}")
    return entries, problems


def _read_entry(fields: Any) -> Entry:
    entry = msgspec.convert(fields, Entry)
    task = find_task(entry.task)
    # This raises if the arguments aren't JSON-serializable.
    to_json_value([entry.args, entry.kwargs])
    context = [None] if task.takes_context else []
    try:
        inspect.signature(task.func).bind(*context, *entry.args, **entry.kwargs)
    except TypeError as error:
        raise TypeError(
            f"{entry.task} can't be called with its arguments ({error}). Set 'args' or 'kwargs' "
            "in the backend's 'schedules' option"
        ) from error
    if (unique := options_of(task).unique) is not None:
        fill_unique(task, unique, entry.args, entry.kwargs)  # raises if a value is missing
    schedule = to_schedule(entry.schedule)
    if schedule.key is not None or schedule.input is not UNSET:
        raise TypeError("a task's Schedule can't have a `key` or an `input`")
    if schedule.zone is DEFAULT_ZONE:
        schedule = replace(schedule, zone=settings.TIME_ZONE or DEFAULT_ZONE)
    schedule = replace(schedule, key=options_of(task).name or entry.task)
    schedule_text(schedule)  # validates its durations
    return replace(entry, schedule=schedule)


def _make_handler(name: str, entry: Entry) -> Handler[..., Any]:
    def plan_call() -> _PlannedCall:
        task = find_task(entry.task)
        _, call = as_call(task, *entry.args, **entry.kwargs)
        return _PlannedCall(name_of(task), separate_queue_of(task.backend, call.queue), call)

    # A step, so that a run survives a deploy that changes the task's arguments or queue.
    plan = step(plan_call, thread=False)

    async def run(self: DjangoTask) -> None:
        """Runs the scheduled task once, and waits for it to finish."""
        planned = await plan()
        handler = service_of(planned.separate_queue)(planned.path).run
        times = {name: text for name, text in invocation().headers.items() if name in _TIME_HEADERS}
        await call_task(handler, replace(planned.call, enqueued_at=read_clock()), times)

    options = HandlerOptions(schedule=entry.schedule)
    return Handler(
        run, service=DjangoTask, name=name, kind="SHARED", final=(), options=options, has_self=True
    )


def _is_discovered(path: str) -> bool:
    """Returns whether workers will import the task at ``path`` on startup.

    They will if its module is part of an installed app's ``tasks`` module, or is imported there.
    """
    module = path.rpartition(".")[0]
    for app in apps.get_app_configs():
        if (tasks := sys.modules.get(f"{app.name}.tasks")) is None:
            continue
        if f"{module}.".startswith(f"{tasks.__name__}."):
            return True
        for member in vars(tasks).values():
            if isinstance(member, Task) and member.func.__module__ == module:
                return True
            if inspect.ismodule(member) and member.__name__ == module:
                return True
    return False
