from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Propose(_message.Message):
    __slots__ = ("partition", "partition_key", "command", "is_awaited", "ticket")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    PARTITION_KEY_FIELD_NUMBER: _ClassVar[int]
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    IS_AWAITED_FIELD_NUMBER: _ClassVar[int]
    TICKET_FIELD_NUMBER: _ClassVar[int]
    partition: int
    partition_key: int
    command: bytes
    is_awaited: bool
    ticket: int
    def __init__(self, partition: _Optional[int] = ..., partition_key: _Optional[int] = ..., command: _Optional[bytes] = ..., is_awaited: _Optional[bool] = ..., ticket: _Optional[int] = ...) -> None: ...

class Applied(_message.Message):
    __slots__ = ("accepted", "existing", "verdict", "success", "failure", "refused", "run", "will_push")
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    EXISTING_FIELD_NUMBER: _ClassVar[int]
    VERDICT_FIELD_NUMBER: _ClassVar[int]
    SUCCESS_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    WILL_PUSH_FIELD_NUMBER: _ClassVar[int]
    accepted: int
    existing: ExistingInvocation
    verdict: str
    success: Success
    failure: Failure
    refused: RefusedInvocation
    run: bytes
    will_push: bool
    def __init__(self, accepted: _Optional[int] = ..., existing: _Optional[_Union[ExistingInvocation, _Mapping]] = ..., verdict: _Optional[str] = ..., success: _Optional[_Union[Success, _Mapping]] = ..., failure: _Optional[_Union[Failure, _Mapping]] = ..., refused: _Optional[_Union[RefusedInvocation, _Mapping]] = ..., run: _Optional[bytes] = ..., will_push: _Optional[bool] = ...) -> None: ...

class RefusedInvocation(_message.Message):
    __slots__ = ("pool", "pattern", "retry_after_ms")
    POOL_FIELD_NUMBER: _ClassVar[int]
    PATTERN_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    pool: str
    pattern: str
    retry_after_ms: int
    def __init__(self, pool: _Optional[str] = ..., pattern: _Optional[str] = ..., retry_after_ms: _Optional[int] = ...) -> None: ...

class ExistingInvocation(_message.Message):
    __slots__ = ("execute_at_ms", "success", "failure", "expires_at_ms", "is_repeat")
    EXECUTE_AT_MS_FIELD_NUMBER: _ClassVar[int]
    SUCCESS_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_MS_FIELD_NUMBER: _ClassVar[int]
    IS_REPEAT_FIELD_NUMBER: _ClassVar[int]
    execute_at_ms: int
    success: Success
    failure: Failure
    expires_at_ms: int
    is_repeat: bool
    def __init__(self, execute_at_ms: _Optional[int] = ..., success: _Optional[_Union[Success, _Mapping]] = ..., failure: _Optional[_Union[Failure, _Mapping]] = ..., expires_at_ms: _Optional[int] = ..., is_repeat: _Optional[bool] = ...) -> None: ...

class Success(_message.Message):
    __slots__ = ("value", "content_type")
    VALUE_FIELD_NUMBER: _ClassVar[int]
    CONTENT_TYPE_FIELD_NUMBER: _ClassVar[int]
    value: bytes
    content_type: str
    def __init__(self, value: _Optional[bytes] = ..., content_type: _Optional[str] = ...) -> None: ...

class Failure(_message.Message):
    __slots__ = ("code", "message", "metadata", "stacktrace")
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    STACKTRACE_FIELD_NUMBER: _ClassVar[int]
    code: int
    message: str
    metadata: _containers.RepeatedCompositeFieldContainer[MetadataEntry]
    stacktrace: str
    def __init__(self, code: _Optional[int] = ..., message: _Optional[str] = ..., metadata: _Optional[_Iterable[_Union[MetadataEntry, _Mapping]]] = ..., stacktrace: _Optional[str] = ...) -> None: ...

class MetadataEntry(_message.Message):
    __slots__ = ("key", "value")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    key: str
    value: str
    def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...

class FindInvocation(_message.Message):
    __slots__ = ("partition", "invocation", "is_key", "tenant")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    INVOCATION_FIELD_NUMBER: _ClassVar[int]
    IS_KEY_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    partition: int
    invocation: bytes
    is_key: bool
    tenant: bytes
    def __init__(self, partition: _Optional[int] = ..., invocation: _Optional[bytes] = ..., is_key: _Optional[bool] = ..., tenant: _Optional[bytes] = ...) -> None: ...

