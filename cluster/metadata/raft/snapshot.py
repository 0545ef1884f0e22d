"""Raft snapshots of the registers, which pysyncobj calls dumps.

Each member writes its own snapshot to the ``dump`` file, and a leader sends it to members that need
entries it has already compacted. The file holds a magic number, a CRC (u32) and a MessagePack body
with the registers and the last two entries that they cover. It is replaced atomically and synced
before those entries are dropped from the log. A member refuses to start if there is a gap between
its snapshot and its log.

The library swallows exceptions from the serializer. They are therefore saved in ``failure``, and
``check`` re-raises them before the member sends anything.
"""

import zlib
from collections.abc import Callable

import msgspec

from perdure.cluster.metadata.raft.raft_log import DurableJournal, Entry, storage_damaged
from perdure.cluster.metadata.raft.state_machine import RegisterMap
from perdure.core.errors import DataDirectoryDamaged
from perdure.core.limits import KIB
from perdure.storage.disk import Disk, DiskFullError

# The chunk size for sending a snapshot to a lagging member.
METADATA_DUMP_CHUNK_BYTES = 64 * KIB


NAME = "dump"
_MAGIC = b"PRDMETAD"
_HEAD_BYTES = len(_MAGIC) + 4

Chunk = tuple[bytes, bool, bool]
"""A snapshot chunk as ``(content, is_first, is_last)``. The last chunk is empty."""


class Dump(msgspec.Struct, frozen=True, array_like=True):
    """A snapshot of the registers, taken after the log entry ``last`` was applied.

    ``previous`` is the entry before ``last``. It is needed to check the next append.
    """

    last: Entry
    previous: Entry
    state: bytes


_decoder = msgspec.msgpack.Decoder(Dump)


def encode_dump(dump: Dump) -> bytes:
    body = msgspec.msgpack.encode(dump)
    return _MAGIC + zlib.crc32(body).to_bytes(4, "little") + body


def decode_dump(content: bytes) -> Dump:
    """Decodes a snapshot file. Raises ``DataDirectoryDamaged`` if it is corrupt."""
    body = content[_HEAD_BYTES:]
    if content[:_HEAD_BYTES] != _MAGIC + zlib.crc32(body).to_bytes(4, "little"):
        raise storage_damaged(f"wrong checksum in the file {NAME}")
    try:
        return _decoder.decode(body)
    except msgspec.MsgspecError as error:
        raise storage_damaged(f"invalid content in the file {NAME}") from error


class DumpSerializer:
    """Saves, loads and transfers Raft snapshots, replacing pysyncobj's own serializer.

    ``translate`` converts the result of saving a snapshot (True for success, False for failure,
    None if there was no attempt) to pysyncobj's status constant. The camel-case names also come
    from pysyncobj.
    """

    def __init__(
        self,
        disk: Disk,
        journal: DurableJournal,
        state: RegisterMap,
        translate: Callable[[bool | None], object],
    ) -> None:
        self._disk = disk
        self._journal = journal
        self._state = state
        self._translate = translate
        self._written: bool | None = None  # the outcome that the library has yet to poll
        self._current_id = 0
        self._written_dump = (b"", (0, 0))
        # The latest snapshot that the library has been told about. One must always be available to
        # send, or the library's tick spins until its time limit.
        self._content = b""
        self.end = (0, 0)  # index and term of its last entry
        self._sent: dict[object, int] = {}
        self._received: bytearray | None = None
        self.failure: BaseException | None = None

    def check(self) -> None:
        """Re-raises the exception that pysyncobj swallowed, if any."""
        if self.failure is not None:
            raise self.failure

    def has_dump(self) -> bool:
        return self._disk.exists(NAME)

    # --- pysyncobj interface ----------------------------------------------------------------------

    def checkSerializing(self) -> tuple[object, int]:
        written, self._written = self._written, None
        if written:
            self._content, self.end = self._written_dump
            # Restart transfers in progress, or they would mix chunks from two snapshots.
            self._sent.clear()
        return self._translate(written), self._current_id

    def serialize(self, data: tuple[None, Entry, Entry, object], id: int) -> None:
        """Writes a snapshot of the current registers. ``data`` has the last two applied entries."""
        _, last, previous, _ = data
        self._current_id = id
        try:
            content = encode_dump(Dump(last, previous, self._state.encode()))
            self._disk.replace(NAME, content)
            self._written_dump = content, (last[1], last[2])
            self._written = True
        except DiskFullError:
            # The log keeps growing within the space that its file has reserved.
            self._written = False
        except BaseException as error:  # bulkhead: saved so that ``check`` can re-raise it
            self.failure = error
            raise

    def deserialize(self) -> tuple[None, Entry, Entry, frozenset[object]]:
        """Restores the registers from the snapshot file, and returns its last two log entries.

        The result is the tuple that pysyncobj expects. If the log contains those two entries, all
        earlier ones are removed from it.
        """
        try:
            self._content = self._disk.read_file(NAME)
            dump = decode_dump(self._content)
            self._align(dump)
            self._state.load(dump.state)
            self.end = (dump.last[1], dump.last[2])
            return None, dump.last, dump.previous, frozenset()
        except BaseException as error:  # bulkhead: saved so that ``check`` can re-raise it
            self.failure = error
            raise

    def getTransmissionData(self, transmissionID: object) -> Chunk | None:
        if not self._content:
            return None
        start = self._sent.get(transmissionID, 0)
        chunk = self._content[start : start + METADATA_DUMP_CHUNK_BYTES]
        self._sent[transmissionID] = start + len(chunk)
        if not chunk:
            del self._sent[transmissionID]
        return chunk, start == 0, not chunk

    def setTransmissionData(self, data: Chunk | None) -> bool:
        """Buffers a snapshot chunk from the leader, and saves the snapshot after the last chunk.

        Returns True once a complete, valid snapshot has been saved.
        """
        if data is None:
            return False
        chunk, is_first, is_last = data
        if is_first:
            self._received = bytearray()
        if self._received is None:
            return False  # The first chunks were lost with an earlier connection.
        self._received += chunk
        if not is_last:
            return False
        content, self._received = bytes(self._received), None
        try:
            decode_dump(content)
        except DataDirectoryDamaged:
            return False  # It is corrupt or mixes two snapshots, so don't overwrite ours.
        try:
            self._disk.replace(NAME, content)
        except BaseException as error:  # bulkhead: saved so that ``check`` can re-raise it
            self.failure = error
            raise
        return True

    def cancelTransmisstion(self, id: object) -> None:
        """Resets a member's snapshot transfer. The misspelled name comes from the library."""
        self._sent.pop(id, None)

    # --- Helpers ----------------------------------------------------------------------------------

    def _align(self, dump: Dump) -> None:
        # After a crash, the log may still have entries that the snapshot covers.
        journal = self._journal
        first = journal[0][1]
        if first > dump.previous[1]:
            raise storage_damaged(
                f"the log starts at entry {first}, but the snapshot ends at {dump.last[1]}"
            )
        position = dump.previous[1] - first
        if journal[position : position + 2] == [dump.previous, dump.last]:
            journal.deleteEntriesTo(position)
