"""Read-only access to the registers in a metadata member's snapshot and log files."""

import msgspec

from perdure.cluster.metadata.raft.member_storage import read_base
from perdure.cluster.metadata.raft.raft_log import COMMAND_PREFIX, DurableJournal, storage_damaged
from perdure.cluster.metadata.raft.snapshot import NAME, decode_dump
from perdure.cluster.metadata.raft.state_machine import RegisterMap
from perdure.cluster.metadata.register_store import Versioned
from perdure.core.entropy import Entropy
from perdure.storage.disk import Disk


class StoredCopy(msgspec.Struct, frozen=True):
    """A member's registers, with the term and index of the last log entry applied to them."""

    registers: dict[str, Versioned]
    term: int
    index: int


def read_stored_registers(disk: Disk, entropy: Entropy) -> dict[str, Versioned]:
    """Reads the registers from a member's files.

    As with ``read_stored_copy``, the result may lack recent writes or include uncommitted ones.
    """
    return read_stored_copy(disk, entropy).registers


def read_stored_copy(disk: Disk, entropy: Entropy) -> StoredCopy:
    """Rebuilds the registers by loading a member's snapshot and replaying the rest of its log.

    The result may lack the quorum's latest writes. It may also include writes that were never
    committed, because a member doesn't store its commit index.

    Raises:
        DataDirectoryDamaged: The log or the snapshot is corrupt.
    """
    journal = DurableJournal(disk, entropy, is_read_only=True)
    entries = journal[:]
    journal.close()
    state, applied, term = RegisterMap(), 0, 0
    try:
        if disk.exists(NAME):
            dump = decode_dump(disk.read_file(NAME))
            state.load(dump.state)
            _, applied, term = dump.last
            if dump.last not in entries:
                entries = []  # the snapshot came from the leader and replaces this log
        elif (base := read_base(disk)) is not None:
            state.begin(base)
    except msgspec.MsgspecError as error:
        raise storage_damaged("the stored registers are invalid") from error
    if entries and entries[0][1] > applied + 1:
        raise storage_damaged(f"the snapshot is missing, and the log starts at {entries[0][1]}")
    for command, index, _ in entries:
        if index > applied and command.startswith(COMMAND_PREFIX):
            state.apply(command.removeprefix(COMMAND_PREFIX))
    _, index, term = entries[-1] if entries else (b"", applied, term)
    return StoredCopy(state.registers, term, index)
