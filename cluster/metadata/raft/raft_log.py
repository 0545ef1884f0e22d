"""A metadata member's durable Raft log, term and vote, stored in the ``journal`` file.

The library's changes are buffered until ``barrier`` writes and syncs them as one atomic group. The
file layout is:

    header    one sector: magic, per-file salt, CRC
    groups    each sector-aligned: magic u32, payload length u32, sequence u64,
              CRC u32 (over salt, length, sequence and payload), MessagePack payload, padding

The first invalid group is taken to be a torn write, which was never acknowledged, and marks the end
of the log. A valid group after it means that the file is corrupt. When the file is full, it is
replaced by one that holds the current state as a single group. After a failed write, the state on
disk is unknown, so every later barrier raises.
"""

import struct
import zlib
from collections.abc import Iterator
from typing import overload

import msgspec

from perdure.core.entropy import Entropy
from perdure.core.errors import DataDirectoryDamaged
from perdure.core.invariant import invariant
from perdure.core.limits import METADATA_JOURNAL_BYTES, SECTOR_BYTES
from perdure.storage.disk import Disk

NAME = "journal"
COMMAND_PREFIX = b"\0"  # the library's type byte for state machine commands
_TEMPORARY = "journal.new"

Entry = tuple[bytes, int, int]
"""A Raft log entry as pysyncobj represents it: ``(command, index, term)``."""

_HEADER = struct.Struct("<8sQ")
_MAGIC = b"PRDMETAJ"
_GROUP = struct.Struct("<4sIQI")
_GROUP_MAGIC = b"\xf5GRP"
_CRC = struct.Struct("<I")
_SALTED = struct.Struct("<QIQ")


class _Add(msgspec.Struct, frozen=True, tag=1, array_like=True):
    command: bytes
    index: int
    term: int


class _Cut(msgspec.Struct, frozen=True, tag=2, array_like=True):
    first_index: int  # This entry and all later ones are deleted.


class _Drop(msgspec.Struct, frozen=True, tag=3, array_like=True):
    first_index: int  # All entries before this one are deleted.


class _Clear(msgspec.Struct, frozen=True, tag=4, array_like=True):
    pass


class _Vote(msgspec.Struct, frozen=True, tag=5, array_like=True):
    term: int
    voted_for: int | None


_Change = _Add | _Cut | _Drop | _Clear | _Vote
_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(list[_Change])


def storage_damaged(problem: str) -> DataDirectoryDamaged:
    """Builds the error to raise when a metadata member's files are damaged."""
    return DataDirectoryDamaged(
        f"the storage of this node's metadata member is damaged ({problem}): "
        "empty the data directory and run `perdure nodes replace`"
    )


def create_journal(disk: Disk, entropy: Entropy, file_bytes: int = METADATA_JOURNAL_BYTES) -> None:
    """Creates an empty log file for ``DurableJournal`` to open."""
    _write_file(disk, entropy, [], file_bytes)


