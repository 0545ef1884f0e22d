"""Warns in production about a dictionary whose keys become strings, which strict mode rejects.

Only the round-trip check sees the change, and only the codec's caller knows where the value comes
from. The check therefore adds its thread to ``threads_with_changed_keys``. Callers test whether
that set is empty after ``Codec.record``, which is all that other values cost.
"""

from collections.abc import Callable
from threading import get_ident
from typing import Any

from perdure.sdk.mistakes import isolating_check, warn_of_mistake
from perdure.sdk.serialization.round_trip import find_differences, threads_with_changed_keys
from perdure.sdk.source_location import describe_function


@isolating_check()
def warn_of_changed_keys(site: str, value: Any, decoded: Any) -> None:
    """Warns once per site if the value that was just recorded has keys that became strings.

    ``site`` describes where the value comes from, and must not depend on the program's data.
    """
    if get_ident() not in threads_with_changed_keys:
        return
    threads_with_changed_keys.remove(get_ident())
    # An earlier value that gets no warning, such as a signal, may have added the thread.
    if any(each.has_changed_keys for each in find_differences(value, decoded)):
        warn_of_mistake(
            "lost-key-type",
            f"{site} contains a dictionary whose keys become strings when it is serialized, so "
            "looking up an original key finds nothing. Declare the type of the keys, as in "
            "`dict[int, str]`, or use string keys",
        )


def describe_result(function: Callable[..., Any]) -> str:
    """Returns the site of a handler's or step's result. A step's own name may contain data."""
    name = getattr(function, "__name__", "a step")
    return f"the result of {name} ({describe_function(function)})"
