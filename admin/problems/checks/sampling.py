"""Chooses which invocations to check first, so that a rare handler isn't hidden by a common one."""

from collections import defaultdict
from collections.abc import Hashable

from perdure.core.ids import InvocationId
from perdure.engine.tables.futures import Future
from perdure.engine.tables.invocations import Inboxed, Invocation, Scheduled, Suspended

# The sample size for each handler, version and waiting place.
SAMPLE_COUNT = 10
# Loops and generated signal names make places unbounded, so further ones share a sample.
PLACES_MAX = 64
# In longer journals, only the order of magnitude of the length distinguishes places.
_EXACT_COMMANDS_MAX = 32


class Sample:
    """A few invocations of each handler, version and waiting place.

    The server doesn't know lines of code, so a *waiting place* is the number of commands in the
    journal together with the awaited signals.
    """

    def __init__(self) -> None:
        self.is_exhaustive = True  # until an invocation is turned down
        self._places = defaultdict[Hashable, dict[Hashable, list[InvocationId]]](dict)

    def offer(self, id: InvocationId, row: Invocation) -> bool:
        """Adds an invocation if its place needs more. Returns True if it is the first one there."""
        pin, length = None, 0
        if not isinstance(row, (Scheduled, Inboxed)):
            pin, length = row.progress.pin, row.progress.command_count
        if length > _EXACT_COMMANDS_MAX:
            length = _EXACT_COMMANDS_MAX + length.bit_length()
        place = length, _signals_of(row.awaiting) if isinstance(row, Suspended) else ()
        places = self._places[row.spec.target.service, row.spec.target.handler, pin]
        ids = places.get(place) or places.setdefault(
            place if len(places) < PLACES_MAX else None, []
        )
        if len(ids) == SAMPLE_COUNT:
            self.is_exhaustive = False
            return False
        if id in ids:
            return False
        ids.append(id)
        return len(ids) == 1

    def ids(self) -> list[InvocationId]:
        return [id for places in self._places.values() for ids in places.values() for id in ids]


def _signals_of(future: Future) -> tuple[str, ...]:
    names = future.names
    for nested in future.nested:
        names += _signals_of(nested)
    return names
