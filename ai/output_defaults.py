"""Warns of default factories in structured output, whose values aren't recorded.

The journal stores the model's response, which the framework parses again in each replay.
"""

from functools import lru_cache
from typing import Any

from perdure.sdk.mistakes import isolating_check, warn_of_mistake
from perdure.sdk.runtime.handler_attempt import is_in_handler
from perdure.sdk.serialization.default_factories import classes_in, fields_of, is_clock_or_random


def check_output_type(hint: Any, location: str) -> None:
    """Logs a warning if a handler parses output whose defaults are random or read the clock."""
    with isolating_check():
        if is_in_handler() and (names := _find_unstable_fields(hint)):
            warn_of_mistake(
                "unstable-default",
                f"the structured output at {location} differs in each replay if the model omits "
                f"{' or '.join(names)}. Use `perdure.uuid4` or `perdure.now` as the default "
                "factory, or assign the value in your handler",
            )


@lru_cache(maxsize=256)
def _find_unstable_fields(hint: Any) -> tuple[str, ...]:
    return tuple(
        f"{kind.__name__}.{field.name}"
        for kind in classes_in(hint)
        for field in fields_of(kind)
        if is_clock_or_random(field.factory)
    )
