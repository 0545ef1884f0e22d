from perdure.proto.cluster import diagnostics_pb2 as _diagnostics_pb2
from perdure.proto.cluster import log_pb2 as _log_pb2
from perdure.proto.cluster import membership_pb2 as _membership_pb2
from perdure.proto.cluster import metadata_pb2 as _metadata_pb2
from perdure.proto.cluster import partitions_pb2 as _partitions_pb2
from perdure.proto.cluster import queries_pb2 as _queries_pb2
from perdure.proto.cluster import registry_pb2 as _registry_pb2
from perdure.proto.cluster import snapshots_pb2 as _snapshots_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Purpose(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    UNKNOWN_PURPOSE: _ClassVar[Purpose]
    SESSION: _ClassVar[Purpose]
    STREAM: _ClassVar[Purpose]
    SINGLE_REQUEST: _ClassVar[Purpose]
    RELAY: _ClassVar[Purpose]
UNKNOWN_PURPOSE: Purpose
SESSION: Purpose
STREAM: Purpose
SINGLE_REQUEST: Purpose
RELAY: Purpose

class Frame(_message.Message):
    __slots__ = ("envelopes",)
    ENVELOPES_FIELD_NUMBER: _ClassVar[int]
    envelopes: _containers.RepeatedCompositeFieldContainer[Envelope]
    def __init__(self, envelopes: _Optional[_Iterable[_Union[Envelope, _Mapping]]] = ...) -> None: ...

class Envelope(_message.Message):
    __slots__ = ("request", "response_to", "part", "ping", "credit", "stream_end", "deflated", "hello", "welcome", "confirm", "handshake_refused", "failed", "pipe_expected", "relay_to", "relay_pipe", "check_link", "link_stalled", "stores", "store_replies", "releases", "get_segment_states", "segment_states", "seal_segment", "sealed", "repair_segment", "repaired", "close_segment", "trim_segment", "confirm_writer", "writer_confirmed", "read_segment", "records", "watch_tail", "tail_state", "digest_segment", "extent", "gossip", "nominated", "hand_over", "offered", "identify", "peer", "get_last_work", "last_work", "metadata_request", "metadata_response", "raft_frame", "create_storage", "storage_created", "get_initial_registers", "initial_registers", "get_current_quorum", "current_quorum", "check_member_ports", "member_ports_checked", "compare_removals", "removals", "get_survey", "survey", "adopt_quorum", "quorum_adopted", "applied", "propose", "invocation_found", "find_invocation", "key_holder_found", "find_key_holder", "waits_found", "find_waits", "ended", "watch_invocation", "unwatch_invocation", "deliver", "delivered", "delivery_rejected", "tables_chunk", "copy_tables", "leader_started", "messages_dropped", "result_pushed", "registry_read", "read_registry", "take_process", "worker_heartbeat", "forwarded_response", "forward_request", "stream_answered", "ask_stream", "cut_done", "cut_step", "cut_stored", "store_cut", "release_cut", "snapshots_replaced", "replace_snapshots", "applied_lsns", "get_applied", "mark", "unmarked", "unmark", "backup_notice", "backup_wanted", "pending_increments", "get_pending_increments", "set_created", "create_set", "read_view_opened", "open_read_view", "scan_chunk", "open_scan", "next_chunk", "close_scan", "close_read_view", "text", "blob", "echo", "count")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_TO_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    PING_FIELD_NUMBER: _ClassVar[int]
    CREDIT_FIELD_NUMBER: _ClassVar[int]
    STREAM_END_FIELD_NUMBER: _ClassVar[int]
    DEFLATED_FIELD_NUMBER: _ClassVar[int]
    HELLO_FIELD_NUMBER: _ClassVar[int]
    WELCOME_FIELD_NUMBER: _ClassVar[int]
    CONFIRM_FIELD_NUMBER: _ClassVar[int]
    HANDSHAKE_REFUSED_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    PIPE_EXPECTED_FIELD_NUMBER: _ClassVar[int]
    RELAY_TO_FIELD_NUMBER: _ClassVar[int]
    RELAY_PIPE_FIELD_NUMBER: _ClassVar[int]
    CHECK_LINK_FIELD_NUMBER: _ClassVar[int]
    LINK_STALLED_FIELD_NUMBER: _ClassVar[int]
    STORES_FIELD_NUMBER: _ClassVar[int]
    STORE_REPLIES_FIELD_NUMBER: _ClassVar[int]
    RELEASES_FIELD_NUMBER: _ClassVar[int]
    GET_SEGMENT_STATES_FIELD_NUMBER: _ClassVar[int]
    SEGMENT_STATES_FIELD_NUMBER: _ClassVar[int]
    SEAL_SEGMENT_FIELD_NUMBER: _ClassVar[int]
    SEALED_FIELD_NUMBER: _ClassVar[int]
    REPAIR_SEGMENT_FIELD_NUMBER: _ClassVar[int]
    REPAIRED_FIELD_NUMBER: _ClassVar[int]
    CLOSE_SEGMENT_FIELD_NUMBER: _ClassVar[int]
    TRIM_SEGMENT_FIELD_NUMBER: _ClassVar[int]
    CONFIRM_WRITER_FIELD_NUMBER: _ClassVar[int]
    WRITER_CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    READ_SEGMENT_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    WATCH_TAIL_FIELD_NUMBER: _ClassVar[int]
    TAIL_STATE_FIELD_NUMBER: _ClassVar[int]
    DIGEST_SEGMENT_FIELD_NUMBER: _ClassVar[int]
    EXTENT_FIELD_NUMBER: _ClassVar[int]
    GOSSIP_FIELD_NUMBER: _ClassVar[int]
    NOMINATED_FIELD_NUMBER: _ClassVar[int]
    HAND_OVER_FIELD_NUMBER: _ClassVar[int]
    OFFERED_FIELD_NUMBER: _ClassVar[int]
    IDENTIFY_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    GET_LAST_WORK_FIELD_NUMBER: _ClassVar[int]
    LAST_WORK_FIELD_NUMBER: _ClassVar[int]
    METADATA_REQUEST_FIELD_NUMBER: _ClassVar[int]
    METADATA_RESPONSE_FIELD_NUMBER: _ClassVar[int]
    RAFT_FRAME_FIELD_NUMBER: _ClassVar[int]
    CREATE_STORAGE_FIELD_NUMBER: _ClassVar[int]
    STORAGE_CREATED_FIELD_NUMBER: _ClassVar[int]
    GET_INITIAL_REGISTERS_FIELD_NUMBER: _ClassVar[int]
    INITIAL_REGISTERS_FIELD_NUMBER: _ClassVar[int]
    GET_CURRENT_QUORUM_FIELD_NUMBER: _ClassVar[int]
    CURRENT_QUORUM_FIELD_NUMBER: _ClassVar[int]
    CHECK_MEMBER_PORTS_FIELD_NUMBER: _ClassVar[int]
    MEMBER_PORTS_CHECKED_FIELD_NUMBER: _ClassVar[int]
    COMPARE_REMOVALS_FIELD_NUMBER: _ClassVar[int]
    REMOVALS_FIELD_NUMBER: _ClassVar[int]
    GET_SURVEY_FIELD_NUMBER: _ClassVar[int]
    SURVEY_FIELD_NUMBER: _ClassVar[int]
    ADOPT_QUORUM_FIELD_NUMBER: _ClassVar[int]
    QUORUM_ADOPTED_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    PROPOSE_FIELD_NUMBER: _ClassVar[int]
    INVOCATION_FOUND_FIELD_NUMBER: _ClassVar[int]
    FIND_INVOCATION_FIELD_NUMBER: _ClassVar[int]
    KEY_HOLDER_FOUND_FIELD_NUMBER: _ClassVar[int]
    FIND_KEY_HOLDER_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOUND_FIELD_NUMBER: _ClassVar[int]
    FIND_WAITS_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    WATCH_INVOCATION_FIELD_NUMBER: _ClassVar[int]
    UNWATCH_INVOCATION_FIELD_NUMBER: _ClassVar[int]
    DELIVER_FIELD_NUMBER: _ClassVar[int]
    DELIVERED_FIELD_NUMBER: _ClassVar[int]
    DELIVERY_REJECTED_FIELD_NUMBER: _ClassVar[int]
    TABLES_CHUNK_FIELD_NUMBER: _ClassVar[int]
    COPY_TABLES_FIELD_NUMBER: _ClassVar[int]
    LEADER_STARTED_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_DROPPED_FIELD_NUMBER: _ClassVar[int]
    RESULT_PUSHED_FIELD_NUMBER: _ClassVar[int]
    REGISTRY_READ_FIELD_NUMBER: _ClassVar[int]
    READ_REGISTRY_FIELD_NUMBER: _ClassVar[int]
    TAKE_PROCESS_FIELD_NUMBER: _ClassVar[int]
    WORKER_HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    FORWARDED_RESPONSE_FIELD_NUMBER: _ClassVar[int]
    FORWARD_REQUEST_FIELD_NUMBER: _ClassVar[int]
    STREAM_ANSWERED_FIELD_NUMBER: _ClassVar[int]
    ASK_STREAM_FIELD_NUMBER: _ClassVar[int]
    CUT_DONE_FIELD_NUMBER: _ClassVar[int]
    CUT_STEP_FIELD_NUMBER: _ClassVar[int]
    CUT_STORED_FIELD_NUMBER: _ClassVar[int]
    STORE_CUT_FIELD_NUMBER: _ClassVar[int]
    RELEASE_CUT_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOTS_REPLACED_FIELD_NUMBER: _ClassVar[int]
    REPLACE_SNAPSHOTS_FIELD_NUMBER: _ClassVar[int]
    APPLIED_LSNS_FIELD_NUMBER: _ClassVar[int]
    GET_APPLIED_FIELD_NUMBER: _ClassVar[int]
    MARK_FIELD_NUMBER: _ClassVar[int]
    UNMARKED_FIELD_NUMBER: _ClassVar[int]
    UNMARK_FIELD_NUMBER: _ClassVar[int]
    BACKUP_NOTICE_FIELD_NUMBER: _ClassVar[int]
    BACKUP_WANTED_FIELD_NUMBER: _ClassVar[int]
    PENDING_INCREMENTS_FIELD_NUMBER: _ClassVar[int]
    GET_PENDING_INCREMENTS_FIELD_NUMBER: _ClassVar[int]
    SET_CREATED_FIELD_NUMBER: _ClassVar[int]
    CREATE_SET_FIELD_NUMBER: _ClassVar[int]
    READ_VIEW_OPENED_FIELD_NUMBER: _ClassVar[int]
    OPEN_READ_VIEW_FIELD_NUMBER: _ClassVar[int]
    SCAN_CHUNK_FIELD_NUMBER: _ClassVar[int]
    OPEN_SCAN_FIELD_NUMBER: _ClassVar[int]
    NEXT_CHUNK_FIELD_NUMBER: _ClassVar[int]
    CLOSE_SCAN_FIELD_NUMBER: _ClassVar[int]
    CLOSE_READ_VIEW_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    BLOB_FIELD_NUMBER: _ClassVar[int]
    ECHO_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    request: int
    response_to: int
    part: Part
    ping: Ping
    credit: Credit
    stream_end: StreamEnd
    deflated: Deflated
    hello: Hello
    welcome: Welcome
    confirm: Confirm
    handshake_refused: HandshakeRefused
    failed: Failed
    pipe_expected: PipeExpected
    relay_to: RelayTo
    relay_pipe: RelayPipe
    check_link: CheckLink
    link_stalled: LinkStalled
    stores: _log_pb2.Stores
    store_replies: _log_pb2.StoreReplies
    releases: _log_pb2.Releases
    get_segment_states: _log_pb2.GetSegmentStates
    segment_states: _log_pb2.SegmentStates
    seal_segment: _log_pb2.SealSegment
    sealed: _log_pb2.Sealed
    repair_segment: _log_pb2.RepairSegment
    repaired: _log_pb2.Repaired
    close_segment: _log_pb2.CloseSegment
    trim_segment: _log_pb2.TrimSegment
    confirm_writer: _log_pb2.ConfirmWriter
    writer_confirmed: _log_pb2.WriterConfirmed
    read_segment: _log_pb2.ReadSegment
    records: _log_pb2.Records
    watch_tail: _log_pb2.WatchTail
    tail_state: _log_pb2.TailState
    digest_segment: _log_pb2.DigestSegment
    extent: _log_pb2.Extent
    gossip: _membership_pb2.Gossip
    nominated: _membership_pb2.Nominated
    hand_over: _membership_pb2.HandOver
    offered: _membership_pb2.Offered
    identify: _membership_pb2.Identify
    peer: _membership_pb2.Peer
    get_last_work: _membership_pb2.GetLastWork
    last_work: _membership_pb2.LastWork
    metadata_request: _metadata_pb2.MetadataRequest
    metadata_response: _metadata_pb2.MetadataResponse
    raft_frame: _metadata_pb2.RaftFrame
    create_storage: _metadata_pb2.CreateStorage
    storage_created: _metadata_pb2.StorageCreated
    get_initial_registers: _metadata_pb2.GetInitialRegisters
    initial_registers: _metadata_pb2.InitialRegisters
    get_current_quorum: _metadata_pb2.GetCurrentQuorum
    current_quorum: _metadata_pb2.CurrentQuorum
    check_member_ports: _metadata_pb2.CheckMemberPorts
    member_ports_checked: _metadata_pb2.MemberPortsChecked
    compare_removals: _metadata_pb2.CompareRemovals
    removals: _metadata_pb2.Removals
    get_survey: _metadata_pb2.GetSurvey
    survey: _metadata_pb2.Survey
    adopt_quorum: _metadata_pb2.AdoptQuorum
    quorum_adopted: _metadata_pb2.QuorumAdopted
    applied: _partitions_pb2.Applied
    propose: _partitions_pb2.Propose
    invocation_found: _partitions_pb2.InvocationFound
    find_invocation: _partitions_pb2.FindInvocation
    key_holder_found: _partitions_pb2.KeyHolderFound
    find_key_holder: _partitions_pb2.FindKeyHolder
    waits_found: _partitions_pb2.WaitsFound
    find_waits: _partitions_pb2.FindWaits
    ended: _partitions_pb2.Ended
    watch_invocation: _partitions_pb2.WatchInvocation
    unwatch_invocation: _partitions_pb2.UnwatchInvocation
    deliver: _partitions_pb2.Deliver
    delivered: _partitions_pb2.Delivered
    delivery_rejected: _partitions_pb2.DeliveryRejected
    tables_chunk: _partitions_pb2.TablesChunk
    copy_tables: _partitions_pb2.CopyTables
    leader_started: _partitions_pb2.LeaderStarted
    messages_dropped: _partitions_pb2.MessagesDropped
    result_pushed: _partitions_pb2.ResultPushed
    registry_read: _registry_pb2.RegistryRead
    read_registry: _registry_pb2.ReadRegistry
    take_process: _registry_pb2.TakeProcess
    worker_heartbeat: _registry_pb2.WorkerHeartbeat
    forwarded_response: _partitions_pb2.ForwardedResponse
    forward_request: _partitions_pb2.ForwardRequest
    stream_answered: _partitions_pb2.StreamAnswered
    ask_stream: _partitions_pb2.AskStream
    cut_done: _snapshots_pb2.CutDone
    cut_step: _snapshots_pb2.CutStep
    cut_stored: _snapshots_pb2.CutStored
    store_cut: _snapshots_pb2.StoreCut
    release_cut: _snapshots_pb2.ReleaseCut
    snapshots_replaced: _snapshots_pb2.SnapshotsReplaced
    replace_snapshots: _snapshots_pb2.ReplaceSnapshots
    applied_lsns: _snapshots_pb2.AppliedLsns
    get_applied: _snapshots_pb2.GetApplied
    mark: _snapshots_pb2.Mark
    unmarked: _snapshots_pb2.Unmarked
    unmark: _snapshots_pb2.Unmark
    backup_notice: _snapshots_pb2.BackupNotice
    backup_wanted: _snapshots_pb2.BackupWanted
    pending_increments: _snapshots_pb2.PendingIncrements
    get_pending_increments: _snapshots_pb2.GetPendingIncrements
    set_created: _snapshots_pb2.SetCreated
    create_set: _snapshots_pb2.CreateSet
    read_view_opened: _queries_pb2.ReadViewOpened
    open_read_view: _queries_pb2.OpenReadView
    scan_chunk: _queries_pb2.ScanChunk
    open_scan: _queries_pb2.OpenScan
    next_chunk: _queries_pb2.NextChunk
    close_scan: _queries_pb2.CloseScan
    close_read_view: _queries_pb2.CloseReadView
    text: _diagnostics_pb2.Text
    blob: _diagnostics_pb2.Blob
    echo: _diagnostics_pb2.Echo
    count: _diagnostics_pb2.Count
    def __init__(self, request: _Optional[int] = ..., response_to: _Optional[int] = ..., part: _Optional[_Union[Part, _Mapping]] = ..., ping: _Optional[_Union[Ping, _Mapping]] = ..., credit: _Optional[_Union[Credit, _Mapping]] = ..., stream_end: _Optional[_Union[StreamEnd, _Mapping]] = ..., deflated: _Optional[_Union[Deflated, _Mapping]] = ..., hello: _Optional[_Union[Hello, _Mapping]] = ..., welcome: _Optional[_Union[Welcome, _Mapping]] = ..., confirm: _Optional[_Union[Confirm, _Mapping]] = ..., handshake_refused: _Optional[_Union[HandshakeRefused, _Mapping]] = ..., failed: _Optional[_Union[Failed, _Mapping]] = ..., pipe_expected: _Optional[_Union[PipeExpected, _Mapping]] = ..., relay_to: _Optional[_Union[RelayTo, _Mapping]] = ..., relay_pipe: _Optional[_Union[RelayPipe, _Mapping]] = ..., check_link: _Optional[_Union[CheckLink, _Mapping]] = ..., link_stalled: _Optional[_Union[LinkStalled, _Mapping]] = ..., stores: _Optional[_Union[_log_pb2.Stores, _Mapping]] = ..., store_replies: _Optional[_Union[_log_pb2.StoreReplies, _Mapping]] = ..., releases: _Optional[_Union[_log_pb2.Releases, _Mapping]] = ..., get_segment_states: _Optional[_Union[_log_pb2.GetSegmentStates, _Mapping]] = ..., segment_states: _Optional[_Union[_log_pb2.SegmentStates, _Mapping]] = ..., seal_segment: _Optional[_Union[_log_pb2.SealSegment, _Mapping]] = ..., sealed: _Optional[_Union[_log_pb2.Sealed, _Mapping]] = ..., repair_segment: _Optional[_Union[_log_pb2.RepairSegment, _Mapping]] = ..., repaired: _Optional[_Union[_log_pb2.Repaired, _Mapping]] = ..., close_segment: _Optional[_Union[_log_pb2.CloseSegment, _Mapping]] = ..., trim_segment: _Optional[_Union[_log_pb2.TrimSegment, _Mapping]] = ..., confirm_writer: _Optional[_Union[_log_pb2.ConfirmWriter, _Mapping]] = ..., writer_confirmed: _Optional[_Union[_log_pb2.WriterConfirmed, _Mapping]] = ..., read_segment: _Optional[_Union[_log_pb2.ReadSegment, _Mapping]] = ..., records: _Optional[_Union[_log_pb2.Records, _Mapping]] = ..., watch_tail: _Optional[_Union[_log_pb2.WatchTail, _Mapping]] = ..., tail_state: _Optional[_Union[_log_pb2.TailState, _Mapping]] = ..., digest_segment: _Optional[_Union[_log_pb2.DigestSegment, _Mapping]] = ..., extent: _Optional[_Union[_log_pb2.Extent, _Mapping]] = ..., gossip: _Optional[_Union[_membership_pb2.Gossip, _Mapping]] = ..., nominated: _Optional[_Union[_membership_pb2.Nominated, _Mapping]] = ..., hand_over: _Optional[_Union[_membership_pb2.HandOver, _Mapping]] = ..., offered: _Optional[_Union[_membership_pb2.Offered, _Mapping]] = ..., identify: _Optional[_Union[_membership_pb2.Identify, _Mapping]] = ..., peer: _Optional[_Union[_membership_pb2.Peer, _Mapping]] = ..., get_last_work: _Optional[_Union[_membership_pb2.GetLastWork, _Mapping]] = ..., last_work: _Optional[_Union[_membership_pb2.LastWork, _Mapping]] = ..., metadata_request: _Optional[_Union[_metadata_pb2.MetadataRequest, _Mapping]] = ..., metadata_response: _Optional[_Union[_metadata_pb2.MetadataResponse, _Mapping]] = ..., raft_frame: _Optional[_Union[_metadata_pb2.RaftFrame, _Mapping]] = ..., create_storage: _Optional[_Union[_metadata_pb2.CreateStorage, _Mapping]] = ..., storage_created: _Optional[_Union[_metadata_pb2.StorageCreated, _Mapping]] = ..., get_initial_registers: _Optional[_Union[_metadata_pb2.GetInitialRegisters, _Mapping]] = ..., initial_registers: _Optional[_Union[_metadata_pb2.InitialRegisters, _Mapping]] = ..., get_current_quorum: _Optional[_Union[_metadata_pb2.GetCurrentQuorum, _Mapping]] = ..., current_quorum: _Optional[_Union[_metadata_pb2.CurrentQuorum, _Mapping]] = ..., check_member_ports: _Optional[_Union[_metadata_pb2.CheckMemberPorts, _Mapping]] = ..., member_ports_checked: _Optional[_Union[_metadata_pb2.MemberPortsChecked, _Mapping]] = ..., compare_removals: _Optional[_Union[_metadata_pb2.CompareRemovals, _Mapping]] = ..., removals: _Optional[_Union[_metadata_pb2.Removals, _Mapping]] = ..., get_survey: _Optional[_Union[_metadata_pb2.GetSurvey, _Mapping]] = ..., survey: _Optional[_Union[_metadata_pb2.Survey, _Mapping]] = ..., adopt_quorum: _Optional[_Union[_metadata_pb2.AdoptQuorum, _Mapping]] = ..., quorum_adopted: _Optional[_Union[_metadata_pb2.QuorumAdopted, _Mapping]] = ..., applied: _Optional[_Union[_partitions_pb2.Applied, _Mapping]] = ..., propose: _Optional[_Union[_partitions_pb2.Propose, _Mapping]] = ..., invocation_found: _Optional[_Union[_partitions_pb2.InvocationFound, _Mapping]] = ..., find_invocation: _Optional[_Union[_partitions_pb2.FindInvocation, _Mapping]] = ..., key_holder_found: _Optional[_Union[_partitions_pb2.KeyHolderFound, _Mapping]] = ..., find_key_holder: _Optional[_Union[_partitions_pb2.FindKeyHolder, _Mapping]] = ..., waits_found: _Optional[_Union[_partitions_pb2.WaitsFound, _Mapping]] = ..., find_waits: _Optional[_Union[_partitions_pb2.FindWaits, _Mapping]] = ..., ended: _Optional[_Union[_partitions_pb2.Ended, _Mapping]] = ..., watch_invocation: _Optional[_Union[_partitions_pb2.WatchInvocation, _Mapping]] = ..., unwatch_invocation: _Optional[_Union[_partitions_pb2.UnwatchInvocation, _Mapping]] = ..., deliver: _Optional[_Union[_partitions_pb2.Deliver, _Mapping]] = ..., delivered: _Optional[_Union[_partitions_pb2.Delivered, _Mapping]] = ..., delivery_rejected: _Optional[_Union[_partitions_pb2.DeliveryRejected, _Mapping]] = ..., tables_chunk: _Optional[_Union[_partitions_pb2.TablesChunk, _Mapping]] = ..., copy_tables: _Optional[_Union[_partitions_pb2.CopyTables, _Mapping]] = ..., leader_started: _Optional[_Union[_partitions_pb2.LeaderStarted, _Mapping]] = ..., messages_dropped: _Optional[_Union[_partitions_pb2.MessagesDropped, _Mapping]] = ..., result_pushed: _Optional[_Union[_partitions_pb2.ResultPushed, _Mapping]] = ..., registry_read: _Optional[_Union[_registry_pb2.RegistryRead, _Mapping]] = ..., read_registry: _Optional[_Union[_registry_pb2.ReadRegistry, _Mapping]] = ..., take_process: _Optional[_Union[_registry_pb2.TakeProcess, _Mapping]] = ..., worker_heartbeat: _Optional[_Union[_registry_pb2.WorkerHeartbeat, _Mapping]] = ..., forwarded_response: _Optional[_Union[_partitions_pb2.ForwardedResponse, _Mapping]] = ..., forward_request: _Optional[_Union[_partitions_pb2.ForwardRequest, _Mapping]] = ..., stream_answered: _Optional[_Union[_partitions_pb2.StreamAnswered, _Mapping]] = ..., ask_stream: _Optional[_Union[_partitions_pb2.AskStream, _Mapping]] = ..., cut_done: _Optional[_Union[_snapshots_pb2.CutDone, _Mapping]] = ..., cut_step: _Optional[_Union[_snapshots_pb2.CutStep, _Mapping]] = ..., cut_stored: _Optional[_Union[_snapshots_pb2.CutStored, _Mapping]] = ..., store_cut: _Optional[_Union[_snapshots_pb2.StoreCut, _Mapping]] = ..., release_cut: _Optional[_Union[_snapshots_pb2.ReleaseCut, _Mapping]] = ..., snapshots_replaced: _Optional[_Union[_snapshots_pb2.SnapshotsReplaced, _Mapping]] = ..., replace_snapshots: _Optional[_Union[_snapshots_pb2.ReplaceSnapshots, _Mapping]] = ..., applied_lsns: _Optional[_Union[_snapshots_pb2.AppliedLsns, _Mapping]] = ..., get_applied: _Optional[_Union[_snapshots_pb2.GetApplied, _Mapping]] = ..., mark: _Optional[_Union[_snapshots_pb2.Mark, _Mapping]] = ..., unmarked: _Optional[_Union[_snapshots_pb2.Unmarked, _Mapping]] = ..., unmark: _Optional[_Union[_snapshots_pb2.Unmark, _Mapping]] = ..., backup_notice: _Optional[_Union[_snapshots_pb2.BackupNotice, _Mapping]] = ..., backup_wanted: _Optional[_Union[_snapshots_pb2.BackupWanted, _Mapping]] = ..., pending_increments: _Optional[_Union[_snapshots_pb2.PendingIncrements, _Mapping]] = ..., get_pending_increments: _Optional[_Union[_snapshots_pb2.GetPendingIncrements, _Mapping]] = ..., set_created: _Optional[_Union[_snapshots_pb2.SetCreated, _Mapping]] = ..., create_set: _Optional[_Union[_snapshots_pb2.CreateSet, _Mapping]] = ..., read_view_opened: _Optional[_Union[_queries_pb2.ReadViewOpened, _Mapping]] = ..., open_read_view: _Optional[_Union[_queries_pb2.OpenReadView, _Mapping]] = ..., scan_chunk: _Optional[_Union[_queries_pb2.ScanChunk, _Mapping]] = ..., open_scan: _Optional[_Union[_queries_pb2.OpenScan, _Mapping]] = ..., next_chunk: _Optional[_Union[_queries_pb2.NextChunk, _Mapping]] = ..., close_scan: _Optional[_Union[_queries_pb2.CloseScan, _Mapping]] = ..., close_read_view: _Optional[_Union[_queries_pb2.CloseReadView, _Mapping]] = ..., text: _Optional[_Union[_diagnostics_pb2.Text, _Mapping]] = ..., blob: _Optional[_Union[_diagnostics_pb2.Blob, _Mapping]] = ..., echo: _Optional[_Union[_diagnostics_pb2.Echo, _Mapping]] = ..., count: _Optional[_Union[_diagnostics_pb2.Count, _Mapping]] = ...) -> None: ...

class Part(_message.Message):
    __slots__ = ("content", "is_last")
    CONTENT_FIELD_NUMBER: _ClassVar[int]
    IS_LAST_FIELD_NUMBER: _ClassVar[int]
    content: bytes
    is_last: bool
    def __init__(self, content: _Optional[bytes] = ..., is_last: _Optional[bool] = ...) -> None: ...

class Ping(_message.Message):
    __slots__ = ("accepts_deflated", "neighbours")
    ACCEPTS_DEFLATED_FIELD_NUMBER: _ClassVar[int]
    NEIGHBOURS_FIELD_NUMBER: _ClassVar[int]
    accepts_deflated: bool
    neighbours: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, accepts_deflated: _Optional[bool] = ..., neighbours: _Optional[_Iterable[int]] = ...) -> None: ...

