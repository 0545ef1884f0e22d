"""A node's write-ahead log: a single sequence of frames shared by all partitions.

Writes come from ``cluster/log/group_commit.py``, one at a time, while ``ensure_spare`` and
``recycle`` may run concurrently on another thread. Files are zero-filled once and then recycled,
because syncing an overwritten block is much faster than syncing a newly allocated one.

Invariants:
- Group k+1 is written only after the sync of group k has returned.
- Nothing is acknowledged before it is synced.
- A failed write or sync is never retried, unless the write failed for lack of space.
- A file is recycled only if none of its records are needed and a later file has a synced
  checkpoint.
"""

import errno
import threading
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from perdure.core.entropy import Entropy
from perdure.core.errors import LogDamaged
from perdure.core.failpoint import failpoint
from perdure.core.invariant import invariant
from perdure.core.limits import (
    DISK_FREE_BYTES_MIN,
    DISK_RESERVE_BYTES,
    SECTOR_BYTES,
    WAL_FILE_BYTES,
    WAL_FIRST_FILE_BYTES,
)
from perdure.core.structured_logging import logger
from perdure.storage.disk import Disk, DiskFullError, File
from perdure.storage.wal_format import (
    FLAG_GROUP_END,
    FRAME_HEADER_BYTES,
    FileHeader,
    Frame,
    FrameHeader,
    FrameType,
    decode_frame_header,
    encode_file_header,
    encode_frame_header,
)
from perdure.storage.wal_index import FoundRecords, FrameIndex, RecordSearch

FOLDER = "wal"
RESERVE = f"{FOLDER}/reserve"
_SPARE_PREFIX = "spare-"
# A spare is zero-filled as soon as there is none, which is before the previous file is free. With
# room for only one spare, that file would always be deleted instead of reused.
_SPARES_MAX = 2
_PAGE_BYTES = 4096
# An index file holds the log file's sequence number and a list of (partition, segment, end).
_Index = tuple[int, list[tuple[int, int, int]]]
_CHANGED = "a frame has changed since it was written"

log = logger("wal")

SegmentKey = tuple[int, int]
"""Identifies one segment of a partition's log, as ``(partition, segment index)``."""


