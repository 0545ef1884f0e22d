"""Copies context variables, trace context and Django's locale to a ``process=True`` step."""

import pickle
import sys
from collections.abc import Iterator
from contextlib import suppress
from contextvars import ContextVar, copy_context
from typing import Any, NamedTuple

from perdure.sdk.runtime import labels, logs, scheduled_times, tracing
from perdure.sdk.source_location import is_users
from perdure.sdk.steps.current_step import stubbed_in_parent
from perdure.sdk.steps.django_locale import Locale, activate_locale, read_locale

_OWN_MODULES = (labels, logs, scheduled_times)
stubbed = dict[str, object]()
"""The running test's stubs, keyed by the ``qualified_name`` of the object being replaced."""
_libraries = dict[str, object]()  # the modules that `_find_variables` can skip


class StepContext(NamedTuple):
    variables: list[tuple[str, str, bytes]]  # the module, a global name and the pickled value
    trace_headers: dict[str, str]
    stubbed: tuple[str, ...] = ()
    locale: Locale | None = None


def read_context() -> StepContext:
    values, variables = copy_context(), list[tuple[str, str, bytes]]()
    for module, name, variable in _find_variables():
        if variable in values:
            with suppress(Exception):  # a connection, for example, can't be shared
                variables.append((module, name, pickle.dumps(values[variable])))
    trace_headers = tracing.read_context() if tracing.is_used() else {}
    return StepContext(variables, trace_headers, tuple(stubbed), read_locale())


def enter_context(step_context: StepContext) -> None:
    """Restores the worker's context variables, locale and trace context in a step's process.

    A variable is skipped if its module isn't imported or its value can't be unpickled. This also
    records which objects a test has stubbed in the worker.
    """
    stubbed_in_parent.update(step_context.stubbed)
    for module, name, content in step_context.variables:
        with suppress(Exception):
            getattr(sys.modules[module], name).set(pickle.loads(content))
    if step_context.locale is not None:
        activate_locale(step_context.locale)
    if step_context.trace_headers:
        tracing.enter_context(step_context.trace_headers)


def _find_variables() -> Iterator[tuple[str, str, ContextVar[Any]]]:
    """Yields ``(module name, attribute name, variable)`` for module-level context variables.

    Only the user's modules and those in ``_OWN_MODULES`` are searched.
    """
    for module_name, module in sys.modules.copy().items():
        if _libraries.get(module_name) is module:
            continue
        with suppress(AttributeError):  # avoid `vars`, which would load a lazy module
            members = object.__getattribute__(module, "__dict__")
            if module in _OWN_MODULES or is_users(members.get("__file__") or "<none>"):
                for name, value in members.copy().items():
                    if type(value) is ContextVar:
                        yield module_name, name, value
            else:
                _libraries[module_name] = module
