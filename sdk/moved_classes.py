"""Recognizes an exception class that has moved to another module since it was recorded.

A matching name isn't enough, because many modules define an ``Error`` or a ``TimeoutError``. The
recorded class must also be gone. Nothing is imported to find out, since that would run user code.
"""

import sys
from importlib.util import find_spec
from itertools import accumulate

from perdure.sdk.source_location import is_users


def has_moved(recorded: str, kind: type[BaseException]) -> bool:
    """Returns whether ``kind`` is the class that was recorded as ``module:qualname``."""
    module, _, name = recorded.partition(":")
    if name != kind.__qualname__:
        return False
    if _get_members(module).get(name) is kind:  # its former module imports it
        return True
    return is_user_module(kind.__module__) and is_gone(recorded)


def is_gone(recorded: str) -> bool:
    """Returns whether a class's module has been removed, or no longer contains the class."""
    module, _, name = recorded.partition(":")
    if module in sys.modules:
        # Libraries such as botocore create classes without adding them to a module.
        return is_user_module(module) and name.partition(".")[0] not in _get_members(module)
    return _find_file(module) is None


def is_user_module(module: str) -> bool:
    """Returns whether a module is part of the user's code, even if it hasn't been imported."""
    path = _find_file(module)
    return bool(path and path.endswith(".py") and is_users(path))


def _get_members(module: str) -> dict[str, object]:
    return getattr(sys.modules.get(module), "__dict__", {})


def _find_file(module: str) -> str | None:
    """Returns a module's path, "" if it has none, or None if the module doesn't exist.

    A package that hasn't been imported stands in for all of its modules.
    """
    for name in accumulate(module.split("."), "{}.{}".format):
        if name not in sys.modules:
            try:
                spec = find_spec(name)
            except ModuleNotFoundError:  # its parent isn't a package
                return None
            return None if spec is None else spec.origin or ""
    return str(_get_members(module).get("__file__") or "")
