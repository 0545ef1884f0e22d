"""Crash recovery for the write-ahead log: scans it, detects corruption and finds its end.

A group is either entirely valid or entirely invalid. Each group is written only after the previous
one is synced, so an invalid group followed by an intact *later* one must have been corrupted, and
the node refuses to start. Any other invalid group is a torn tail, and the log ends before it. A
torn tail doesn't have to be erased, because its frames have the wrong group id for any later group
at their position.

The last valid group may exist only in the page cache, either because the process was killed before
the sync, or because the sync failed and the kernel marked the pages clean. Recovery therefore
rewrites and syncs that group.
"""

import zlib
from collections.abc import Callable

import msgspec

from perdure.core.entropy import Entropy
from perdure.core.errors import DataDirectoryForeign, DataDirectoryTooNew, DiskFull, LogDamaged
from perdure.core.limits import SECTOR_BYTES
from perdure.core.structured_logging import logger
from perdure.storage.disk import Disk, DiskFullError, File
from perdure.storage.wal import (
    FOLDER,
    SegmentKey,
    Wal,
    WalFile,
    WalIdentity,
    WalSizes,
    WalTail,
    activate_spare,
    decode_index,
    file_name,
    index_name,
    list_file_seqs,
    log_damaged,
)
from perdure.storage.wal_format import (
    FLAG_GROUP_END,
    FRAME_HEADER_BYTES,
    FRAME_MAGIC,
    FRAME_VERSION,
    WAL_FORMAT_VERSION,
    FileHeader,
    FrameHeader,
    FrameType,
    decode_file_header,
    decode_frame_header,
)

_WINDOW_BYTES = 256 * 1024  # small enough for the CPU cache
_SERIAL_HALF = 1 << 31
_FRAME_TYPES = frozenset(FrameType)

log = logger("wal")

_Group = list[tuple[int, FrameHeader, bytes]]
"""The position, header and body of each frame in a group."""

FrameVisitor = Callable[[int, int, FrameHeader, bytes], None]
"""Called for each frame in order, with its file number, position, header and body."""


class Recovered(msgspec.Struct, frozen=True):
    """The result of ``open_wal``: the open log, and the number of frames that were replayed.

    If the log ended in a partially written group (a torn tail), ``torn_at`` describes where.
    """

    wal: Wal
    frames: int
    torn_at: str | None


def open_wal(
    disk: Disk,
    identity: WalIdentity,
    entropy: Entropy,
    visit: FrameVisitor,
    is_dead: Callable[[SegmentKey, int], bool],
    sizes: WalSizes | None = None,
) -> Recovered:
    """Opens or creates the write-ahead log, and replays its frames by calling ``visit`` on each.

    A file is skipped if ``is_dead`` reports that none of its records are needed (see
    ``Wal.recycle``) and a later file has a checkpoint, which supersedes the file's other frames.
    The last group is synced before this returns.

    Raises:
        LogDamaged: Synced data is missing or corrupt.
        DataDirectoryForeign: A file belongs to another cluster or disk.
        DataDirectoryTooNew: A later release wrote a file.
        DiskFull: There is no space for the first file of a new log.
    """
    sizes = sizes or WalSizes()
    disk.make_folder(FOLDER)
    seqs = list(list_file_seqs(disk))
    if not seqs:
        return Recovered(_create(disk, identity, entropy, sizes), 0, None)
    if seqs != list(range(seqs[0], seqs[-1] + 1)):
        raise LogDamaged(
            f"log files are missing between {file_name(seqs[0])} and {file_name(seqs[-1])}: "
            "the log can't be used. A single node must be restored from a backup"
        )
    walk = _LogScan(disk, identity, visit)
    checkpoint_seq = walk.find_checkpoint(seqs)
    for seq in seqs:
        walk.read_file(seq, skip_if_dead=is_dead if seq < checkpoint_seq else None)
    tail = walk.finish()
    walk.rewrite_last_group()
    # The previous process may have been killed just after renaming a spare file. A power loss could
    # then undo the rename, and discard everything that is written to that file from now on.
    disk.sync_folder(FOLDER)
    wal = Wal(disk, identity, sizes, entropy, walk.files, tail)
    if disk.free_bytes() < sizes.reserve:
        wal.shorten_last_file()
    return Recovered(wal, walk.frame_count, walk.torn_at)


