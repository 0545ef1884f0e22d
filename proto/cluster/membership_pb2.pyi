from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Intention(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    WELL: _ClassVar[Intention]
    STOPPING: _ClassVar[Intention]
    FAILING_OVER: _ClassVar[Intention]
    GONE: _ClassVar[Intention]

class Role(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    FOLLOWER: _ClassVar[Role]
    CANDIDATE: _ClassVar[Role]
    LEADER: _ClassVar[Role]
    ABSENT: _ClassVar[Role]
WELL: Intention
STOPPING: Intention
FAILING_OVER: Intention
GONE: Intention
FOLLOWER: Role
CANDIDATE: Role
LEADER: Role
ABSENT: Role

class Identify(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Peer(_message.Message):
    __slots__ = ("node", "generation", "incarnation", "storage_uuid")
    NODE_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    STORAGE_UUID_FIELD_NUMBER: _ClassVar[int]
    node: int
    generation: int
    incarnation: int
    storage_uuid: bytes
    def __init__(self, node: _Optional[int] = ..., generation: _Optional[int] = ..., incarnation: _Optional[int] = ..., storage_uuid: _Optional[bytes] = ...) -> None: ...

class Gossip(_message.Message):
    __slots__ = ("beats", "report", "echo", "unstable")
    BEATS_FIELD_NUMBER: _ClassVar[int]
    REPORT_FIELD_NUMBER: _ClassVar[int]
    ECHO_FIELD_NUMBER: _ClassVar[int]
    UNSTABLE_FIELD_NUMBER: _ClassVar[int]
    beats: _containers.RepeatedCompositeFieldContainer[Beat]
    report: Report
    echo: int
    unstable: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, beats: _Optional[_Iterable[_Union[Beat, _Mapping]]] = ..., report: _Optional[_Union[Report, _Mapping]] = ..., echo: _Optional[int] = ..., unstable: _Optional[_Iterable[int]] = ...) -> None: ...

class Beat(_message.Message):
    __slots__ = ("writer", "count", "intention")
    WRITER_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    INTENTION_FIELD_NUMBER: _ClassVar[int]
    writer: Writer
    count: int
    intention: Intention
    def __init__(self, writer: _Optional[_Union[Writer, _Mapping]] = ..., count: _Optional[int] = ..., intention: _Optional[_Union[Intention, str]] = ...) -> None: ...

class Writer(_message.Message):
    __slots__ = ("node", "generation", "incarnation")
    NODE_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    node: int
    generation: int
    incarnation: int
    def __init__(self, node: _Optional[int] = ..., generation: _Optional[int] = ..., incarnation: _Optional[int] = ...) -> None: ...

class Report(_message.Message):
    __slots__ = ("loop_lag_ms", "is_disk_unfit", "replicas", "apply_version", "clock_ms", "busy_percent", "is_read_only", "backup_settings", "is_stopping")
    LOOP_LAG_MS_FIELD_NUMBER: _ClassVar[int]
    IS_DISK_UNFIT_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    APPLY_VERSION_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    BUSY_PERCENT_FIELD_NUMBER: _ClassVar[int]
    IS_READ_ONLY_FIELD_NUMBER: _ClassVar[int]
    BACKUP_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    IS_STOPPING_FIELD_NUMBER: _ClassVar[int]
    loop_lag_ms: int
    is_disk_unfit: bool
    replicas: _containers.RepeatedCompositeFieldContainer[ReplicaReport]
    apply_version: int
    clock_ms: int
    busy_percent: int
    is_read_only: bool
    backup_settings: BackupSettings
    is_stopping: bool
    def __init__(self, loop_lag_ms: _Optional[int] = ..., is_disk_unfit: _Optional[bool] = ..., replicas: _Optional[_Iterable[_Union[ReplicaReport, _Mapping]]] = ..., apply_version: _Optional[int] = ..., clock_ms: _Optional[int] = ..., busy_percent: _Optional[int] = ..., is_read_only: _Optional[bool] = ..., backup_settings: _Optional[_Union[BackupSettings, _Mapping]] = ..., is_stopping: _Optional[bool] = ...) -> None: ...

class BackupSettings(_message.Message):
    __slots__ = ("destination", "key")
    DESTINATION_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    destination: int
    key: int
    def __init__(self, destination: _Optional[int] = ..., key: _Optional[int] = ...) -> None: ...

class ReplicaReport(_message.Message):
    __slots__ = ("partition", "role", "epoch", "applied_lsn", "durable_lsn", "digest_lsn", "digest", "applied_epoch", "tables_generation", "hashing_lsn", "is_digest_exact", "hashing_step", "hashed_percent")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    APPLIED_LSN_FIELD_NUMBER: _ClassVar[int]
    DURABLE_LSN_FIELD_NUMBER: _ClassVar[int]
    DIGEST_LSN_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    APPLIED_EPOCH_FIELD_NUMBER: _ClassVar[int]
    TABLES_GENERATION_FIELD_NUMBER: _ClassVar[int]
    HASHING_LSN_FIELD_NUMBER: _ClassVar[int]
    IS_DIGEST_EXACT_FIELD_NUMBER: _ClassVar[int]
    HASHING_STEP_FIELD_NUMBER: _ClassVar[int]
    HASHED_PERCENT_FIELD_NUMBER: _ClassVar[int]
    partition: int
    role: Role
    epoch: int
    applied_lsn: int
    durable_lsn: int
    digest_lsn: int
    digest: int
    applied_epoch: int
    tables_generation: int
    hashing_lsn: int
    is_digest_exact: bool
    hashing_step: int
    hashed_percent: int
    def __init__(self, partition: _Optional[int] = ..., role: _Optional[_Union[Role, str]] = ..., epoch: _Optional[int] = ..., applied_lsn: _Optional[int] = ..., durable_lsn: _Optional[int] = ..., digest_lsn: _Optional[int] = ..., digest: _Optional[int] = ..., applied_epoch: _Optional[int] = ..., tables_generation: _Optional[int] = ..., hashing_lsn: _Optional[int] = ..., is_digest_exact: _Optional[bool] = ..., hashing_step: _Optional[int] = ..., hashed_percent: _Optional[int] = ...) -> None: ...

class Nominated(_message.Message):
    __slots__ = ("partition", "epoch")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    partition: int
    epoch: int
    def __init__(self, partition: _Optional[int] = ..., epoch: _Optional[int] = ...) -> None: ...

class HandOver(_message.Message):
    __slots__ = ("partition", "to", "epoch")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    partition: int
    to: int
    epoch: int
    def __init__(self, partition: _Optional[int] = ..., to: _Optional[int] = ..., epoch: _Optional[int] = ...) -> None: ...

class Offered(_message.Message):
    __slots__ = ("partition", "epoch")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    partition: int
    epoch: int
    def __init__(self, partition: _Optional[int] = ..., epoch: _Optional[int] = ...) -> None: ...

class GetLastWork(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class LastWork(_message.Message):
    __slots__ = ("is_serving", "worked_ms")
    IS_SERVING_FIELD_NUMBER: _ClassVar[int]
    WORKED_MS_FIELD_NUMBER: _ClassVar[int]
    is_serving: bool
    worked_ms: int
    def __init__(self, is_serving: _Optional[bool] = ..., worked_ms: _Optional[int] = ...) -> None: ...
