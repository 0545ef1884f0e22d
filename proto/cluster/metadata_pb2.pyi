from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class MetadataRequest(_message.Message):
    __slots__ = ("read", "write", "watch", "get_status", "stop", "export")
    READ_FIELD_NUMBER: _ClassVar[int]
    WRITE_FIELD_NUMBER: _ClassVar[int]
    IMPORT_FIELD_NUMBER: _ClassVar[int]
    WATCH_FIELD_NUMBER: _ClassVar[int]
    GET_STATUS_FIELD_NUMBER: _ClassVar[int]
    STOP_FIELD_NUMBER: _ClassVar[int]
    EXPORT_FIELD_NUMBER: _ClassVar[int]
    read: ReadRegisters
    write: WriteRegister
    watch: WatchRegisters
    get_status: GetMemberStatus
    stop: StopQuorum
    export: ExportRegisters
    def __init__(self, read: _Optional[_Union[ReadRegisters, _Mapping]] = ..., write: _Optional[_Union[WriteRegister, _Mapping]] = ..., watch: _Optional[_Union[WatchRegisters, _Mapping]] = ..., get_status: _Optional[_Union[GetMemberStatus, _Mapping]] = ..., stop: _Optional[_Union[StopQuorum, _Mapping]] = ..., export: _Optional[_Union[ExportRegisters, _Mapping]] = ..., **kwargs) -> None: ...

class MetadataResponse(_message.Message):
    __slots__ = ("registers", "done", "changes", "status", "unavailable", "redirect", "exported")
    REGISTERS_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    UNAVAILABLE_FIELD_NUMBER: _ClassVar[int]
    REDIRECT_FIELD_NUMBER: _ClassVar[int]
    EXPORTED_FIELD_NUMBER: _ClassVar[int]
    registers: Registers
    done: Written
    changes: RegisterChanges
    status: MemberStatus
    unavailable: Unavailable
    redirect: Redirect
    exported: ExportedRegisters
    def __init__(self, registers: _Optional[_Union[Registers, _Mapping]] = ..., done: _Optional[_Union[Written, _Mapping]] = ..., changes: _Optional[_Union[RegisterChanges, _Mapping]] = ..., status: _Optional[_Union[MemberStatus, _Mapping]] = ..., unavailable: _Optional[_Union[Unavailable, _Mapping]] = ..., redirect: _Optional[_Union[Redirect, _Mapping]] = ..., exported: _Optional[_Union[ExportedRegisters, _Mapping]] = ...) -> None: ...

class ReadRegisters(_message.Message):
    __slots__ = ("key", "is_prefix", "timeout_ms")
    KEY_FIELD_NUMBER: _ClassVar[int]
    IS_PREFIX_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    key: str
    is_prefix: bool
    timeout_ms: int
    def __init__(self, key: _Optional[str] = ..., is_prefix: _Optional[bool] = ..., timeout_ms: _Optional[int] = ...) -> None: ...

class WriteRegister(_message.Message):
    __slots__ = ("client", "number", "since", "is_first", "key", "expected", "value", "timeout_ms")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    IS_FIRST_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    client: int
    number: int
    since: int
    is_first: bool
    key: str
    expected: int
    value: bytes
    timeout_ms: int
    def __init__(self, client: _Optional[int] = ..., number: _Optional[int] = ..., since: _Optional[int] = ..., is_first: _Optional[bool] = ..., key: _Optional[str] = ..., expected: _Optional[int] = ..., value: _Optional[bytes] = ..., timeout_ms: _Optional[int] = ...) -> None: ...

class ImportRegisters(_message.Message):
    __slots__ = ("client", "number", "since", "is_first", "registers", "timeout_ms")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    IS_FIRST_FIELD_NUMBER: _ClassVar[int]
    REGISTERS_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    client: int
    number: int
    since: int
    is_first: bool
    registers: _containers.RepeatedCompositeFieldContainer[Register]
    timeout_ms: int
    def __init__(self, client: _Optional[int] = ..., number: _Optional[int] = ..., since: _Optional[int] = ..., is_first: _Optional[bool] = ..., registers: _Optional[_Iterable[_Union[Register, _Mapping]]] = ..., timeout_ms: _Optional[int] = ...) -> None: ...