class DurableJournal:
    """Crash-safe storage for the Raft log, term and vote, replacing pysyncobj's own journal.

    Changes are buffered until ``barrier`` is called. The camel-case names come from pysyncobj.
    """

    def __init__(
        self,
        disk: Disk,
        entropy: Entropy,
        file_bytes: int = METADATA_JOURNAL_BYTES,
        *,
        is_read_only: bool = False,
    ) -> None:
        """Loads the log from disk.

        If ``is_read_only`` is set, the file isn't repaired, so a running member's log can be read
        safely.

        Raises:
            DataDirectoryDamaged: The file is missing or corrupt.
        """
        self._disk = disk
        self._entropy = entropy
        self._file_bytes = file_bytes
        self._entries: list[Entry] = []
        self._term = 0
        self._voted_for: int | None = None
        self._staged: list[_Change] = []
        self._failure: BaseException | None = None
        self.entries_bytes = 0
        self._sequence = 0
        if not disk.exists(NAME):
            raise storage_damaged(f"the file {NAME} is missing")
        if disk.exists(_TEMPORARY) and not is_read_only:
            disk.remove(_TEMPORARY)
        self._recover(is_read_only)

    # --- pysyncobj interface ----------------------------------------------------------------------

    def add(self, command: bytes, idx: int, term: int) -> None:
        self._stage(_Add(bytes(command), idx, term))

    def clear(self) -> None:
        self._stage(_Clear())

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        if entryFrom < len(self._entries):
            self._stage(_Cut(self._entries[entryFrom][1]))

    def deleteEntriesTo(self, entryTo: int) -> None:
        if entryTo > 0:
            invariant(entryTo < len(self._entries), "a journal keeps an entry", position=entryTo)
            self._stage(_Drop(self._entries[entryTo][1]))

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self._entries[item]

    def __len__(self) -> int:
        return len(self._entries)

    def getRaftCommitIndex(self) -> int:
        return 1  # The commit index isn't stored, because the leader sends it again.

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Does nothing: the commit index isn't stored."""

    def setCurrentTerm(self, term: int, votedForNodeId: int | None) -> None:
        self._stage(_Vote(term, votedForNodeId))

    def getCurrentTerm(self) -> int:
        return self._term

    def getVotedForNodeId(self) -> int | None:
        return self._voted_for

    def onOneSecondTimer(self) -> None:
        """Does nothing. pysyncobj requires this hook, but the journal has no periodic work."""

    def _destroy(self) -> None:
        self.close()

    # --- Durability -------------------------------------------------------------------------------

    def close(self) -> None:
        """Closes the file without flushing pending changes."""
        self._file.close()

    def barrier(self) -> None:
        """Writes all buffered changes to disk as one atomic group, and syncs the file.

        Raises:
            OSError: This or an earlier write failed.
        """
        if self._failure is not None:
            raise OSError(
                getattr(self._failure, "errno", None),
                f"the metadata member's log can't be trusted after a failed write: {self._failure}",
            )
        if not self._staged:
            return
        try:
            group = _frame(self._salt, self._sequence + 1, self._staged)
            if self._end + len(group) > self._file_size:
                self._rewrite()
            else:
                self._file.write([group], self._end)
                self._file.sync_data()
                self._end += len(group)
                self._sequence += 1
        except BaseException as error:  # bulkhead: stored for later barriers, and raised
            self._failure = error
            raise
        self._staged.clear()

    # --- Helpers ----------------------------------------------------------------------------------

    def _stage(self, change: _Change) -> None:
        self._perform(change)
        self._staged.append(change)

    def _perform(self, change: _Change) -> None:
        entries = self._entries
        match change:
            case _Add():
                if entries and change.index != entries[-1][1] + 1:
                    raise ValueError(f"entry {change.index} follows {entries[-1][1]}")
                entries.append((change.command, change.index, change.term))
                self.entries_bytes += len(change.command)
                return
            case _Vote():
                self._term, self._voted_for = change.term, change.voted_for
                return
            case _Cut():
                del entries[change.first_index - entries[0][1] :]
            case _Drop():
                del entries[: change.first_index - entries[0][1]]
            case _Clear():
                entries.clear()
        self.entries_bytes = sum(len(entry[0]) for entry in entries)

    def _rewrite(self) -> None:
        self._file.close()
        kept: list[_Change] = [_Add(*entry) for entry in self._entries]
        _write_file(
            self._disk,
            self._entropy,
            [_Vote(self._term, self._voted_for), *kept],
            self._file_bytes,
        )
        self._open()

    def _open(self) -> bytes:
        self._file = self._disk.open(NAME)
        self._file_size = self._file.size()
        content = self._file.read(self._file_size, 0)
        magic, self._salt = _HEADER.unpack_from(content.ljust(_HEADER.size))
        crc = content[_HEADER.size : _HEADER.size + _CRC.size]
        if magic != _MAGIC or crc != _CRC.pack(zlib.crc32(content[: _HEADER.size])):
            raise storage_damaged(f"invalid header in the file {NAME}")
        self._end, self._sequence = SECTOR_BYTES, 0
        for end, sequence, _ in _groups(content, self._salt):
            self._end, self._sequence = end, sequence
        return content

    def _recover(self, is_read_only: bool) -> None:
        content = self._open()
        last_start = last_end = SECTOR_BYTES
        for end, sequence, payload in _groups(content, self._salt):
            last_start, last_end = last_end, end
            try:
                for change in _decoder.decode(payload):
                    self._perform(change)
            except (msgspec.MsgspecError, ValueError, IndexError) as error:
                raise storage_damaged(
                    f"invalid group {sequence} in the file {NAME}: {error}"
                ) from error
        rest = content[self._end :]
        position = rest.find(_GROUP_MAGIC)
        while position >= 0:
            if _parse(rest, position, self._salt) is not None:
                raise storage_damaged(f"the file {NAME} is invalid after group {self._sequence}")
            position = rest.find(_GROUP_MAGIC, position + 1)
        if is_read_only:
            return
        if any(rest):
            # Erase the torn group, so that a later recovery can't read its remains.
            self._file.write([bytes(len(rest))], self._end)
        # The member is about to acknowledge what it has read, but the previous process may have
        # died before syncing its last group or rename. A failed sync even leaves the pages marked
        # as clean, so the group has to be written again.
        self._file.write([content[last_start:last_end]], last_start)
        self._file.sync_data()
        self._disk.sync_folder("")


