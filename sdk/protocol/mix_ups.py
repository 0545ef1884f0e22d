"""Decides whether the changed arguments of one step or handler amount to a mix-up.

Results are matched to commands by position. Suppose a handler ran ``charge(a)`` and then
``charge(b)``. If a replay reverses the order, each step gets the other's result. This is called a
*mix-up*, and its sign is that arguments have moved from one command to another.

Arguments also move in two kinds of correct programs:

- In a *permutation*, finished calls with equal results trade places, and none is added or lost.
- In a *collapse*, calls that had different arguments are replayed with the same ones. A loop that
  passes its elapsed seconds records 0, 1, 2, replays 0, 0, 0, and then counts from 1 again.
"""

from collections import Counter
from collections.abc import Callable
from math import lgamma, log
from typing import NamedTuple

from perdure.core.escaping import escape

# Fingerprints can collide, so n matches count only if the probability of getting them by chance
# is below this number divided by n². For any length of journal, these add up to less than 1e-4.
_CHANCE_MAX = 3e-5


class Change(NamedTuple):
    """A command with different arguments, or a new command.

    ``recorded``, ``now`` and ``result`` are digests of the old arguments, the new arguments and the
    recorded result. Each is empty if there is no such value, or if it can't be decoded.
    """

    command: int
    location: str
    recorded: bytes
    now: bytes
    result: bytes = b""


class MixUp(NamedTuple):
    """Describes arguments that moved to a different command during a replay.

    They were recorded for command number ``recorded_command``, but now appear in command number
    ``command``.
    """

    description: str
    recorded_command: int
    command: int
    location: str

    def describe(self, index_of: Callable[[int], int]) -> str:
        """Returns the lines that describe this mix-up in a ``JournalMismatch`` message.

        ``index_of`` converts command numbers to journal indexes. The caller adds the headline and
        the advice.
        """
        where = f"   {self.location}" if self.location != "?" else ""
        return (
            f"  recorded #{index_of(self.recorded_command)}  {escape(self.description)}\n"
            f"  now          its arguments have moved to #{index_of(self.command)}{where}\n"
            "  so results would be mixed up. Is this a loop over a set, or a reordered list?\n"
            "  If an argument is a duration from time.monotonic(), measure it with now() instead."
        )


class MixUpDetector:
    """Tracks the changes among the calls to one step or handler, whose digests have ``bits`` bits.

    A match with an unchanged command isn't a move, because an edited constant could match one by
    coincidence.
    """

    def __init__(self, description: str, bits: int) -> None:
        self._description = description
        self._bits = bits
        # The first change with each digest as its old arguments, and as its new ones.
        self._recorded: dict[bytes, Change] = {}
        self._replayed: dict[bytes, Change] = {}
        self._moved: dict[bytes, None] = {}  # the digests in both, in order of discovery
        self._last_recorded = 0  # the number of the last command in `_recorded`
        # How much more often each pair of arguments and result was recorded than replayed.
        self._surplus = Counter[tuple[bytes, bytes]]()
        self._has_all_results = True
        # The recorded digests that each replayed digest stands for, and their union.
        self._sources: dict[bytes, set[bytes]] = {}
        self._all_sources: set[bytes] = set()

    @property
    def is_permutation(self) -> bool:
        """True if every call so far has received the result that its arguments had produced."""
        return self._has_all_results and not self._surplus

    @property
    def is_collapse(self) -> bool:
        """True if the replay has at most half as many distinct values as were recorded.

        A long replay takes time, so a measurement may collapse into several values. Reordering a
        list with duplicates merges values too, but doesn't reduce their number.
        """
        return 0 < 2 * len(self._sources) <= len(self._all_sources)

    def add_replayed(self, change: Change, repeats_unchanged: bool) -> MixUp | None:
        """Adds a replayed command, and returns a mix-up if it reveals a wrong result.

        ``repeats_unchanged`` is true if an earlier, unchanged command has the same arguments. Moves
        that may yet turn out to be harmless are left to ``conclude``.
        """
        self._count_result(change)
        if change.recorded and change.now:
            sources = {change.recorded, change.now} if repeats_unchanged else {change.recorded}
            self._sources.setdefault(change.now, set()).update(sources)
            self._all_sources |= sources
        for digest in self._find_moves(change):
            has_own_result = self._recorded[digest].result == self._replayed[digest].result != b""
            if not has_own_result and not self._has_collapsed(digest):
                return self._describe(digest)
        return None

    def conclude(self) -> MixUp | None:
        """Returns the first move that no collapse explains, once the replay is complete."""
        if not self._moved or self._may_be_chance(self._last_recorded):
            return None
        moved = (digest for digest in self._moved if not self._has_collapsed(digest))
        return next(map(self._describe, moved), None)

    def add_new(self, change: Change, has_waited: bool) -> MixUp | None:
        """Adds a new command, and returns a mix-up if recorded arguments have moved to it.

        A collapsed measurement needs time to reach another of its old values. That explains a move
        only if the handler ``has_waited`` for something since the replay.
        """
        for digest in self._find_moves(change):
            is_reachable = has_waited or digest in self._sources
            if not (is_reachable and self._has_collapsed(digest)):
                return self._describe(digest)
        return None

    def _count_result(self, change: Change) -> None:
        if not (change.recorded and change.now and change.result):
            self._has_all_results = False
            return
        for digest, count in ((change.recorded, 1), (change.now, -1)):
            pair = digest, change.result
            self._surplus[pair] += count
            if not self._surplus[pair]:
                del self._surplus[pair]

    def _find_moves(self, change: Change) -> list[bytes]:
        """Stores a change, and returns the digests that have moved to or from its command."""
        if change.recorded:
            self._recorded.setdefault(change.recorded, change)
            self._last_recorded = change.command
        if change.now:
            self._replayed.setdefault(change.now, change)
        moved = [
            digest
            for digest in (change.now, change.recorded)
            if digest in self._recorded and digest in self._replayed
        ]
        self._moved.update(dict.fromkeys(moved))
        return moved if moved and not self._may_be_chance(change.command) else []

    def _has_collapsed(self, digest: bytes) -> bool:
        """Returns whether a moved value, or the value that replaced it, stands for several."""
        values = digest, self._recorded[digest].now
        return self.is_collapse and any(len(self._sources.get(each, ())) > 1 for each in values)

    def _may_be_chance(self, number: int) -> bool:
        """Returns whether hash collisions could explain the matches found so far.

        ``number`` is the current command's position in the journal. If ``m`` collisions are
        expected on average, the probability of seeing ``n`` is at most ``m ** n / n!``.
        """
        # Few commands come right after the last difference, so one match among them is enough.
        if 0 < len(self._recorded) * (number - self._last_recorded) < _CHANCE_MAX * 2**self._bits:
            return False
        expected = len(self._recorded) * len(self._replayed) / 2**self._bits
        matches = len(self._moved)
        return matches * log(expected) - lgamma(matches + 1) > log(_CHANCE_MAX / matches**2)

    def _describe(self, digest: bytes) -> MixUp:
        now = self._replayed[digest]
        return MixUp(self._description, self._recorded[digest].command, now.command, now.location)
