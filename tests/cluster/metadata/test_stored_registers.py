"""The registers in the files of a stopped member, and the fencing of the quorum that they left."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from perdure.cluster.metadata.raft import snapshot
from perdure.cluster.metadata.raft.configuration import (
    Quorum,
    Quorums,
    begin_move,
    find_restored_quorum,
    make_restored_quorum,
)
from perdure.cluster.metadata.raft.raft_log import COMMAND_PREFIX, DurableJournal, create_journal
from perdure.cluster.metadata.raft.state_machine import Cas, RegisterMap, encode_command
from perdure.cluster.metadata.raft.stored_registers import read_stored_registers
from perdure.cluster.metadata.register_store import Versioned
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import DataDirectoryDamaged, MetadataForked
from perdure.storage.disk import OsDisk

# Entry 1 is the library's own. Each later one writes the next version of a register.
_WRITES = [encode_command(Cas(1, n, 0, "k", n - 1 or None, b"%d" % n)) for n in range(1, 7)]
_ENTRIES = [(b"\1", 1, 0), *((COMMAND_PREFIX + each, n, 1) for n, each in enumerate(_WRITES, 2))]


def _read(folder: Path, log: range, snapshot_index: int) -> dict[str, Versioned]:
    disk, entropy = OsDisk(folder), SystemEntropy()
    create_journal(disk, entropy, 1 << 16)
    journal = DurableJournal(disk, entropy, 1 << 16)
    for index in log:
        journal.add(*_ENTRIES[index - 1])
    journal.barrier()
    journal.close()
    if snapshot_index:
        state = RegisterMap()
        for write in _WRITES[: snapshot_index - 1]:
            state.apply(write)
        previous, last = _ENTRIES[snapshot_index - 2 : snapshot_index]
        disk.replace(
            snapshot.NAME, snapshot.encode_dump(snapshot.Dump(last, previous, state.encode()))
        )
    return read_stored_registers(disk, entropy)


@pytest.mark.parametrize(
    ("log", "snapshot_index"),
    [(range(1, 8), 0), (range(3, 8), 4), (range(1, 8), 4), (range(1, 3), 7)],
)
def test_registers_come_from_snapshot_and_log(
    tmp_path: Path, log: range, snapshot_index: int
) -> None:
    assert _read(tmp_path, log, snapshot_index) == {"k": Versioned(6, b"6")}


def test_missing_snapshot_is_reported(tmp_path: Path) -> None:
    with pytest.raises(DataDirectoryDamaged, match="snapshot is missing"):
        _read(tmp_path, range(3, 8), 0)


def test_fenced_nodes_with_the_old_quorum_do_not_block_a_start() -> None:
    wanted = Quorum(0, "c", {"b1": "b1:1"}, {1: "s"}, {1: "d"}, fenced=("a1",))
    restored = Quorums(make_restored_quorum(wanted, [Quorums()], 5))
    assert find_restored_quorum(restored, {"a1": Quorums()}) is None
    assert find_restored_quorum(Quorums(), {"a1": Quorums(), "b1": restored}) == restored.current
    with pytest.raises(MetadataForked):
        find_restored_quorum(restored, {"b2": Quorums()})
    moving = begin_move(restored, replace(wanted, fenced=()))
    assert moving is not None and Quorums(moving.following).fenced == ("a1",)


def test_next_restore_unfences_names_that_have_joined_again() -> None:
    wanted = Quorum(0, "c", {"b1": "b1:1"}, {1: "s"}, {1: "d"})
    first = Quorums(make_restored_quorum(replace(wanted, fenced=("a1", "a2")), [], 5, ["b1"]))
    second = Quorums(make_restored_quorum(wanted, [first], 9, ["b1", "a1"]))
    assert second.fenced == ("a2",)
    with pytest.raises(MetadataForked, match="a1"):
        find_restored_quorum(second, {"a1": first})