def _create(disk: Disk, identity: WalIdentity, entropy: Entropy, sizes: WalSizes) -> Wal:
    for name in disk.list_folder(FOLDER):
        disk.remove(f"{FOLDER}/{name}")  # left over from an interrupted attempt to create the log
    name = f"{FOLDER}/spare-first"
    try:
        handle = disk.create_zeroed(name, sizes.first_file)
    except DiskFullError as error:
        raise DiskFull(
            f"a new log needs {sizes.first_file} bytes, but only {disk.free_bytes()} are free: "
            "free some disk space"
        ) from error
    header = FileHeader(
        file_seq=1,
        nonce=entropy.bits(32),
        file_bytes=sizes.first_file,
        first_frame_seq=1,
        prev_crc=0,
        first_group_id=1,
        fingerprint=identity.fingerprint,
        storage_uuid=identity.storage_uuid,
    )
    file = activate_spare(disk, name, handle, header)
    tail = WalTail(position=SECTOR_BYTES, frame_seq=1, prev_crc=0, group_id=1)
    return Wal(disk, identity, sizes, entropy, [file], tail)


class _LogScan:
    """Scans the log files in order, verifying that each frame chains to the previous one."""

    def __init__(self, disk: Disk, identity: WalIdentity, visit: FrameVisitor) -> None:
        self._disk = disk
        self._identity = identity
        self._visit = visit
        self.files: list[WalFile] = []
        self.frame_count = 0
        self.torn_at: str | None = None
        self._frame_seq = 0
        self._prev_crc = 0
        self._group_id = 1
        self._position = SECTOR_BYTES
        self._last_group: tuple[int, int] | None = None  # its start and end in the last file
        self._is_previous_read = True  # False if the previous file was skipped

    def find_checkpoint(self, seqs: list[int]) -> int:
        """Returns the sequence number of the latest file with an intact checkpoint, or 0."""
        for seq in reversed(seqs):
            handle = self._disk.open(file_name(seq))
            try:
                header = self._check_header(seq, handle)
                reader = _GroupReader(handle, header)
                position = SECTOR_BYTES
                expected = header.first_frame_seq, header.prev_crc, header.first_group_id
                while (group := reader.read(position, *expected)) is not None:
                    if any(frame.type == FrameType.CHECKPOINT for _, frame, _ in group):
                        return seq
                    position, expected = _after_group(group)
            finally:
                handle.close()
        return 0

    def read_file(self, seq: int, skip_if_dead: Callable[[SegmentKey, int], bool] | None) -> None:
        """Opens the log file ``seq`` and replays its frames.

        The optional ``skip_if_dead`` predicate is called with each segment and end offset in the
        file's index. The frames are skipped if every call returns True.
        """
        handle = self._disk.open(file_name(seq))
        header = self._check_header(seq, handle)
        # The file may have been truncated by a startup on a full disk.
        file = WalFile(seq, header.nonce, min(header.file_bytes, handle.size()), handle)
        self._check_continues(header, seq)
        self.files.append(file)
        self._frame_seq, self._prev_crc = header.first_frame_seq, header.prev_crc
        self._group_id = header.first_group_id
        extents = self._read_index(seq) if skip_if_dead else None
        if extents is not None and skip_if_dead is not None:
            file.index.extents = extents
            if all(skip_if_dead(segment, end) for segment, end in extents.items()):
                self._is_previous_read = False
                return
            file.index.extents = {}
        self._is_previous_read = True
        self._position = SECTOR_BYTES
        self._last_group = None
        reader = _GroupReader(handle, header)
        while (end := self._read_group(file, reader)) is not None:
            self._last_group = (self._position, end)
            self._position = end

    def finish(self) -> WalTail:
        """Returns the end of the log, and sets ``torn_at`` if an incomplete write follows it.

        Raises:
            LogDamaged: There is intact data from a later write beyond that point. A crash can tear
                only the last write, so the log must be corrupt.
        """
        file = self.files[-1]
        later = _find_later_group(file, self._position, self._group_id)
        if later is not None:
            raise log_damaged(
                file.seq, self._position, f"there is intact later data at byte {later}"
            )
        torn = decode_frame_header(file.file.read(FRAME_HEADER_BYTES, self._position))
        if torn is not None and torn.nonce == file.nonce:
            self.torn_at = f"{file_name(file.seq)} byte {self._position}"
            log.debug("wal.tail.cut", file=file_name(file.seq), position=self._position)
        return WalTail(
            position=self._position,
            frame_seq=self._frame_seq,
            prev_crc=self._prev_crc,
            group_id=self._group_id,
        )

    def rewrite_last_group(self) -> None:
        """Rewrites and syncs the last group, which may exist only in the page cache."""
        file = self.files[-1].file
        if self._last_group is not None:
            start, end = self._last_group
            file.write([file.read(end - start, start)], start)
        file.sync_data()

    def _check_header(self, seq: int, handle: File) -> FileHeader:
        header = decode_file_header(handle.read(SECTOR_BYTES, 0))
        if header is None or header.file_seq != seq:
            raise log_damaged(seq, 0, "the file header is not intact")
        if header.format > WAL_FORMAT_VERSION:
            raise DataDirectoryTooNew(
                f"{file_name(seq)} has log format {header.format}, but this release reads up to "
                f"{WAL_FORMAT_VERSION}: start the release that wrote it"
            )
        if header.fingerprint != self._identity.fingerprint:
            raise DataDirectoryForeign(f"{file_name(seq)} belongs to another cluster")
        if header.storage_uuid != self._identity.storage_uuid:
            raise DataDirectoryForeign(f"{file_name(seq)} was written on another disk")
        return header

    def _check_continues(self, header: FileHeader, seq: int) -> None:
        if not self.files or not self._is_previous_read:
            return
        expected = (self._frame_seq, self._prev_crc, self._group_id)
        if (header.first_frame_seq, header.prev_crc, header.first_group_id) != expected:
            raise log_damaged(
                self.files[-1].seq,
                self._position,
                f"the file is shorter than {file_name(seq)} expects",
            )

    def _read_index(self, seq: int) -> dict[SegmentKey, int] | None:
        if not self._disk.exists(index_name(seq)):
            return None
        return decode_index(self._disk.read_file(index_name(seq)), seq)

    def _read_group(self, file: WalFile, reader: "_GroupReader") -> int | None:
        group = reader.read(self._position, self._frame_seq, self._prev_crc, self._group_id)
        if group is None:
            return None
        for position, header, body in group:
            # The checksums are valid, so treating this as a torn tail would discard synced data.
            if header.version != FRAME_VERSION or header.type not in _FRAME_TYPES:
                raise DataDirectoryTooNew(
                    f"{file_name(file.seq)} has a frame of version {header.version}, type "
                    f"{header.type} at byte {position}, which this release doesn't know: start "
                    "the release that wrote it"
                )
            file.index.add(header, position)
            self._visit(file.seq, position, header, body)
        self.frame_count += len(group)
        end, (self._frame_seq, self._prev_crc, self._group_id) = _after_group(group)
        return end