class WalIdentity(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster and disk that a log belongs to, as recorded in every file header."""

    fingerprint: bytes
    storage_uuid: bytes


class WalSizes(msgspec.Struct, frozen=True, kw_only=True):
    """Log file sizes and disk space thresholds, in bytes. Tests use smaller values."""

    first_file: int = WAL_FIRST_FILE_BYTES
    file: int = WAL_FILE_BYTES
    # Used instead of ``file`` when a full-size file would leave less than ``free_min`` free.
    small_file: int = WAL_FIRST_FILE_BYTES
    free_min: int = DISK_FREE_BYTES_MIN
    reserve: int = DISK_RESERVE_BYTES

    def __post_init__(self) -> None:
        invariant(
            all(size % SECTOR_BYTES == 0 for size in (self.first_file, self.file, self.small_file)),
            "files are whole sectors",
            sizes=self,
        )


class WalFile:
    """One file of the write-ahead log, with an index of its records."""

    __slots__ = ("file", "index", "nonce", "seq", "size")

    def __init__(self, seq: int, nonce: int, size: int, file: File) -> None:
        self.seq = seq
        self.nonce = nonce
        self.size = size
        self.file = file
        self.index = FrameIndex()

    @property
    def extents(self) -> dict[SegmentKey, int]:
        """Maps each segment to the offset that follows its last record in this file."""
        return self.index.extents


class WalTail(NamedTuple):
    """The end of the log, where the next group of frames will be written.

    ``position`` is a byte offset in the last file. The other fields go into the next frame's
    header, and link it to the previous frame.
    """

    position: int
    frame_seq: int
    prev_crc: int
    group_id: int


class WalStatistics(msgspec.Struct, frozen=True):
    """The write-ahead log's current disk usage, and how much it has written since it was opened."""

    files: int
    spares: int
    groups: int
    frames: int
    bytes_written: int
    disk_bytes: int = 0


def file_name(seq: int) -> str:
    """Returns the path of log file number ``seq``, relative to the data directory."""
    return f"{FOLDER}/{seq:016d}.log"


def index_name(seq: int) -> str:
    """Returns the path of the index file that is written when log file ``seq`` fills up."""
    return f"{FOLDER}/{seq:016d}.idx"


class Wal:
    """An open write-ahead log, ready for appending. Use ``wal_recovery.open_wal`` to get one."""

    def __init__(
        self,
        disk: Disk,
        identity: WalIdentity,
        sizes: WalSizes,
        entropy: Entropy,
        files: list[WalFile],
        tail: WalTail,
    ) -> None:
        self._disk = disk
        self._identity = identity
        self._sizes = sizes
        self._entropy = entropy
        self._files = files
        self._tail = tail
        # Names and sizes, oldest first. A spare that was never taken would keep its old records.
        self._spares: list[tuple[str, int]] = []
        # True after an overwrite has failed for lack of space, on a copy-on-write file system.
        self._lacks_blocks = False
        self._waiting_bytes = 0  # the size of the group that is waiting for a new file
        self._discarded_seq = 0  # files up to this one are deleted instead of recycled
        self._ended_seq = 0  # a file that must not be appended to any further
        self._files_lock = threading.Lock()
        self._read_lock = threading.Lock()
        self._groups = self._frames = self._bytes = 0
        self._synced_group = (tail.group_id - 1) & 0xFFFF_FFFF
        self._checkpoint_file_seq = -1  # file with the latest synced checkpoint
        self._checkpoint_written = -1
        self.wants_checkpoint = True
        self.keep_free_bytes = 0  # the node's reserve, if it exceeds ``WalSizes.free_min``
        live = {index_name(file.seq) for file in files}
        for name in disk.list_folder(FOLDER):
            path = f"{FOLDER}/{name}"
            if name.startswith(_SPARE_PREFIX):
                self._adopt_spare(path)
            elif name.endswith(".tmp") or (name.endswith(".idx") and path not in live):
                disk.remove(path)

    def append(self, frames: Sequence[Frame]) -> None:
        """Writes the frames as one group. They aren't durable until the next ``sync``.

        Raises:
            DiskFullError: There is no space for a new file, or for new blocks in this one. The
                group doesn't count as written, and its frames may be appended again.
            OSError: The write failed, and the log is no longer usable.
        """
        sizes = [FRAME_HEADER_BYTES + sum(map(len, frame.body)) for frame in frames]
        size = sum(sizes)
        file = self._files[-1]
        if self.must_roll(size):
            invariant(
                SECTOR_BYTES + size <= self._sizes.file, "a group fits into a file", size=size
            )
            file = self._roll(SECTOR_BYTES + size)
        tail = self._tail
        parts: list[bytes] = []
        frame_seq = tail.frame_seq
        prev_crc = tail.prev_crc
        last = len(frames) - 1
        for number, frame in enumerate(frames):
            header, prev_crc = encode_frame_header(
                frame,
                flags=FLAG_GROUP_END if number == last else 0,
                frame_seq=frame_seq,
                prev_crc=prev_crc,
                group=(tail.group_id, number + 1),
                nonce=file.nonce,
            )
            frame_seq += 1
            parts.append(header)
            parts.extend(frame.body)
        parts.append(_pad_to_page(tail.position + size, file.size))
        failpoint("wal.before_write")
        try:
            file.file.write(parts, tail.position)
        except DiskFullError:
            self._lacks_blocks = True
            self._release_reserve()
            raise
        # Index only after the write, because a retry may put the frames at other positions.
        position = tail.position
        for frame, frame_size in zip(frames, sizes, strict=True):
            file.index.add(frame, position)
            position += frame_size
            if frame.type == FrameType.CHECKPOINT:
                self._checkpoint_written = file.seq
                self.wants_checkpoint = False
        self._groups += 1
        self._frames += len(frames)
        self._bytes += size
        self._tail = WalTail(
            position=position + -position % SECTOR_BYTES,
            frame_seq=frame_seq,
            prev_crc=prev_crc,
            group_id=(tail.group_id + 1) & 0xFFFF_FFFF,
        )

    def sync(self) -> None:
        """Makes all appended groups durable.

        Raises:
            OSError: The sync failed. The log is no longer usable, because a second sync could
                succeed without writing anything.
        """
        failpoint("wal.before_sync")
        self._files[-1].file.sync_data()
        failpoint("wal.after_sync")
        self._synced_group = (self._tail.group_id - 1) & 0xFFFF_FFFF
        # Only now may earlier files be recycled. Until the checkpoint is durable, they hold the
        # only copy of seals and other replica state.
        self._checkpoint_file_seq = self._checkpoint_written

    def mark_frame(self) -> Frame:
        """Returns a MARK frame that contains the id of the last synced group.

        Once written, the frame proves that the group was complete. Recovery then reports any damage
        to the group as corruption, instead of mistaking it for an interrupted write.
        """
        name = self._synced_group.to_bytes(4, "little")
        return Frame(FrameType.MARK, 0, 0, 0, 0, 0, 0, 0, (name,))

    @property
    def has_spare(self) -> bool:
        """True if the next file has been preallocated."""
        return bool(self._spares)

    def must_roll(self, size: int) -> bool:
        """Returns whether appending ``size`` bytes would require rolling over to a new file.

        Rolling over is slow, because it takes several syncs.
        """
        file = self._files[-1]
        return self._tail.position + size > file.size or file.seq == self._ended_seq

    def discard_files(self) -> int:
        """Marks all existing log files to be deleted, rather than reused, once they are obsolete.

        A reused file would keep old records on disk until they are overwritten. The next append
        starts a new file. Returns the sequence number of the last file marked. Call this on the
        same thread as ``recycle``.

        Raises:
            DiskFullError: There is no space for the next file.
        """
        with self._files_lock:
            last = self._discarded_seq = self._files[-1].seq
            while self._spares:
                self._disk.remove(self._spares.pop()[0])
            name, file = self._create_spare()
            self._spares.append((name, file.size()))
            file.close()
            self._ended_seq = last
        return last

    def oldest_seq(self) -> int:
        """Returns the sequence number of the oldest log file."""
        with self._files_lock:
            return self._files[0].seq

    def recycle(self, is_dead: Callable[[SegmentKey, int], bool]) -> int:
        """Recycles or deletes the oldest files that are no longer needed, and returns their count.

        ``is_dead(segment, end)`` must return whether all of the segment's records below offset
        ``end`` may be deleted.
        """
        freed = 0
        with self._files_lock:
            while len(self._files) > 1 and self._files[0].seq < self._checkpoint_file_seq:
                file = self._files[0]
                if not all(is_dead(segment, end) for segment, end in file.extents.items()):
                    break
                with self._read_lock:
                    del self._files[0]
                    file.file.close()
                self._retire(file)
                # Sync after each file. If a crash persisted the removals out of order, recovery
                # would find a gap in the sequence and report corruption.
                self._disk.sync_folder(FOLDER)
                freed += 1
            if freed:
                log.debug("wal.files.recycled", count=freed, oldest_seq=self._files[0].seq)
        return freed

    def ensure_spare(self) -> None:
        """Preallocates the next log file (the spare) and the reserve file, if they are missing.

        The reserve file is a placeholder that is deleted when the disk fills up. The freed space
        lets the tables be flushed, which in turn allows log files to be recycled.

        Raises:
            DiskFullError: The last file is nearly full and there is no space for a spare, or an
                earlier write failed for lack of space and the disk is still too full.
        """
        with self._files_lock:
            if self._lacks_blocks and not self._has_capacity(0):
                raise self._disk_full_error()
            self._lacks_blocks = False
            if not self._spares:
                try:
                    name, file = self._create_spare()
                except DiskFullError:
                    if self._fits_in_last_file():
                        return
                    raise
                self._spares.append((name, file.size()))
                file.close()
            if not self._disk.exists(RESERVE) and self._has_capacity(self._sizes.reserve):
                try:
                    self._disk.allocate(RESERVE, self._sizes.reserve)
                except DiskFullError:
                    log.debug("wal.reserve.skipped")  # other files have taken the space

    def release_space(self) -> None:
        """Frees disk space by deleting the reserve file and any full-size spare files."""
        with self._files_lock:
            self._release_reserve()
            for name, size in list(self._spares):
                if size > self._sizes.small_file:
                    self._disk.remove(name)
                    self._spares.remove((name, size))

    def shorten_last_file(self) -> None:
        """Frees disk space by truncating most of the preallocated, unused end of the last file.

        This may only be called before the first append.
        """
        file, size = self._files[-1], self._tail.position + self._sizes.small_file
        if size < file.size:
            file.file.truncate(size)
            file.size = size

    def read_frame(self, file_seq: int, position: int) -> tuple[FrameHeader, bytes]:
        """Rereads and verifies a frame that was found during recovery.

        Raises:
            LogDamaged: The frame has been corrupted since.
        """
        file = next(item for item in self._files if item.seq == file_seq)
        header = decode_frame_header(file.file.read(FRAME_HEADER_BYTES, position))
        if header is not None:
            body = file.file.read(header.body_length, position + FRAME_HEADER_BYTES)
            if zlib.crc32(body) == header.body_crc:
                return header, body
        raise log_damaged(file_seq, position, _CHANGED)

    def read_records(self, key: SegmentKey, lower: int, upper: int, bytes_max: int) -> FoundRecords:
        """Returns a segment's consecutive records in ``[lower, upper)``. This is thread-safe.

        If the record at ``lower`` exists, it is always returned. If it is missing, the result has
        no records, and ``first_offset`` is the next available offset. All records below ``upper``
        must already be synced.

        Raises:
            LogDamaged: A frame is corrupt.
        """
        search = RecordSearch(key, lower, upper, bytes_max)
        with self._read_lock:
            for file in self._files:
                if search.is_full:
                    break
                if file.index.extents.get(key, 0) > lower:
                    position = search.search_file(file.index, file.file, file.nonce)
                    if position is not None:
                        raise log_damaged(file.seq, position, _CHANGED)
        return search.found()

    def statistics(self) -> WalStatistics:
        spares = self._spares
        disk_bytes = sum(file.size for file in self._files) + sum(size for _, size in spares)
        return WalStatistics(
            len(self._files), len(spares), self._groups, self._frames, self._bytes, disk_bytes
        )

    def close(self) -> None:
        for file in self._files:
            file.file.close()

    def _roll(self, size_min: int) -> WalFile:
        with self._files_lock:
            old, self._waiting_bytes = self._files[-1], size_min
            while self._spares and self._spares[0][1] < size_min:
                self._disk.remove(self._spares.pop(0)[0])
            if self._spares:
                name, size = self._spares.pop(0)
                handle = self._disk.open(name)
            else:
                name, handle = self._create_spare()
                size = handle.size()
            header = self._header(old.seq + 1, size)
            try:
                file = activate_spare(self._disk, name, handle, header)
            except DiskFullError:
                self._lacks_blocks = True
                handle.close()
                self._spares.insert(0, (name, size))
                raise
            self._waiting_bytes = 0
            self._files.append(file)
            try:
                self._disk.replace(index_name(old.seq), encode_index(old))
            except DiskFullError:
                # The index is optional: without it, recovery reads the whole file.
                log.debug("wal.index.skipped", seq=old.seq)
        self._tail = WalTail(
            position=SECTOR_BYTES,
            frame_seq=self._tail.frame_seq,
            prev_crc=self._tail.prev_crc,
            group_id=self._tail.group_id,
        )
        self.wants_checkpoint = True
        log.debug("wal.file.rolled", seq=file.seq)
        return file

    def _has_capacity(self, size: int) -> bool:
        return self._disk.free_bytes() >= size + max(self._sizes.free_min, self.keep_free_bytes)

    def _fits_in_last_file(self) -> bool:
        """Returns whether the current file still has space for small records, such as purges."""
        return not self._waiting_bytes and not self.must_roll(self._sizes.small_file // 8)

    def _next_file_bytes(self) -> int:
        """Returns the size of the next log file, or raises ``DiskFullError`` if none fits.

        If the disk is too full for a regular file, this chooses a small one, which may use reserved
        space. That lets the node still log the purges that free up space.
        """
        sizes, size_min = self._sizes, self._waiting_bytes
        if self._has_capacity(sizes.file):
            return sizes.file
        size = max(sizes.small_file, size_min + -size_min % SECTOR_BYTES)
        if size >= sizes.file or self._disk.free_bytes() < size + sizes.small_file // 2:
            raise self._disk_full_error()
        return size

    def _create_spare(self) -> tuple[str, File]:
        name = f"{FOLDER}/{_SPARE_PREFIX}{self._entropy.bits(64):016x}"
        try:
            return name, self._disk.create_zeroed(name, self._next_file_bytes())
        except DiskFullError:
            self._release_reserve()
            raise

    def _release_reserve(self) -> None:
        if self._disk.exists(RESERVE):
            self._disk.remove(RESERVE)

    def _disk_full_error(self) -> DiskFullError:
        return DiskFullError(errno.ENOSPC, f"{self._disk.free_bytes()} bytes free")

    def _header(self, seq: int, size: int) -> FileHeader:
        return FileHeader(
            file_seq=seq,
            nonce=self._entropy.bits(32),
            file_bytes=size,
            first_frame_seq=self._tail.frame_seq,
            prev_crc=self._tail.prev_crc,
            first_group_id=self._tail.group_id,
            fingerprint=self._identity.fingerprint,
            storage_uuid=self._identity.storage_uuid,
        )

    def _retire(self, file: WalFile) -> None:
        if self._disk.exists(index_name(file.seq)):
            self._disk.remove(index_name(file.seq))
        is_reusable = file.size == self._sizes.file and file.seq > self._discarded_seq
        # A second spare only saves writes, so it must not take space that new work needs.
        if is_reusable and len(self._spares) < (_SPARES_MAX if self._has_capacity(0) else 1):
            spare = f"{FOLDER}/{_SPARE_PREFIX}{file.seq:016d}"  # keeps the order across restarts
            self._disk.rename(file_name(file.seq), spare)
            self._spares.append((spare, file.size))
        else:
            self._disk.remove(file_name(file.seq))

    def _adopt_spare(self, name: str) -> None:
        file = self._disk.open(name)
        size = file.size()
        file.close()
        if size == self._sizes.file and len(self._spares) < _SPARES_MAX:
            self._spares.append((name, size))
        else:
            self._disk.remove(name)


def _pad_to_page(end: int, file_size: int) -> bytes:
    """Returns the zeros that fill a write's last page, so that the kernel needn't read it first."""
    return bytes(min(-end % _PAGE_BYTES, file_size - end))


def free_space_for_start(disk: Disk) -> None:
    """Frees disk space so that a node can start, if less than ``DISK_RESERVE_BYTES`` is available.

    This deletes the write-ahead log's reserve, spare and index files, none of which hold records
    that are still needed. The log must not be open.
    """
    if disk.free_bytes() >= DISK_RESERVE_BYTES or not disk.exists(FOLDER):
        return
    for name in disk.list_folder(FOLDER):
        path = f"{FOLDER}/{name}"
        if path == RESERVE or name.startswith(_SPARE_PREFIX) or name.endswith(".idx"):
            disk.remove(path)
    disk.sync_folder(FOLDER)  # Some file systems can't reuse the blocks until this sync.


def activate_spare(disk: Disk, spare: str, handle: File, header: FileHeader) -> WalFile:
    """Turns a preallocated spare file into a log file, by writing ``header`` and renaming it.

    The header is synced before the rename, so a crash never leaves a log file without a valid
    header.
    """
    handle.write([encode_file_header(header)], 0)
    handle.sync_data()
    disk.rename(spare, file_name(header.file_seq))
    disk.sync_folder(FOLDER)
    return WalFile(header.file_seq, header.nonce, header.file_bytes, handle)


def encode_index(file: WalFile) -> bytes:
    """Returns the content of a log file's index file: a CRC, then each segment's end offset.

    The index lets recovery skip a log file whose records are no longer needed.
    """
    extents = sorted((*segment, end) for segment, end in file.extents.items())
    body = msgspec.msgpack.encode((file.seq, extents))
    return zlib.crc32(body).to_bytes(4, "little") + body


def decode_index(content: bytes, seq: int) -> dict[SegmentKey, int] | None:
    """Decodes the index file for log file ``seq``, and returns each segment's end offset.

    Returns None if the content is corrupt or belongs to another log file.
    """
    if len(content) <= 4 or int.from_bytes(content[:4], "little") != zlib.crc32(content[4:]):
        return None
    written_for, extents = msgspec.msgpack.decode(content[4:], type=_Index)
    if written_for != seq:
        return None
    return {(partition, segment): end for partition, segment, end in extents}


def log_damaged(seq: int, position: int, reason: str) -> LogDamaged:
    """Builds a ``LogDamaged`` error that reports the file and byte position."""
    return LogDamaged(
        f"{file_name(seq)} is damaged at byte {position}: {reason}. Synced records are lost, so "
        "the log can't be used. A single node must be restored from a backup"
    )


def list_file_seqs(disk: Disk) -> Iterator[int]:
    """Yields the sequence numbers of the log files in ascending order."""
    for name in disk.list_folder(FOLDER):
        stem, dot, kind = name.partition(".")
        if dot and kind == "log" and stem.isdigit():
            yield int(stem)