class Deflated(_message.Message):
    __slots__ = ("content",)
    CONTENT_FIELD_NUMBER: _ClassVar[int]
    content: bytes
    def __init__(self, content: _Optional[bytes] = ...) -> None: ...

class Credit(_message.Message):
    __slots__ = ("bytes",)
    BYTES_FIELD_NUMBER: _ClassVar[int]
    bytes: int
    def __init__(self, bytes: _Optional[int] = ...) -> None: ...

class StreamEnd(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Hello(_message.Message):
    __slots__ = ("version", "version_min", "cluster", "fingerprint", "peer", "expected", "purpose", "has_secret", "nonce", "normalizes_secret", "release")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    VERSION_MIN_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_FIELD_NUMBER: _ClassVar[int]
    PURPOSE_FIELD_NUMBER: _ClassVar[int]
    HAS_SECRET_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    NORMALIZES_SECRET_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    version: int
    version_min: int
    cluster: str
    fingerprint: bytes
    peer: _membership_pb2.Peer
    expected: int
    purpose: Purpose
    has_secret: bool
    nonce: bytes
    normalizes_secret: bool
    release: str
    def __init__(self, version: _Optional[int] = ..., version_min: _Optional[int] = ..., cluster: _Optional[str] = ..., fingerprint: _Optional[bytes] = ..., peer: _Optional[_Union[_membership_pb2.Peer, _Mapping]] = ..., expected: _Optional[int] = ..., purpose: _Optional[_Union[Purpose, str]] = ..., has_secret: _Optional[bool] = ..., nonce: _Optional[bytes] = ..., normalizes_secret: _Optional[bool] = ..., release: _Optional[str] = ...) -> None: ...

class Welcome(_message.Message):
    __slots__ = ("version", "cluster", "fingerprint", "peer", "nonce", "proof")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    PROOF_FIELD_NUMBER: _ClassVar[int]
    version: int
    cluster: str
    fingerprint: bytes
    peer: _membership_pb2.Peer
    nonce: bytes
    proof: bytes
    def __init__(self, version: _Optional[int] = ..., cluster: _Optional[str] = ..., fingerprint: _Optional[bytes] = ..., peer: _Optional[_Union[_membership_pb2.Peer, _Mapping]] = ..., nonce: _Optional[bytes] = ..., proof: _Optional[bytes] = ...) -> None: ...

class Confirm(_message.Message):
    __slots__ = ("proof",)
    PROOF_FIELD_NUMBER: _ClassVar[int]
    proof: bytes
    def __init__(self, proof: _Optional[bytes] = ...) -> None: ...

class HandshakeRefused(_message.Message):
    __slots__ = ("code", "reason", "proof")
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    PROOF_FIELD_NUMBER: _ClassVar[int]
    code: str
    reason: str
    proof: bytes
    def __init__(self, code: _Optional[str] = ..., reason: _Optional[str] = ..., proof: _Optional[bytes] = ...) -> None: ...

class PipeExpected(_message.Message):
    __slots__ = ("ticket",)
    TICKET_FIELD_NUMBER: _ClassVar[int]
    ticket: str
    def __init__(self, ticket: _Optional[str] = ...) -> None: ...

class RelayTo(_message.Message):
    __slots__ = ("node",)
    NODE_FIELD_NUMBER: _ClassVar[int]
    node: int
    def __init__(self, node: _Optional[int] = ...) -> None: ...

class RelayPipe(_message.Message):
    __slots__ = ("path", "ticket")
    PATH_FIELD_NUMBER: _ClassVar[int]
    TICKET_FIELD_NUMBER: _ClassVar[int]
    path: _containers.RepeatedScalarFieldContainer[int]
    ticket: str
    def __init__(self, path: _Optional[_Iterable[int]] = ..., ticket: _Optional[str] = ...) -> None: ...

class CheckLink(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class LinkStalled(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Failed(_message.Message):
    __slots__ = ("code", "text")
    CODE_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    code: str
    text: str
    def __init__(self, code: _Optional[str] = ..., text: _Optional[str] = ...) -> None: ...
