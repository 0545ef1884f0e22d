"""Warns when the arguments of a replayed step or call differ from the recorded ones."""

from typing import TYPE_CHECKING

from perdure.sdk.mistakes import log_warning

if TYPE_CHECKING:
    from perdure.sdk.protocol.arguments import ArgumentComparison

# A deploy affects every replay of every in-flight invocation, so each line is reported only once.
_LOCATIONS_MAX = 10_000
_reported_locations = set[str]()


def warn_of_changed_arguments(invocation: str, comparison: "ArgumentComparison") -> None:
    """Logs a warning for each step or call that was replayed with different arguments.

    Differences marked ``is_expected`` are skipped, and each source location is reported at most
    once.
    """
    for difference in comparison.take_unreported():
        if difference.is_expected or difference.location in _reported_locations:
            continue
        if len(_reported_locations) < _LOCATIONS_MAX:
            _reported_locations.add(difference.location)
            log_warning(
                "changed-arguments",
                "%s replayed %s (#%d, %s) with different arguments, but the recorded result still "
                "applies. Unless a deploy changed the arguments, the handler isn't deterministic. "
                "The usual cause is a random value or the current time: use perdure's uuid4(), "
                "rng() and now() instead of uuid.uuid4(), random and datetime.now(). Other causes "
                "are a duration from time.monotonic(), a global variable and the order of a set",
                *(invocation, difference.description, difference.index, difference.location),
            )