def _frame(salt: int, sequence: int, changes: list[_Change]) -> bytes:
    payload = _encoder.encode(changes)
    crc = zlib.crc32(payload, zlib.crc32(_SALTED.pack(salt, len(payload), sequence)))
    group = _GROUP.pack(_GROUP_MAGIC, len(payload), sequence, crc) + payload
    return group.ljust(-(-len(group) // SECTOR_BYTES) * SECTOR_BYTES, b"\0")


def _parse(content: bytes, position: int, salt: int) -> tuple[int, bytes] | None:
    """Returns the sequence number and payload of a group, or None if it is invalid."""
    if position + _GROUP.size > len(content):
        return None
    magic, length, sequence, crc = _GROUP.unpack_from(content, position)
    start = position + _GROUP.size
    if magic != _GROUP_MAGIC or start + length > len(content):
        return None
    payload = content[start : start + length]
    if crc != zlib.crc32(payload, zlib.crc32(_SALTED.pack(salt, length, sequence))):
        return None
    return sequence, payload


def _groups(content: bytes, salt: int) -> Iterator[tuple[int, int, bytes]]:
    """Yields ``(end offset, sequence number, payload)`` for each valid group, in order."""
    position, expected = SECTOR_BYTES, 1
    while (group := _parse(content, position, salt)) is not None and group[0] == expected:
        position += -(-(_GROUP.size + len(group[1])) // SECTOR_BYTES) * SECTOR_BYTES
        expected += 1
        yield position, group[0], group[1]


def _write_file(disk: Disk, entropy: Entropy, changes: list[_Change], file_bytes: int) -> None:
    salt = entropy.bits(64)
    header = _HEADER.pack(_MAGIC, salt)
    head = (header + _CRC.pack(zlib.crc32(header))).ljust(SECTOR_BYTES, b"\0")
    group = _frame(salt, 1, changes)
    size = max(file_bytes, 2 * (len(head) + len(group)))
    if disk.exists(_TEMPORARY):
        disk.remove(_TEMPORARY)
    file = disk.create_zeroed(_TEMPORARY, -(-size // SECTOR_BYTES) * SECTOR_BYTES)
    file.write([head, group], 0)
    file.sync_data()
    file.close()
    disk.rename(_TEMPORARY, NAME)
    disk.sync_folder("")
