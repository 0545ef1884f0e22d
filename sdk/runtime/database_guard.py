"""Stops a handler that uses SQLAlchemy or psycopg between steps.

Drivers that are written in C connect and send without Python's sockets, where ``effect_guard``
would notice them. The libraries are patched only once the program has imported them.
"""

import sys
from collections.abc import Callable
from functools import cache, wraps
from inspect import iscoroutinefunction
from typing import Any

from perdure.sdk.runtime.effect_guard import check_effect

_CURSOR_METHODS = ("execute", "executemany", "copy", "stream")


def guard_databases() -> None:
    """Patches the libraries that have been imported since the last call."""
    # Another thread may still be importing a module, so that it lacks these names.
    if engine := getattr(sys.modules.get("sqlalchemy.engine"), "Engine", None):
        _guard(engine, ("raw_connection",), _check_engine)
    if (psycopg := sys.modules.get("psycopg")) is not None:
        for name in ("Cursor", "AsyncCursor"):
            if cursor := getattr(psycopg, name, None):
                _guard(cursor, _CURSOR_METHODS, _check_cursor)


@cache
def _guard(kind: Any, names: tuple[str, ...], check: Callable[[Any], None]) -> None:
    for name in names:
        setattr(kind, name, _checking(getattr(kind, name), check))


def _checking(method: Callable[..., Any], check: Callable[[Any], None]) -> Callable[..., Any]:
    @wraps(method)
    def call(instance: Any, /, *args: Any, **kwargs: Any) -> Any:
        check(instance)
        return method(instance, *args, **kwargs)

    @wraps(method)
    async def wait(instance: Any, /, *args: Any, **kwargs: Any) -> Any:
        return await call(instance, *args, **kwargs)

    return wait if iscoroutinefunction(method) else call


def _check_engine(engine: Any) -> None:
    url = engine.url
    is_harmless = engine.name == "sqlite" and (
        ":memory:" in (url.database or ":memory:") or url.query.get("mode") in ("memory", "ro")
    )
    if not is_harmless:
        check_effect("connects to a database")


def _check_cursor(_: object) -> None:
    check_effect("queries a database")
