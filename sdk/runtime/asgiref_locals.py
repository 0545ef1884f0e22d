"""Carries the values of asgiref's ``Local`` objects from a handler to its steps.

Django keeps the active language and time zone there. The values are stored in context variables,
but recent releases of asgiref hide them from every thread except the one that set them. Its own way
to move them isn't used, because parallel steps would then share their cache clients.
"""

import sys
from collections.abc import Sequence
from contextvars import ContextVar, copy_context
from threading import get_ident
from typing import Any

Locals = Sequence[tuple[ContextVar[Any], Any]]


def read_locals(thread: int = 0) -> Locals:
    """Returns the values that a thread can see, except for caches and database connections.

    They are read from the current context. ``thread`` defaults to the current one.
    """
    module = sys.modules.get("asgiref.local")
    if module is None or not hasattr(module, "_Storage"):  # earlier releases don't hide values
        return ()
    thread = thread or get_ident()
    return [
        (variable, storage)
        for variable, storage in copy_context().items()
        # Database connections are stored in a subclass.
        if type(storage) is module._Storage
        and storage.thread_id == thread
        and not _holds_caches(storage.data)
    ]


def set_locals(values: Locals) -> None:
    """Makes ``values`` visible to this thread, in the current context."""
    for variable, storage in values:
        variable.set(type(storage)(get_ident(), storage.data))


def _holds_caches(data: dict[str, Any]) -> bool:
    cache = getattr(sys.modules.get("django.core.cache.backends.base"), "BaseCache", ())
    # `isinstance` would evaluate a lazy object, such as a request's user.
    return any(issubclass(type(each), cache) for each in data.values())
