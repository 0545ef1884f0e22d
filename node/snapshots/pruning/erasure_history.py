"""Works out which generations may hold the data of an erasure.

Tables remember their last erasure forever, so every restored cluster asks for it again. An LSN
identifies an erasure only together with its *origin*, the generation in which it was requested,
because a restore of an earlier set reuses LSNs. See "Erasures" in DESIGN.md.
"""

from collections.abc import Mapping, Sequence
from enum import IntEnum

import msgspec


class Exposure(IntEnum):
    """Whether a generation holds erased data. The highest value among its partitions applies."""

    # It was restored from tables that the data had already left.
    NEVER = 0
    # The data has left its sets, but may remain in increments that follow none of them.
    SCRUBBED = 1
    # The erasure can't be traced to a generation of this destination.
    UNKNOWN = 2
    EXPOSED = 3


class History(msgspec.Struct, frozen=True, kw_only=True):
    """Where a generation came from, and how far back its objects reach."""

    number: int
    fingerprint: str
    # These three are copied from the ``Generation``.
    source: str = ""
    source_number: int = 0
    source_lsns: tuple[int, ...] = ()
    # Each partition's lowest LSN among the sets, and among the objects. Empty without a set.
    set_lsns: tuple[int, ...] = ()
    object_lsns: tuple[int, ...] = ()
    # Each partition's latest erasure that this generation has recorded as complete.
    erased_lsns: tuple[int, ...] = ()


def find_exposure(histories: Sequence[History], lsns: Mapping[int, int]) -> dict[int, Exposure]:
    """Returns the exposure of each older generation, by number.

    ``histories`` is sorted newest first. ``lsns`` maps the newest generation's partitions to the
    LSN before which data was erased.
    """
    count = len(histories[0].source_lsns)
    exposure = {history.number: Exposure.NEVER for history in histories[1:]}
    for partition, lsn in lsns.items():
        erasure = _Erasure(partition, count, lsn)
        origin = _find_origin(histories, histories[0], erasure)
        is_complete = False
        for history in histories:
            is_shared = _find_origin(histories, history, erasure) == origin
            # A record vouches for no later generation, which may have brought the data back.
            is_complete |= is_shared and erasure.is_reached_by(history.erased_lsns)
            if origin is None:
                verdict = Exposure.UNKNOWN
            elif history.number == origin:
                is_clean = is_complete or erasure.is_reached_by(history.object_lsns)
                has_old_set = history.set_lsns and not erasure.is_reached_by(history.set_lsns)
                verdict = Exposure.SCRUBBED if is_clean and not has_old_set else Exposure.EXPOSED
            elif is_shared:
                verdict = Exposure.NEVER
            else:
                verdict = Exposure.SCRUBBED if is_complete else Exposure.EXPOSED
            if history.number in exposure:
                exposure[history.number] = max(exposure[history.number], verdict)
    return exposure


class _Erasure(msgspec.Struct, frozen=True):
    partition: int
    partition_count: int
    lsn: int

    def is_reached_by(self, lsns: Sequence[int]) -> bool:
        """Returns whether ``lsns``, which has an entry per partition, includes the erasure.

        A split passes a partition's LSNs on to its children, so the counts may differ.
        """
        if not lsns or self.partition >= self.partition_count:
            return False
        first = self.partition * len(lsns) // self.partition_count
        return min(lsns[first : first + max(1, len(lsns) // self.partition_count)]) >= self.lsn


def _find_origin(histories: Sequence[History], history: History, erasure: _Erasure) -> int | None:
    """Returns the generation that wrote the erasure's LSN in ``history``, or None if unknown."""
    while erasure.is_reached_by(history.source_lsns):
        sources = _find_sources(histories, history)
        if len(sources) != 1:
            return None
        history = sources[0]
    return history.number


def _find_sources(histories: Sequence[History], history: History) -> list[History]:
    """Returns the generations that ``history`` may have started from."""
    sources = [
        each
        for each in histories
        if each.number < history.number and each.fingerprint == history.source
    ]
    if history.source_number:
        return [each for each in sources if each.number == history.source_number]
    if history.source == history.fingerprint:  # a split or a recovery
        return sources[:1]
    counts = (0, len(history.source_lsns))
    return [each for each in sources if len(each.source_lsns or each.set_lsns) in counts]