class InvocationFound(_message.Message):
    __slots__ = ("target", "success", "failure", "expires_at_ms", "is_started", "id")
    TARGET_FIELD_NUMBER: _ClassVar[int]
    SUCCESS_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_MS_FIELD_NUMBER: _ClassVar[int]
    IS_STARTED_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    target: Target
    success: Success
    failure: Failure
    expires_at_ms: int
    is_started: bool
    id: bytes
    def __init__(self, target: _Optional[_Union[Target, _Mapping]] = ..., success: _Optional[_Union[Success, _Mapping]] = ..., failure: _Optional[_Union[Failure, _Mapping]] = ..., expires_at_ms: _Optional[int] = ..., is_started: _Optional[bool] = ..., id: _Optional[bytes] = ...) -> None: ...

class FindKeyHolder(_message.Message):
    __slots__ = ("partition", "digest", "workflow", "tenant")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    WORKFLOW_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    partition: int
    digest: bytes
    workflow: bytes
    tenant: bytes
    def __init__(self, partition: _Optional[int] = ..., digest: _Optional[bytes] = ..., workflow: _Optional[bytes] = ..., tenant: _Optional[bytes] = ...) -> None: ...

class KeyHolderFound(_message.Message):
    __slots__ = ("invocation",)
    INVOCATION_FIELD_NUMBER: _ClassVar[int]
    invocation: bytes
    def __init__(self, invocation: _Optional[bytes] = ...) -> None: ...

class FindWaits(_message.Message):
    __slots__ = ("partition", "invocations")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    INVOCATIONS_FIELD_NUMBER: _ClassVar[int]
    partition: int
    invocations: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, partition: _Optional[int] = ..., invocations: _Optional[_Iterable[bytes]] = ...) -> None: ...

class WaitsFound(_message.Message):
    __slots__ = ("pools", "invocations")
    POOLS_FIELD_NUMBER: _ClassVar[int]
    INVOCATIONS_FIELD_NUMBER: _ClassVar[int]
    pools: _containers.RepeatedScalarFieldContainer[str]
    invocations: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, pools: _Optional[_Iterable[str]] = ..., invocations: _Optional[_Iterable[bytes]] = ...) -> None: ...

class Target(_message.Message):
    __slots__ = ("service", "handler", "key", "kind")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    HANDLER_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    service: str
    handler: str
    key: str
    kind: int
    def __init__(self, service: _Optional[str] = ..., handler: _Optional[str] = ..., key: _Optional[str] = ..., kind: _Optional[int] = ...) -> None: ...

class WatchInvocation(_message.Message):
    __slots__ = ("partition", "invocation", "ticket")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    INVOCATION_FIELD_NUMBER: _ClassVar[int]
    TICKET_FIELD_NUMBER: _ClassVar[int]
    partition: int
    invocation: bytes
    ticket: int
    def __init__(self, partition: _Optional[int] = ..., invocation: _Optional[bytes] = ..., ticket: _Optional[int] = ...) -> None: ...

class Ended(_message.Message):
    __slots__ = ("success", "failure")
    SUCCESS_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    success: Success
    failure: Failure
    def __init__(self, success: _Optional[_Union[Success, _Mapping]] = ..., failure: _Optional[_Union[Failure, _Mapping]] = ...) -> None: ...

class ResultPushed(_message.Message):
    __slots__ = ("ticket", "success", "failure")
    TICKET_FIELD_NUMBER: _ClassVar[int]
    SUCCESS_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    ticket: int
    success: Success
    failure: Failure
    def __init__(self, ticket: _Optional[int] = ..., success: _Optional[_Union[Success, _Mapping]] = ..., failure: _Optional[_Union[Failure, _Mapping]] = ...) -> None: ...

class UnwatchInvocation(_message.Message):
    __slots__ = ("ticket",)
    TICKET_FIELD_NUMBER: _ClassVar[int]
    ticket: int
    def __init__(self, ticket: _Optional[int] = ...) -> None: ...

class Deliver(_message.Message):
    __slots__ = ("source", "target", "sequence", "partition_key", "payload")
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    PARTITION_KEY_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    source: int
    target: int
    sequence: int
    partition_key: int
    payload: bytes
    def __init__(self, source: _Optional[int] = ..., target: _Optional[int] = ..., sequence: _Optional[int] = ..., partition_key: _Optional[int] = ..., payload: _Optional[bytes] = ...) -> None: ...

class Delivered(_message.Message):
    __slots__ = ("source", "target", "sequence")
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    source: int
    target: int
    sequence: int
    def __init__(self, source: _Optional[int] = ..., target: _Optional[int] = ..., sequence: _Optional[int] = ...) -> None: ...

