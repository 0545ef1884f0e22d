"""The part of an increment is shortened until no message is lost, or received unsent."""

import pytest
from tests.support.snapshot_tails import CHAIN, counter_record

from perdure.engine.commands.commands import TrimOutbox, encode_command
from perdure.engine.state_machine import Origin
from perdure.node.snapshots.formats.increment_format import AppliedRecord, Increment
from perdure.node.snapshots.formats.increment_part import take_part
from perdure.node.snapshots.formats.snapshot_format import ChainPosition
from perdure.node.snapshots.restore.part_cut import make_consistent

# Each log has a letter for each record: it sends, receives or trims the message to or from the
# other partition, or is a call. The records in upper case are after the requested time.
CASES = {
    "message was sent": (("sC", "rC"), [1, 1], [0]),
    "message is on its way": (("sT", "R"), [1, 0], []),
    "message was trimmed": (("stC", "rC"), [2, 1], []),
    "sender is complete": (("s", "rC"), [1, 1], []),
    "message arrives before it is sent": (("cS", "crc"), [1, 1], [0]),
    "message is trimmed before it arrives": (("stc", "cR"), [1, 1], []),
    "dropped record has an effect": (("Sr", "rsC"), [0, 0], [0]),
    "dropped record was a cause": (("crS", "rs"), [1, 0], [0, 1]),
}


def read_log(partition, letters):
    other = 1 - partition
    for lsn, letter in enumerate(letters, 1):
        origin = Origin(other, 1) if letter in "rR" else None
        is_trim = letter in "tT"
        payload = encode_command(TrimOutbox(other, 1)) if is_trim else counter_record(1).payload
        yield AppliedRecord(partition, lsn, 1, int(letter.isupper()), origin, payload)


@pytest.mark.parametrize(("logs", "lengths", "opened"), CASES.values(), ids=list(CASES))
def test_part_becomes_a_consistent_cut(logs, lengths, opened):
    asked = []

    def find_sent(partition, records):
        asked.append(partition)
        return {n: [logs[partition][:n].count("s")] * 2 for n in range(len(records) + 1)}

    records = (*read_log(0, logs[0]), *read_log(1, logs[1]))
    whole = Increment(
        fingerprint="", position=ChainPosition(CHAIN, 0), closed_ms=2, records=records
    )
    part = make_consistent(take_part(whole, 0, b""), find_sent)
    assert [sum(each.partition == p for each in part.records) for p in (0, 1)] == lengths
    assert sorted(asked) == opened
