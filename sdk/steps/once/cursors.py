"""Intercepts the cursor methods that run SQL without going through a library's statement hooks."""

from collections.abc import Callable
from functools import cache, partial
from typing import Any

_METHODS = frozenset(["copy", "copy_expert", "copy_from", "executescript", "stream"])
_SQL_PARAMETERS = ("statement", "sql", "query")

Check = Callable[[Any, Any], None]
"""Receives a cursor and the SQL that it is about to run."""


@cache
def checked_class(base: Any, check: Check) -> Any:
    """Returns a cursor subclass that calls ``check`` before ``copy`` and similar methods.

    Each driver has only some of these methods, so they are wrapped on access rather than defined.
    """

    class CheckedCursor(base):  # type: ignore[misc]
        def __getattribute__(self, name: str) -> Any:
            if name not in _METHODS:
                return super().__getattribute__(name)
            is_delegated = not hasattr(base, name) and hasattr(base, "__getattr__")  # in Django
            method = super().__getattr__(name) if is_delegated else super().__getattribute__(name)
            return partial(_call, partial(check, self), name, method)

    return CheckedCursor


def _call(
    check: Callable[[Any], None], name: str, method: Any, /, *args: Any, **kwargs: Any
) -> Any:
    if name == "copy_from":  # psycopg2 builds this statement itself
        check("copy target from stdin")
    else:
        check(next(iter([*args, *(kwargs[key] for key in _SQL_PARAMETERS if key in kwargs)]), ""))
    return method(*args, **kwargs)
