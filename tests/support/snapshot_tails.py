"""Builds a snapshot set and the increments that follow it, without running a node."""

from contextlib import closing
from pathlib import Path

from msgspec.structs import replace
from tests.support.snapshot_sets import FINGERPRINT, OWNER, PARTITIONS, add_member, make_set

from perdure.engine.commands.commands import PatchState, encode_command
from perdure.engine.objects import state_entries
from perdure.engine.tables.keys import object_group
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.snapshots.formats.increment_format import (
    AppliedRecord,
    Increment,
    chain_name,
    encode_increment,
    increment_key,
)
from perdure.node.snapshots.formats.snapshot_files import claim_prefix, put_set
from perdure.node.snapshots.formats.snapshot_format import ChainPosition
from perdure.storage.lmdb_store import LmdbStore
from perdure.storage.object_store import ObjectStore

CHAIN, LATER_CHAIN = chain_name(5, 0, 1), chain_name(6, 0, 1)
SET_LSN = 10


class Chain:
    """A set, whose nth increment closes at second n and sets a counter in partition 0 to n."""

    def __init__(self, store: ObjectStore, scratch: Path | None = None) -> None:
        """Without a ``scratch`` folder, the set has no tables."""
        self.store = store
        self.length = 0
        claim_prefix(store, OWNER)
        members = [
            add_member(store, scratch / f"tables-{number}", number, SET_LSN, is_empty=True)
            for number in range(PARTITIONS if scratch else 0)
        ]
        self.document = replace(make_set(members), log=ChainPosition(CHAIN, 1))
        put_set(store, self.document)

    def append(self, **changes) -> str:
        """Stores the next increment, with ``changes`` to its fields, and returns its key."""
        self.length += 1
        increment = Increment(
            fingerprint=FINGERPRINT,
            position=ChainPosition(CHAIN, self.length),
            closed_ms=1000 * self.length,
            records=(counter_record(self.length),),
        )
        increment = replace(increment, **changes)
        self.store.put(key := increment_key(increment.position), encode_increment(increment))
        return key


def counter_record(number: int) -> AppliedRecord:
    command = PatchState("Counter", "a", False, None, ((b"count", b"%d" % number),))
    return AppliedRecord(0, SET_LSN + number, 6, 1000 * number, None, encode_command(command))


def read_counter(data_directory: Path) -> int:
    with closing(LmdbStore(data_directory / "partitions/0")) as tables:
        entries = state_entries(PartitionStore(tables, b"", 0), object_group("Counter", "a"))
    return int(entries[0].value) if entries else 0
