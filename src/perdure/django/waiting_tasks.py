"""Tells the compatibility check whether the current code can run a task that is waiting.

A replay can't tell, because a task's function is only called inside a step.
"""

import inspect
from typing import Any

from perdure.core.escaping import escape
from perdure.django.lookup import find_task
from perdure.sdk.serving.check.problems import ReplayProblem
from perdure.sdk.serving.check.remedies import format_remedy, quote


def find_task_problem(name: str, args: list[Any], kwargs: dict[str, Any]) -> ReplayProblem | None:
    """Returns a problem if the task doesn't exist, or doesn't accept these arguments."""
    head = f"  recorded     the task {escape(name)}\n  now          "
    try:
        task = find_task(name)
    except LookupError as error:
        remedy = format_remedy(
            "Restore the task or, if you moved or renamed it, keep its old name:",
            "@task",
            f"@task_options(name={quote(name)})",
        )
        return ReplayProblem(
            "task", f"{head}{escape(str(error))}", remedy, f"{head}it doesn't exist"
        )
    context = [None] if task.takes_context else []
    try:
        # A decorator may supply some of the wrapped function's arguments.
        inspect.signature(task.func, follow_wrapped=False).bind(*context, *args, **kwargs)
    except TypeError as error:
        remedy = format_remedy(
            "Keep the old parameters, and give new ones a default:",
            f"def {task.func.__name__}(..., new_parameter=None):",
        )
        text = f"{head}it doesn't accept its stored arguments"
        return ReplayProblem("task", f"{text}: {escape(str(error))}", remedy, text)
    return None
