from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Optional as _Optional

DESCRIPTOR: _descriptor.FileDescriptor

class ReadRegistry(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RegistryRead(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class TakeProcess(_message.Message):
    __slots__ = ("deployment", "process", "machine", "pid", "caller", "is_local", "is_reserve", "pid_namespace", "is_draining", "zone", "has_heartbeat", "evidence")
    DEPLOYMENT_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    MACHINE_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    IS_LOCAL_FIELD_NUMBER: _ClassVar[int]
    IS_RESERVE_FIELD_NUMBER: _ClassVar[int]
    PID_NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    IS_DRAINING_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    HAS_HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    EVIDENCE_FIELD_NUMBER: _ClassVar[int]
    deployment: str
    process: str
    machine: str
    pid: int
    caller: str
    is_local: bool
    is_reserve: bool
    pid_namespace: str
    is_draining: bool
    zone: str
    has_heartbeat: bool
    evidence: bytes
    def __init__(self, deployment: _Optional[str] = ..., process: _Optional[str] = ..., machine: _Optional[str] = ..., pid: _Optional[int] = ..., caller: _Optional[str] = ..., is_local: _Optional[bool] = ..., is_reserve: _Optional[bool] = ..., pid_namespace: _Optional[str] = ..., is_draining: _Optional[bool] = ..., zone: _Optional[str] = ..., has_heartbeat: _Optional[bool] = ..., evidence: _Optional[bytes] = ...) -> None: ...

class WorkerHeartbeat(_message.Message):
    __slots__ = ("deployment", "process")
    DEPLOYMENT_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    deployment: str
    process: str
    def __init__(self, deployment: _Optional[str] = ..., process: _Optional[str] = ...) -> None: ...
