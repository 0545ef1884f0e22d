"""Makes step and call futures look like coroutines, to match their type annotations.

anyio's task groups accept only coroutines. asyncio must still see these objects as futures, because
``asyncio.wait`` rejects coroutines.
"""

import asyncio
import inspect
from asyncio import coroutines
from collections.abc import Coroutine
from typing import Any


class _NoFuture(type):
    def __instancecheck__(cls, value: object) -> bool:
        return isinstance(value, Coroutine) and not asyncio.isfuture(value)


class _AsyncioCoroutine(metaclass=_NoFuture):
    """A stand-in for ``Coroutine`` whose ``isinstance`` check excludes futures.

    It is patched into ``asyncio.iscoroutine``, so that asyncio doesn't mistake the futures
    registered by ``pass_as_coroutine`` for coroutines.
    """


_kinds: Any = vars(coroutines).get("_COROUTINE_TYPES", ())
vars(coroutines)["_COROUTINE_TYPES"] = tuple(
    _AsyncioCoroutine if kind is Coroutine else kind for kind in _kinds
)


def pass_as_coroutine(kind: type[asyncio.Future[Any]]) -> None:
    """Registers a future class as a ``Coroutine``. asyncio still treats it as a future."""
    Coroutine.register(kind)


def mark_as_coroutine_function(step: Any, function: Any) -> None:
    """Makes a step look async to frameworks, which would otherwise call it in a thread.

    ``inspect.iscoroutinefunction`` checks a code object for the ``CO_COROUTINE`` flag. The step
    therefore gets a copy of ``function.__code__`` with this flag set.
    """
    code = getattr(function, "__code__", None)
    if code is not None:
        step.__code__ = code.replace(co_flags=code.co_flags | inspect.CO_COROUTINE)
        step.__defaults__ = function.__defaults__
        step.__kwdefaults__ = function.__kwdefaults__
