"""Makes steps look like coroutine functions, to match their type annotations."""

import inspect
from typing import Any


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