def _after_group(group: _Group) -> tuple[int, tuple[int, int, int]]:
    """Returns the position after a group, and the values that the next frame must have.

    These are the frame sequence number, the CRC of the previous header, and the group id.
    """
    position, last, _ = group[-1]
    end = position + FRAME_HEADER_BYTES + last.body_length
    following = last.frame_seq + 1, last.header_crc, (last.group_id + 1) & 0xFFFF_FFFF
    return end + -end % SECTOR_BYTES, following


class _GroupReader:
    """A buffered reader for the frame groups in one log file."""

    def __init__(self, handle: File, header: FileHeader) -> None:
        self._handle = handle
        self._header = header
        self._window = b""
        self._window_at = 0

    def read(self, position: int, frame_seq: int, prev_crc: int, group_id: int) -> _Group | None:
        """Returns the frames of the group at ``position``.

        Returns None unless the group is intact and continues the previous one.
        """
        frames: _Group = []
        while True:
            header = decode_frame_header(self._bytes(position, FRAME_HEADER_BYTES))
            if header is None or header.nonce != self._header.nonce:
                return None
            expected = (frame_seq, prev_crc, group_id)
            if (header.frame_seq, header.prev_crc, header.group_id) != expected:
                return None
            end = position + FRAME_HEADER_BYTES + header.body_length
            if end > self._header.file_bytes:
                return None
            body = self._bytes(position + FRAME_HEADER_BYTES, header.body_length)
            if zlib.crc32(body) != header.body_crc:
                return None
            frames.append((position, header, body))
            if header.group_count != len(frames):
                return None
            if header.flags & FLAG_GROUP_END:
                return frames
            position, frame_seq, prev_crc = end, frame_seq + 1, header.header_crc

    def _bytes(self, position: int, size: int) -> bytes:
        start = position - self._window_at
        if start < 0 or start + size > len(self._window):
            self._window = self._handle.read(max(_WINDOW_BYTES, size), position)
            self._window_at, start = position, 0
        return self._window[start : start + size]


def _find_later_group(file: WalFile, position: int, expected: int) -> int | None:
    """Returns the position of an intact frame from a group after ``expected``, or None.

    The search starts at ``position``. Such a frame proves that group ``expected`` was synced, which
    is how recovery tells corruption from a torn tail.
    """
    while position < file.size:
        window = file.file.read(_WINDOW_BYTES, position)
        # Free space is mostly zeros, and searching it for one byte is much faster than for four.
        start = window.find(FRAME_MAGIC) if FRAME_MAGIC[0] in window else -1
        while start >= 0:
            if start % SECTOR_BYTES == 0:
                header = decode_frame_header(window, start)
                if header is not None and header.nonce == file.nonce:
                    # Group ids wrap around, so compare them with serial number arithmetic.
                    distance = (header.group_id - expected) & 0xFFFF_FFFF
                    if 0 < distance < _SERIAL_HALF:
                        return position + start
            start = window.find(FRAME_MAGIC, start + 1)
        position += _WINDOW_BYTES
    return None