class DeliveryRejected(_message.Message):
    __slots__ = ("source", "target", "expected")
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_FIELD_NUMBER: _ClassVar[int]
    source: int
    target: int
    expected: int
    def __init__(self, source: _Optional[int] = ..., target: _Optional[int] = ..., expected: _Optional[int] = ...) -> None: ...

class MessagesDropped(_message.Message):
    __slots__ = ("source", "target", "sequence")
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    source: int
    target: int
    sequence: int
    def __init__(self, source: _Optional[int] = ..., target: _Optional[int] = ..., sequence: _Optional[int] = ...) -> None: ...

class LeaderStarted(_message.Message):
    __slots__ = ("partition", "epoch")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    partition: int
    epoch: int
    def __init__(self, partition: _Optional[int] = ..., epoch: _Optional[int] = ...) -> None: ...

class CopyTables(_message.Message):
    __slots__ = ("partition",)
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    partition: int
    def __init__(self, partition: _Optional[int] = ...) -> None: ...

class TablesChunk(_message.Message):
    __slots__ = ("rows",)
    ROWS_FIELD_NUMBER: _ClassVar[int]
    rows: _containers.RepeatedCompositeFieldContainer[Row]
    def __init__(self, rows: _Optional[_Iterable[_Union[Row, _Mapping]]] = ...) -> None: ...

class Row(_message.Message):
    __slots__ = ("key", "value")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ...) -> None: ...

class ForwardRequest(_message.Message):
    __slots__ = ("partition", "method", "target", "content_type", "accept", "body", "caller", "is_of_node")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    METHOD_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    CONTENT_TYPE_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    IS_OF_NODE_FIELD_NUMBER: _ClassVar[int]
    partition: int
    method: str
    target: str
    content_type: str
    accept: str
    body: bytes
    caller: Caller
    is_of_node: bool
    def __init__(self, partition: _Optional[int] = ..., method: _Optional[str] = ..., target: _Optional[str] = ..., content_type: _Optional[str] = ..., accept: _Optional[str] = ..., body: _Optional[bytes] = ..., caller: _Optional[_Union[Caller, _Mapping]] = ..., is_of_node: _Optional[bool] = ...) -> None: ...

class Caller(_message.Message):
    __slots__ = ("name", "grants")
    NAME_FIELD_NUMBER: _ClassVar[int]
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    name: str
    grants: _containers.RepeatedCompositeFieldContainer[Grant]
    def __init__(self, name: _Optional[str] = ..., grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ...) -> None: ...

class Grant(_message.Message):
    __slots__ = ("rights", "services", "handlers", "keys", "is_anonymous")
    RIGHTS_FIELD_NUMBER: _ClassVar[int]
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    HANDLERS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    IS_ANONYMOUS_FIELD_NUMBER: _ClassVar[int]
    rights: _containers.RepeatedScalarFieldContainer[str]
    services: _containers.RepeatedScalarFieldContainer[str]
    handlers: _containers.RepeatedScalarFieldContainer[str]
    keys: _containers.RepeatedScalarFieldContainer[str]
    is_anonymous: bool
    def __init__(self, rights: _Optional[_Iterable[str]] = ..., services: _Optional[_Iterable[str]] = ..., handlers: _Optional[_Iterable[str]] = ..., keys: _Optional[_Iterable[str]] = ..., is_anonymous: _Optional[bool] = ...) -> None: ...

class ForwardedResponse(_message.Message):
    __slots__ = ("status", "headers", "body", "is_checked")
    STATUS_FIELD_NUMBER: _ClassVar[int]
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    IS_CHECKED_FIELD_NUMBER: _ClassVar[int]
    status: int
    headers: _containers.RepeatedCompositeFieldContainer[Header]
    body: bytes
    is_checked: bool
    def __init__(self, status: _Optional[int] = ..., headers: _Optional[_Iterable[_Union[Header, _Mapping]]] = ..., body: _Optional[bytes] = ..., is_checked: _Optional[bool] = ...) -> None: ...

class Header(_message.Message):
    __slots__ = ("name", "value")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    value: bytes
    def __init__(self, name: _Optional[bytes] = ..., value: _Optional[bytes] = ...) -> None: ...

class AskStream(_message.Message):
    __slots__ = ("partition", "request")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    partition: int
    request: bytes
    def __init__(self, partition: _Optional[int] = ..., request: _Optional[bytes] = ...) -> None: ...

class StreamAnswered(_message.Message):
    __slots__ = ("answer",)
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    answer: bytes
    def __init__(self, answer: _Optional[bytes] = ...) -> None: ...
