"""Response bodies for the metadata endpoints."""

from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Count, Given, given
from perdure.admin.problems import metadata_inspection

Backend = Annotated[str, msgspec.Meta(extra_json_schema={"enum": ["local", "members", "etcd"]})]


class MetadataMemberStatus(msgspec.Struct):
    """The status of one server in the metadata store: a built-in Raft member or an etcd server.

    `place` is the server's name, and `term` is the latest Raft term that it has seen.
    """

    place: str
    state: Literal["leader", "up", "unreachable"]
    term: Count
    detail: str


class Metadata(msgspec.Struct, kw_only=True):
    """The status of the metadata store and its members.

    If the metadata can't be read, `failure` is the reason.
    """

    backend: Backend
    places: list[MetadataMemberStatus]
    registers: Given[Count] = UNSET
    failure: Given[str] = UNSET


class Register(msgspec.Struct):
    """A versioned key-value entry in the metadata store."""

    key: str
    version: Count
    value: Any


class Registers(msgspec.Struct):
    """The metadata store's registers (versioned key-value entries), sorted by key."""

    registers: list[Register]


class MetadataBackup(msgspec.Struct):
    """A point-in-time copy of all registers. `content` is the backup file in base64."""

    cluster: str
    fingerprint: str
    content: str


class Voters(msgspec.Struct, kw_only=True):
    """The nodes in the metadata quorum. During a change, `following` lists the new voters.

    If `is_automatic` is true, the cluster adds and replaces voters automatically.
    """

    quorum: Count
    voters: list[str]
    is_automatic: bool
    following: Given[list[str]] = UNSET


def metadata_json(status: metadata_inspection.MetadataStatus, backend: str) -> Metadata:
    return Metadata(
        backend=backend,
        places=[
            MetadataMemberStatus(
                place=place.name,
                state="unreachable" if place.failure else "leader" if place.is_leader else "up",
                term=place.term,
                detail=place.failure or place.detail,
            )
            for place in status.members
        ],
        registers=given(status.register_count),
        failure=given(status.failure),
    )


def register_json(register: metadata_inspection.Register) -> Register:
    return Register(register.key, register.version, register.value)