class Register(_message.Message):
    __slots__ = ("key", "version", "value")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    key: str
    version: int
    value: bytes
    def __init__(self, key: _Optional[str] = ..., version: _Optional[int] = ..., value: _Optional[bytes] = ...) -> None: ...

class WatchRegisters(_message.Message):
    __slots__ = ("boot", "position", "timeout_ms")
    BOOT_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    boot: int
    position: int
    timeout_ms: int
    def __init__(self, boot: _Optional[int] = ..., position: _Optional[int] = ..., timeout_ms: _Optional[int] = ...) -> None: ...

class GetMemberStatus(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StopQuorum(_message.Message):
    __slots__ = ("client", "number", "quorum", "key", "version", "timeout_ms")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    QUORUM_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    client: int
    number: int
    quorum: int
    key: str
    version: int
    timeout_ms: int
    def __init__(self, client: _Optional[int] = ..., number: _Optional[int] = ..., quorum: _Optional[int] = ..., key: _Optional[str] = ..., version: _Optional[int] = ..., timeout_ms: _Optional[int] = ...) -> None: ...

class ExportRegisters(_message.Message):
    __slots__ = ("quorum",)
    QUORUM_FIELD_NUMBER: _ClassVar[int]
    quorum: int
    def __init__(self, quorum: _Optional[int] = ...) -> None: ...

class Registers(_message.Message):
    __slots__ = ("applied_count", "registers")
    APPLIED_COUNT_FIELD_NUMBER: _ClassVar[int]
    REGISTERS_FIELD_NUMBER: _ClassVar[int]
    applied_count: int
    registers: _containers.RepeatedCompositeFieldContainer[Register]
    def __init__(self, applied_count: _Optional[int] = ..., registers: _Optional[_Iterable[_Union[Register, _Mapping]]] = ...) -> None: ...

class Written(_message.Message):
    __slots__ = ("applied_count", "applied")
    APPLIED_COUNT_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    applied_count: int
    applied: WriteOutcome
    def __init__(self, applied_count: _Optional[int] = ..., applied: _Optional[_Union[WriteOutcome, _Mapping]] = ...) -> None: ...

class WriteOutcome(_message.Message):
    __slots__ = ("client", "number", "written", "conflicting", "passed", "expired", "refused", "moved")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_FIELD_NUMBER: _ClassVar[int]
    CONFLICTING_FIELD_NUMBER: _ClassVar[int]
    PASSED_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    MOVED_FIELD_NUMBER: _ClassVar[int]
    client: int
    number: int
    written: NewVersion
    conflicting: CurrentVersion
    passed: BarrierPassed
    expired: OutcomeExpired
    refused: CommandRefused
    moved: QuorumMoved
    def __init__(self, client: _Optional[int] = ..., number: _Optional[int] = ..., written: _Optional[_Union[NewVersion, _Mapping]] = ..., conflicting: _Optional[_Union[CurrentVersion, _Mapping]] = ..., passed: _Optional[_Union[BarrierPassed, _Mapping]] = ..., expired: _Optional[_Union[OutcomeExpired, _Mapping]] = ..., refused: _Optional[_Union[CommandRefused, _Mapping]] = ..., moved: _Optional[_Union[QuorumMoved, _Mapping]] = ...) -> None: ...

class NewVersion(_message.Message):
    __slots__ = ("version",)
    VERSION_FIELD_NUMBER: _ClassVar[int]
    version: int
    def __init__(self, version: _Optional[int] = ...) -> None: ...

class CurrentVersion(_message.Message):
    __slots__ = ("version",)
    VERSION_FIELD_NUMBER: _ClassVar[int]
    version: int
    def __init__(self, version: _Optional[int] = ...) -> None: ...

class BarrierPassed(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class OutcomeExpired(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CommandRefused(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...

class QuorumMoved(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RegisterChanges(_message.Message):
    __slots__ = ("boot", "position", "keys")
    BOOT_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    boot: int
    position: int
    keys: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, boot: _Optional[int] = ..., position: _Optional[int] = ..., keys: _Optional[_Iterable[str]] = ...) -> None: ...

class MemberStatus(_message.Message):
    __slots__ = ("applied_count", "node", "leader", "term", "applied_index", "entry_count", "connected", "register_count", "committed_ago_ms", "unreachable", "relayed")
    APPLIED_COUNT_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    ENTRY_COUNT_FIELD_NUMBER: _ClassVar[int]
    CONNECTED_FIELD_NUMBER: _ClassVar[int]
    REGISTER_COUNT_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_AGO_MS_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    RELAYED_FIELD_NUMBER: _ClassVar[int]
    applied_count: int
    node: int
    leader: int
    term: int
    applied_index: int
    entry_count: int
    connected: _containers.RepeatedScalarFieldContainer[int]
    register_count: int
    committed_ago_ms: int
    unreachable: _containers.RepeatedScalarFieldContainer[int]
    relayed: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, applied_count: _Optional[int] = ..., node: _Optional[int] = ..., leader: _Optional[int] = ..., term: _Optional[int] = ..., applied_index: _Optional[int] = ..., entry_count: _Optional[int] = ..., connected: _Optional[_Iterable[int]] = ..., register_count: _Optional[int] = ..., committed_ago_ms: _Optional[int] = ..., unreachable: _Optional[_Iterable[int]] = ..., relayed: _Optional[_Iterable[int]] = ...) -> None: ...

class Unavailable(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Redirect(_message.Message):
    __slots__ = ("register",)
    REGISTER_FIELD_NUMBER: _ClassVar[int]
    register: bytes
    def __init__(self, register: _Optional[bytes] = ...) -> None: ...

class ExportedRegisters(_message.Message):
    __slots__ = ("content",)
    CONTENT_FIELD_NUMBER: _ClassVar[int]
    content: bytes
    def __init__(self, content: _Optional[bytes] = ...) -> None: ...

class RaftFrame(_message.Message):
    __slots__ = ("content",)
    CONTENT_FIELD_NUMBER: _ClassVar[int]
    content: bytes
    def __init__(self, content: _Optional[bytes] = ...) -> None: ...

class CreateStorage(_message.Message):
    __slots__ = ("cluster", "storages")
    class StoragesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    STORAGES_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    storages: _containers.ScalarMap[int, str]
    def __init__(self, cluster: _Optional[str] = ..., storages: _Optional[_Mapping[int, str]] = ...) -> None: ...

class StorageCreated(_message.Message):
    __slots__ = ("cluster",)
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    def __init__(self, cluster: _Optional[str] = ...) -> None: ...

class GetInitialRegisters(_message.Message):
    __slots__ = ("cluster", "quorum", "with_content")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    QUORUM_FIELD_NUMBER: _ClassVar[int]
    WITH_CONTENT_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    quorum: int
    with_content: bool
    def __init__(self, cluster: _Optional[str] = ..., quorum: _Optional[int] = ..., with_content: _Optional[bool] = ...) -> None: ...

class InitialRegisters(_message.Message):
    __slots__ = ("is_here", "content")
    IS_HERE_FIELD_NUMBER: _ClassVar[int]
    CONTENT_FIELD_NUMBER: _ClassVar[int]
    is_here: bool
    content: bytes
    def __init__(self, is_here: _Optional[bool] = ..., content: _Optional[bytes] = ...) -> None: ...

class CheckMemberPorts(_message.Message):
    __slots__ = ("addresses",)
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    addresses: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, addresses: _Optional[_Iterable[str]] = ...) -> None: ...

class MemberPortsChecked(_message.Message):
    __slots__ = ("is_listening", "failures")
    IS_LISTENING_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    is_listening: bool
    failures: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, is_listening: _Optional[bool] = ..., failures: _Optional[_Iterable[str]] = ...) -> None: ...

class GetCurrentQuorum(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CurrentQuorum(_message.Message):
    __slots__ = ("cluster", "quorums", "is_certain", "voters")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    QUORUMS_FIELD_NUMBER: _ClassVar[int]
    IS_CERTAIN_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    quorums: Quorums
    is_certain: bool
    voters: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, cluster: _Optional[str] = ..., quorums: _Optional[_Union[Quorums, _Mapping]] = ..., is_certain: _Optional[bool] = ..., voters: _Optional[_Iterable[str]] = ...) -> None: ...

class Quorums(_message.Message):
    __slots__ = ("current", "following")
    CURRENT_FIELD_NUMBER: _ClassVar[int]
    FOLLOWING_FIELD_NUMBER: _ClassVar[int]
    current: Quorum
    following: Quorum
    def __init__(self, current: _Optional[_Union[Quorum, _Mapping]] = ..., following: _Optional[_Union[Quorum, _Mapping]] = ...) -> None: ...

class Quorum(_message.Message):
    __slots__ = ("number", "cluster", "members", "storages", "disks", "restored_at_ms", "fenced")
    class MembersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class StoragesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    class DisksEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    STORAGES_FIELD_NUMBER: _ClassVar[int]
    DISKS_FIELD_NUMBER: _ClassVar[int]
    RESTORED_AT_MS_FIELD_NUMBER: _ClassVar[int]
    FENCED_FIELD_NUMBER: _ClassVar[int]
    number: int
    cluster: str
    members: _containers.ScalarMap[str, str]
    storages: _containers.ScalarMap[int, str]
    disks: _containers.ScalarMap[int, str]
    restored_at_ms: int
    fenced: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, number: _Optional[int] = ..., cluster: _Optional[str] = ..., members: _Optional[_Mapping[str, str]] = ..., storages: _Optional[_Mapping[int, str]] = ..., disks: _Optional[_Mapping[int, str]] = ..., restored_at_ms: _Optional[int] = ..., fenced: _Optional[_Iterable[str]] = ...) -> None: ...

class CompareRemovals(_message.Message):
    __slots__ = ("removals",)
    REMOVALS_FIELD_NUMBER: _ClassVar[int]
    removals: Removals
    def __init__(self, removals: _Optional[_Union[Removals, _Mapping]] = ...) -> None: ...

class Removals(_message.Message):
    __slots__ = ("cluster", "node", "name", "removed")
    class RemovedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    node: int
    name: str
    removed: _containers.ScalarMap[int, int]
    def __init__(self, cluster: _Optional[str] = ..., node: _Optional[int] = ..., name: _Optional[str] = ..., removed: _Optional[_Mapping[int, int]] = ...) -> None: ...

class GetSurvey(_message.Message):
    __slots__ = ("absent",)
    ABSENT_FIELD_NUMBER: _ClassVar[int]
    absent: _containers.RepeatedCompositeFieldContainer[AbsentNode]
    def __init__(self, absent: _Optional[_Iterable[_Union[AbsentNode, _Mapping]]] = ...) -> None: ...

class AbsentNode(_message.Message):
    __slots__ = ("node", "name", "address")
    NODE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    node: int
    name: str
    address: str
    def __init__(self, node: _Optional[int] = ..., name: _Optional[str] = ..., address: _Optional[str] = ...) -> None: ...

class Survey(_message.Message):
    __slots__ = ("cluster", "node", "disk", "quorums", "storage", "term", "index", "registers")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    DISK_FIELD_NUMBER: _ClassVar[int]
    QUORUMS_FIELD_NUMBER: _ClassVar[int]
    STORAGE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    REGISTERS_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    node: int
    disk: str
    quorums: Quorums
    storage: int
    term: int
    index: int
    registers: bytes
    def __init__(self, cluster: _Optional[str] = ..., node: _Optional[int] = ..., disk: _Optional[str] = ..., quorums: _Optional[_Union[Quorums, _Mapping]] = ..., storage: _Optional[int] = ..., term: _Optional[int] = ..., index: _Optional[int] = ..., registers: _Optional[bytes] = ...) -> None: ...

class AdoptQuorum(_message.Message):
    __slots__ = ("known", "quorum", "base", "by", "lost")
    KNOWN_FIELD_NUMBER: _ClassVar[int]
    QUORUM_FIELD_NUMBER: _ClassVar[int]
    BASE_FIELD_NUMBER: _ClassVar[int]
    BY_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    known: Quorums
    quorum: Quorum
    base: bytes
    by: str
    lost: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, known: _Optional[_Union[Quorums, _Mapping]] = ..., quorum: _Optional[_Union[Quorum, _Mapping]] = ..., base: _Optional[bytes] = ..., by: _Optional[str] = ..., lost: _Optional[_Iterable[str]] = ...) -> None: ...

class QuorumAdopted(_message.Message):
    __slots__ = ("is_restarting",)
    IS_RESTARTING_FIELD_NUMBER: _ClassVar[int]
    is_restarting: bool
    def __init__(self, is_restarting: _Optional[bool] = ...) -> None: ...
