from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CutStep(_message.Message):
    __slots__ = ("token", "step", "partitions", "pause_ms")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    PAUSE_MS_FIELD_NUMBER: _ClassVar[int]
    token: int
    step: str
    partitions: _containers.RepeatedScalarFieldContainer[int]
    pause_ms: int
    def __init__(self, token: _Optional[int] = ..., step: _Optional[str] = ..., partitions: _Optional[_Iterable[int]] = ..., pause_ms: _Optional[int] = ...) -> None: ...

class CutDone(_message.Message):
    __slots__ = ("counters",)
    COUNTERS_FIELD_NUMBER: _ClassVar[int]
    counters: _containers.RepeatedCompositeFieldContainer[MessageCounters]
    def __init__(self, counters: _Optional[_Iterable[_Union[MessageCounters, _Mapping]]] = ...) -> None: ...

class MessageCounters(_message.Message):
    __slots__ = ("partition", "lsn", "sent", "waiting", "received")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LSN_FIELD_NUMBER: _ClassVar[int]
    SENT_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_FIELD_NUMBER: _ClassVar[int]
    partition: int
    lsn: int
    sent: _containers.RepeatedScalarFieldContainer[int]
    waiting: _containers.RepeatedScalarFieldContainer[int]
    received: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, partition: _Optional[int] = ..., lsn: _Optional[int] = ..., sent: _Optional[_Iterable[int]] = ..., waiting: _Optional[_Iterable[int]] = ..., received: _Optional[_Iterable[int]] = ...) -> None: ...

class StoreCut(_message.Message):
    __slots__ = ("token", "pinned")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    PINNED_FIELD_NUMBER: _ClassVar[int]
    token: int
    pinned: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, token: _Optional[int] = ..., pinned: _Optional[_Iterable[str]] = ...) -> None: ...

class CutStored(_message.Message):
    __slots__ = ("members",)
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    members: _containers.RepeatedCompositeFieldContainer[SetMember]
    def __init__(self, members: _Optional[_Iterable[_Union[SetMember, _Mapping]]] = ...) -> None: ...

class SetMember(_message.Message):
    __slots__ = ("partition", "snapshot")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    partition: int
    snapshot: Snapshot
    def __init__(self, partition: _Optional[int] = ..., snapshot: _Optional[_Union[Snapshot, _Mapping]] = ...) -> None: ...

class Snapshot(_message.Message):
    __slots__ = ("id", "lsn", "epoch", "created_ms", "size", "manifest_sha256", "apply_version")
    ID_FIELD_NUMBER: _ClassVar[int]
    LSN_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    CREATED_MS_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    MANIFEST_SHA256_FIELD_NUMBER: _ClassVar[int]
    APPLY_VERSION_FIELD_NUMBER: _ClassVar[int]
    id: str
    lsn: int
    epoch: int
    created_ms: int
    size: int
    manifest_sha256: str
    apply_version: int
    def __init__(self, id: _Optional[str] = ..., lsn: _Optional[int] = ..., epoch: _Optional[int] = ..., created_ms: _Optional[int] = ..., size: _Optional[int] = ..., manifest_sha256: _Optional[str] = ..., apply_version: _Optional[int] = ...) -> None: ...

class ReleaseCut(_message.Message):
    __slots__ = ("token",)
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    token: int
    def __init__(self, token: _Optional[int] = ...) -> None: ...

class ReplaceSnapshots(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class SnapshotsReplaced(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class AppliedLsns(_message.Message):
    __slots__ = ("lsns",)
    class LsnsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    LSNS_FIELD_NUMBER: _ClassVar[int]
    lsns: _containers.ScalarMap[int, int]
    def __init__(self, lsns: _Optional[_Mapping[int, int]] = ...) -> None: ...

class GetApplied(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Mark(_message.Message):
    __slots__ = ("token", "partitions", "pause_ms")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    PAUSE_MS_FIELD_NUMBER: _ClassVar[int]
    token: int
    partitions: _containers.RepeatedScalarFieldContainer[int]
    pause_ms: int
    def __init__(self, token: _Optional[int] = ..., partitions: _Optional[_Iterable[int]] = ..., pause_ms: _Optional[int] = ...) -> None: ...

class Unmarked(_message.Message):
    __slots__ = ("pause_us",)
    PAUSE_US_FIELD_NUMBER: _ClassVar[int]
    pause_us: int
    def __init__(self, pause_us: _Optional[int] = ...) -> None: ...

class Unmark(_message.Message):
    __slots__ = ("token",)
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    token: int
    def __init__(self, token: _Optional[int] = ...) -> None: ...

class BackupNotice(_message.Message):
    __slots__ = ("claim_number", "saved", "has_set", "upload_failure", "mark_failure")
    CLAIM_NUMBER_FIELD_NUMBER: _ClassVar[int]
    SAVED_FIELD_NUMBER: _ClassVar[int]
    HAS_SET_FIELD_NUMBER: _ClassVar[int]
    UPLOAD_FAILURE_FIELD_NUMBER: _ClassVar[int]
    MARK_FAILURE_FIELD_NUMBER: _ClassVar[int]
    claim_number: int
    saved: BackupPosition
    has_set: bool
    upload_failure: str
    mark_failure: str
    def __init__(self, claim_number: _Optional[int] = ..., saved: _Optional[_Union[BackupPosition, _Mapping]] = ..., has_set: _Optional[bool] = ..., upload_failure: _Optional[str] = ..., mark_failure: _Optional[str] = ...) -> None: ...

class BackupWanted(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PendingIncrements(_message.Message):
    __slots__ = ("positions",)
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    positions: _containers.RepeatedCompositeFieldContainer[ChainPosition]
    def __init__(self, positions: _Optional[_Iterable[_Union[ChainPosition, _Mapping]]] = ...) -> None: ...

class GetPendingIncrements(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class SetCreated(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class CreateSet(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class BackupPosition(_message.Message):
    __slots__ = ("unsafe_closes", "register_changes", "lsns")
    UNSAFE_CLOSES_FIELD_NUMBER: _ClassVar[int]
    REGISTER_CHANGES_FIELD_NUMBER: _ClassVar[int]
    LSNS_FIELD_NUMBER: _ClassVar[int]
    unsafe_closes: int
    register_changes: int
    lsns: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, unsafe_closes: _Optional[int] = ..., register_changes: _Optional[int] = ..., lsns: _Optional[_Iterable[int]] = ...) -> None: ...

class ChainPosition(_message.Message):
    __slots__ = ("chain", "number")
    CHAIN_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    chain: str
    number: int
    def __init__(self, chain: _Optional[str] = ..., number: _Optional[int] = ...) -> None: ...
