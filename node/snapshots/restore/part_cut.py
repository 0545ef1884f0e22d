"""Turns the part of an increment into a consistent cut (see ``sets/consistent_cut.py``).

With one steady clock, it already is one, because every record is later than its causes. In a
cluster, or after a clock was set back, a message can seem to arrive before it was sent.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cache

import msgspec
from msgspec.structs import replace

from perdure.engine.commands.commands import TrimOutbox, decode_command
from perdure.node.snapshots.formats.increment_format import AppliedRecord
from perdure.node.snapshots.formats.increment_part import IncrementPart, split_records

# Maps a partition's LSNs to the last message that it had sent to each partition by then.
SentMessages = Mapping[int, Sequence[int]]
# Finds that out for a partition's records, and for the LSN that precedes them.
FindSent = Callable[[int, Sequence[AppliedRecord]], SentMessages]
_Channel = tuple[int, int]  # the sender and the receiver


def make_consistent(part: IncrementPart, find_sent: FindSent) -> IncrementPart:
    """Returns the largest share of a part in which no message is lost, or received unsent.

    ``find_sent`` needs a partition's tables, so it is called only if the records leave a doubt.
    """
    sent = cache(lambda p: find_sent(p, [each for each in part.records if each.partition == p]))
    trims = {each: trim for each in part.records if (trim := _read_trim(each)) is not None}
    records, rest = part.records, part.rest
    while True:
        cut = _Cut(records, rest, trims, sent)
        records, dropped = split_records(records, cut.lacks_cause)
        if not dropped:
            return replace(part, records=records, rest=rest)
        rest = dropped + rest


class _Cut:
    """What is known about the messages if ``records`` are applied, and ``rest`` is left out."""

    def __init__(
        self,
        records: Sequence[AppliedRecord],
        rest: Sequence[AppliedRecord],
        trims: Mapping[AppliedRecord, TrimOutbox],
        sent: Callable[[int], SentMessages],
    ) -> None:
        self._trims, self._sent = trims, sent
        # The last LSN of each partition that has records in ``rest``.
        self._ends = {each.partition: each.lsn - 1 for each in reversed(rest)}
        self._trimmed: dict[_Channel, int] = {}
        self._unreceived: dict[_Channel, int] = {}  # the first message that may be only in ``rest``
        for record in records:
            if (trim := trims.get(record)) is not None:
                self._trimmed[record.partition, trim.partition] = trim.sequence
        for record in rest:
            if (origin := record.origin) is not None:
                self._unreceived.setdefault((origin.partition, record.partition), origin.sequence)

    def lacks_cause(self, record: AppliedRecord) -> bool:
        """Returns whether a record trims an unreceived message, or receives an unsent one."""
        if (trim := self._trims.get(record)) is not None:
            unreceived = self._unreceived.get((record.partition, trim.partition))
            return unreceived is not None and unreceived <= trim.sequence
        origin = record.origin
        if origin is None or (end := self._ends.get(origin.partition)) is None:
            return False
        if origin.sequence <= self._trimmed.get((origin.partition, record.partition), 0):
            return False
        return origin.sequence > self._sent(origin.partition)[end][record.partition]


def _read_trim(record: AppliedRecord) -> TrimOutbox | None:
    try:
        command = decode_command(record.payload)
    except msgspec.DecodeError:  # The replay reports this.
        return None
    return command if isinstance(command, TrimOutbox) else None
