"""Creates and reads a metadata member's on-disk files, and defines the backup format.

Each member's storage is created exactly once, with a random id that all members know. A member that
loses its storage has forgotten its votes, so it never recreates the storage automatically. Instead,
the whole quorum is replaced. The new members start from the old quorum's final state, which is
stored in the ``base`` file.

A backup is a single file with a one-line text header, a CRC (u32) of the body, and a MessagePack
body that holds the cluster's fingerprint and all registers.
"""

import zlib
from collections.abc import Iterable

import msgspec

from perdure.cluster.metadata.raft.peer_connection import MemberIdentity
from perdure.cluster.metadata.raft.raft_log import create_journal, storage_damaged
from perdure.cluster.metadata.register_store import Versioned
from perdure.core.entropy import Entropy
from perdure.core.errors import DataDirectoryDamaged, DataDirectoryForeign
from perdure.core.limits import METADATA_JOURNAL_BYTES
from perdure.storage.disk import Disk

_NAME = "member"
_STARTS = "starts"
_PEERS = "peers"
_BASE = "base"
_BACKUP_HEAD = b"perdure metadata backup 1\n"


class _Backup(msgspec.Struct, frozen=True, array_like=True):
    cluster: str
    registers: list[tuple[str, int, bytes]]


def draw_storages(nodes: Iterable[int], entropy: Entropy) -> dict[int, str]:
    """Generates a random storage id for each member. Call this only once per quorum."""
    return {node: f"{entropy.bits(128):032x}" for node in sorted(nodes)}


def provision(
    disk: Disk,
    identity: MemberIdentity,
    entropy: Entropy,
    journal_bytes: int = METADATA_JOURNAL_BYTES,
    base: bytes | None = None,
) -> None:
    """Creates a member's storage, unless it already exists with the same identity.

    ``base`` is the state inherited from the previous quorum, and must be identical on all members.

    Raises:
        DataDirectoryForeign: The folder contains another member's storage.
    """
    known = read_identity(disk)
    if known is not None:
        if known != identity:
            raise DataDirectoryForeign(
                f"the metadata folder belongs to member {known.node} of cluster {known.cluster}: "
                "choose another data directory"
            )
        return
    if base is not None:
        disk.replace(_BASE, zlib.crc32(base).to_bytes(4, "little") + base)
    create_journal(disk, entropy, journal_bytes)
    # Write the identity last, since its presence marks the storage as complete.
    disk.replace(_NAME, _checked(msgspec.json.encode(identity)))


def read_identity(disk: Disk) -> MemberIdentity | None:
    """Returns the identity in a member's storage, or None if there is no storage.

    Raises:
        DataDirectoryDamaged: The file is damaged.
    """
    if not disk.exists(_NAME):
        return None
    try:
        return msgspec.json.decode(_unchecked(disk.read_file(_NAME)), type=MemberIdentity)
    except (msgspec.MsgspecError, ValueError) as error:
        raise storage_damaged(f"invalid file {_NAME}") from error


def read_base(disk: Disk) -> bytes | None:
    """Returns the state inherited from the previous quorum, or None for the initial quorum.

    Raises:
        DataDirectoryDamaged: The file is corrupt.
    """
    if not disk.exists(_BASE):
        return None
    content = disk.read_file(_BASE)
    if zlib.crc32(content[4:]).to_bytes(4, "little") != content[:4]:
        raise storage_damaged(f"invalid file {_BASE}")
    return content[4:]


def count_start(disk: Disk) -> int:
    """Durably increments the number of times this member has started, and returns it.

    The count is the member's *generation*, and is 1 on the first start.
    """
    try:
        known = int(_unchecked(disk.read_file(_STARTS))) if disk.exists(_STARTS) else 0
    except ValueError as error:
        raise storage_damaged(f"invalid file {_STARTS}") from error
    disk.replace(_STARTS, _checked(b"%d" % (known + 1)))
    return known + 1


def read_peers(disk: Disk) -> dict[int, tuple[int, int]]:
    """Loads the ``(generation, incarnation)`` last seen from each peer, by member number.

    The generation is the peer's start count, and the incarnation is its process's random id.

    Raises:
        DataDirectoryDamaged: The file is corrupt.
    """
    if not disk.exists(_PEERS):
        return {}
    try:
        content = _unchecked(disk.read_file(_PEERS))
        return msgspec.json.decode(content, type=dict[int, tuple[int, int]])
    except (msgspec.MsgspecError, ValueError) as error:
        raise storage_damaged(f"invalid file {_PEERS}") from error


def write_peers(disk: Disk, generations: dict[int, tuple[int, int]]) -> None:
    """Durably stores each peer's generation and incarnation."""
    disk.replace(_PEERS, _checked(msgspec.json.encode(generations)))


def encode_backup(cluster: str, registers: dict[str, Versioned]) -> bytes:
    """Serializes a cluster's registers as a backup file. Equal inputs give identical bytes."""
    rows = [(key, at.version, at.value) for key, at in sorted(registers.items())]
    body = msgspec.msgpack.encode(_Backup(cluster, rows))
    return _BACKUP_HEAD + zlib.crc32(body).to_bytes(4, "little") + body


def decode_backup(content: bytes) -> tuple[str, dict[str, Versioned]]:
    """Decodes a backup into the cluster's fingerprint and its registers.

    Raises:
        DataDirectoryDamaged: ``content`` isn't a backup, or is corrupt.
    """
    head, crc, body = content.partition(b"\n")[0], content[26:30], content[30:]
    if head + b"\n" != _BACKUP_HEAD or int.from_bytes(crc, "little") != zlib.crc32(body):
        raise DataDirectoryDamaged(
            "this is not a metadata backup, or it is damaged: use another copy"
        )
    try:
        backup = msgspec.msgpack.decode(body, type=_Backup)
    except msgspec.MsgspecError as error:
        raise DataDirectoryDamaged(
            "the metadata backup can't be decoded: use another copy"
        ) from error
    return backup.cluster, {
        key: Versioned(version, value) for key, version, value in backup.registers
    }


def _checked(content: bytes) -> bytes:
    return b"%08x %s\n" % (zlib.crc32(content), content)


def _unchecked(content: bytes) -> bytes:
    """Returns the payload of a ``<crc> <payload>`` line. Raises ``ValueError`` on a bad CRC."""
    crc, _, rest = content.partition(b" ")
    rest = rest.removesuffix(b"\n")
    if int(crc, 16) != zlib.crc32(rest):
        raise ValueError("the checksum doesn't match")
    return rest
