"""Recognizes perdure's files by their content, so that faults can be aimed without hooks."""

from pathlib import Path

from tests.system.power.discovery import HANDLER_NAME

from perdure.core.limits import SECTOR_BYTES
from perdure.storage.wal_format import (
    FILE_MAGIC,
    FRAME_HEADER_BYTES,
    FRAME_MAGIC,
    FRAME_VERSION,
    FrameType,
    decode_file_header,
    decode_frame_header,
)

LOG_HEADER = FILE_MAGIC
LOG_FRAME = FRAME_MAGIC
TRIM_FRAME = FRAME_MAGIC + bytes([FRAME_VERSION, FrameType.TRIM])
TABLES_HEADER = (0xBEEFC0DE).to_bytes(4, "little")  # LMDB's magic number
TABLES_PAGE = b"\0meta"  # the key of a row that every flush updates
RAFT_GROUP = b"\xf5GRP"
AUDIT_RECORD = b'"chain"'
REGISTRY = HANDLER_NAME.encode()


def is_newest_log_file_reused(data: Path) -> bool:
    """Returns whether the log file with the latest header still has frames from an earlier use.

    That file may still be named as a spare, if a cut has interrupted the rollover.
    """
    headers = {}
    for path in (*data.glob("wal/*.log"), *data.glob("wal/spare-*")):
        with path.open("rb") as file:
            if header := decode_file_header(file.read(SECTOR_BYTES)):
                headers[path] = header
    newest = max(headers, key=lambda path: headers[path].file_seq)
    content = newest.read_bytes()
    frames = (
        decode_frame_header(content[start : start + FRAME_HEADER_BYTES])
        for start in range(SECTOR_BYTES, len(content), SECTOR_BYTES)
    )
    return any(frame and frame.nonce != headers[newest].nonce for frame in frames)


def log_file_numbers(data: Path) -> list[int]:
    """Returns the sequence numbers of a node's log files, in ascending order."""
    return sorted(int(path.stem) for path in data.glob("wal/*.log"))
