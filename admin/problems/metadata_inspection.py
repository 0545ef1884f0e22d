"""Read-only access to the metadata store: member status, entries (registers) and backups."""

import asyncio
from typing import Protocol, cast, runtime_checkable

import msgspec

from perdure.access import sessions
from perdure.access.audit import MISSED_ERASURES_KEY
from perdure.cluster.control.membership import PARTITIONS_PREFIX
from perdure.cluster.metadata.member_status import MemberStatus
from perdure.cluster.metadata.raft.configuration import QUORUM_KEY, Quorums
from perdure.cluster.metadata.raft.member_storage import encode_backup
from perdure.cluster.metadata.register_store import Registers, Versioned
from perdure.cluster.protocol.membership import CLUSTER_KEY, NODES_PREFIX, ClusterMeta, NodeMeta
from perdure.cluster.protocol.segment_chain import PartitionMeta
from perdure.core.errors import MetadataUnavailable, NotFound
from perdure.core.structured_logging import logger
from perdure.node.workers import hash_seed_store

log = logger("metadata")

# How often a node polls the metadata members, normally and while one of them is unhealthy.
METADATA_CHECK_MS = 10_000
METADATA_RECHECK_MS = 1_000


_TYPES: tuple[tuple[str, type[msgspec.Struct]], ...] = (
    (CLUSTER_KEY, ClusterMeta),
    (NODES_PREFIX, NodeMeta),
    (PARTITIONS_PREFIX, PartitionMeta),
    (QUORUM_KEY, Quorums),
)


@runtime_checkable
class ReplicatedStore(Protocol):
    """A metadata store with several members, which are Raft voters or etcd servers."""

    async def member_statuses(self) -> list[MemberStatus]:
        """Asks each member for its status."""
        ...


class MetadataStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The health of the metadata store's members, and whether its entries can be read."""

    # Empty on a single node.
    members: tuple[MemberStatus, ...] = ()
    register_count: int | None = None
    # Why the registers can't currently be read.
    failure: str | None = None

    @property
    def reached_count(self) -> int:
        """The number of members that responded."""
        return sum(member.failure is None for member in self.members)

    @property
    def term(self) -> int:
        """The highest Raft term that any member reports."""
        return max((member.term for member in self.members), default=0)


class Register(msgspec.Struct, frozen=True):
    """An entry in the metadata store, with its value decoded for display as JSON.

    Bytes are shown in hexadecimal.
    """

    key: str
    version: int
    value: object


class MetadataInspector:
    """Lets operators check the metadata store's health, browse its entries and back it up.

    ``fingerprint`` identifies the cluster, and is written to each backup.
    """

    def __init__(self, store: Registers, fingerprint: str) -> None:
        self._store = store
        self._fingerprint = fingerprint
        self.latest = MetadataStatus()

    async def run(self) -> None:
        """Polls the metadata store's health until cancelled, keeping the result in ``latest``."""
        while True:
            self.latest = await self.status()
            is_well = all(member.has_leader for member in self.latest.members)
            pause_ms = METADATA_CHECK_MS if is_well else METADATA_RECHECK_MS
            await asyncio.sleep(pause_ms / 1000)

    async def status(self) -> MetadataStatus:
        """Asks the store's members for their status, and checks that its entries can be read."""
        members = (
            tuple(await self._store.member_statuses())
            if isinstance(self._store, ReplicatedStore)
            else ()
        )
        try:
            count = len(await self._store.scan(""))
        except MetadataUnavailable as failure:
            return MetadataStatus(members=members, failure=failure.message)
        return MetadataStatus(members=members, register_count=count)

    async def registers(self, prefix: str) -> list[Register]:
        """Returns the registers whose keys start with ``prefix``, sorted by key.

        Raises:
            MetadataUnavailable: The metadata can't currently be read.
        """
        stored = await self._store.scan(prefix)
        return [_register(key, at) for key, at in sorted(stored.items())]

    async def get(self, key: str) -> Register:
        """Returns the register with the given key.

        Raises:
            NotFound: The register doesn't exist.
            MetadataUnavailable: The metadata can't currently be read.
        """
        stored = await self._store.get(key)
        if stored is None:
            raise NotFound(f"there is no register {key!r}: see `perdure metadata list`")
        return _register(key, stored)

    async def backup(self) -> bytes:
        """Returns a consistent snapshot of the metadata store, encoded as a backup file.

        The secrets for sign-in sessions are left out.

        Raises:
            MetadataUnavailable: The metadata can't currently be read.
        """
        registers = await self._store.scan("")
        # Omit the session secrets, which would let anyone with a stolen backup sign in.
        registers.pop(sessions.KEY, None)
        return encode_backup(self._fingerprint, registers)


def _register(key: str, stored: Versioned) -> Register:
    if key in (sessions.KEY, hash_seed_store.KEY, MISSED_ERASURES_KEY):
        return Register(key, stored.version, "***")
    kind = next((kind for prefix, kind in _TYPES if key.startswith(prefix)), None)
    try:
        if kind is not None:
            value = readable(msgspec.msgpack.decode(stored.value, type=kind))
        else:
            value = readable(cast(object, msgspec.msgpack.decode(stored.value)))
    except msgspec.MsgspecError:
        value = stored.value.hex()
    return Register(key, stored.version, value)


def readable(value: object) -> object:
    """Converts a value to JSON types. Structs become objects, and bytes become hex strings."""
    if isinstance(value, msgspec.Struct):
        fields = msgspec.structs.fields(value)
        return {field.name: readable(getattr(value, field.name)) for field in fields}
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, dict):
        items = cast(dict[object, object], value)
        return {str(name): readable(item) for name, item in items.items()}
    if isinstance(value, list | tuple):
        return [readable(item) for item in cast(list[object], value)]
    return value
