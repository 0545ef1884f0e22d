"""Metrics with one value per node, partition or listener.

Names that start with ``restate_`` are provided for existing Restate dashboards, and their
descriptions explain what they mean in perdure. Native metrics start with ``perdure_``.
"""

from perdure.admin.metrics.listener_statistics import Listener, ListenerStatistics
from perdure.admin.metrics.metric_types import Row, counter, gauge
from perdure.admin.metrics.node_statistics import NodeStatistics
from perdure.node.runtime.base import PartitionStatistics
from perdure.node.snapshots.status import BackupStatistics, PeriodicStatistics, SnapshotStatistics

NODE: tuple[Row[NodeStatistics], ...] = (
    # --- Restate-compatible metrics -------------------------------------------------------------
    gauge(
        "restate_num_partitions",
        "Number of partitions in the cluster.",
        lambda n: len(n.runtime.partitions),
    ),
    gauge(
        "restate_num_active_partitions",
        "Partitions on this node that are not halted.",
        lambda n: sum(not p.processor.is_halted for p in n.runtime.partitions),
    ),
    gauge(
        "restate_num_active_partition_leaders",
        "Partitions that this node leads.",
        lambda n: sum(p.leader.is_leading for p in n.runtime.partitions),
    ),
    gauge(
        "restate_partition_num_unknown_applied_lsn_lag",
        "Always 0. See `perdure_cluster_replica_lag_records` for replica lag.",
        lambda n: 0,
    ),
    counter(
        "restate_ingress_http_connection_created_total",
        "Accepted connections on the ingress port.",
        lambda n: sum(s.statistics.accepted for s in n.listeners if s.name == Listener.INGRESS),
    ),
    counter(
        "restate_ingress_http_connection_dropped_total",
        "Closed connections on the ingress port.",
        lambda n: sum(s.statistics.lost for s in n.listeners if s.name == Listener.INGRESS),
    ),
    counter(
        "restate_connection_pool_connection_opened_total",
        "Opened connections to services.",
        lambda n: n.client.connected,
    ),
    counter(
        "restate_connection_pool_connection_closed_total",
        "Closed connections to services.",
        lambda n: n.client.lost,
    ),
    counter(
        "restate_connection_pool_connection_open_failed_total",
        "Connections to services that could not be opened.",
        lambda n: n.client.failed,
    ),
    counter(
        "restate_connection_pool_stream_opened_total",
        "Requests to services, including discovery.",
        lambda n: n.client.opened,
    ),
    counter(
        "restate_connection_pool_stream_closed_total",
        "Finished requests to services.",
        lambda n: n.client.opened - n.client.streams,
    ),
    counter(
        "restate_invoker_sent_bytes_total",
        "Bytes sent to services, including HTTP framing.",
        lambda n: n.client.sent_bytes,
    ),
    counter(
        "restate_invoker_received_bytes_total",
        "Bytes received from services, including HTTP framing.",
        lambda n: n.client.received_bytes,
    ),
    # This has no labels, because `increase` misses the first event of a series that starts at 1.
    counter(
        "perdure_incomplete_sagas_total",
        "Runs in which a saga's compensation failed or was skipped, whatever their outcome.",
        lambda n: n.flagged_runs,
    ),
    counter(
        "perdure_changed_arguments_total",
        "Invocations that were replayed with different arguments, although they never moved to "
        "another deployment.",
        lambda n: n.changed_replays,
    ),
    counter(
        "restate_bifrost_replicatedloglet_read_record_total",
        "Records that partitions have read from their logs, including replay.",
        lambda n: sum(p.processor.applied_count for p in n.runtime.partitions),
    ),
    gauge(
        "restate_jemalloc_resident_bytes",
        "Resident memory of the process. perdure doesn't use jemalloc.",
        lambda n: n.process.resident_bytes,
    ),
    # --- The write-ahead log --------------------------------------------------------------------
    gauge(
        "perdure_wal_staged_bytes",
        "Bytes waiting for the next group commit.",
        lambda n: n.runtime.writer.staged_bytes,
    ),
    counter(
        "perdure_wal_groups_total",
        "Group commits, each consisting of one write and one sync.",
        lambda n: n.runtime.writer.groups,
    ),
    counter(
        "perdure_wal_inline_groups_total",
        "Group commits that ran directly on the event loop because syncs were fast.",
        lambda n: n.runtime.writer.inline_groups,
    ),
    gauge(
        "perdure_wal_sync_seconds",
        "Mean duration of the disk syncs that finished in the last 30 to 60 seconds, or 0 if there "
        "were none.",
        lambda n: n.runtime.writer.sync_ms / 1000,
    ),
    gauge(
        "perdure_wal_is_full",
        "1 while the node rejects new work, because free disk space is down to the reserve, or "
        "its log or tables can't be written.",
        lambda n: n.runtime.is_disk_full,
    ),
    counter(
        "perdure_wal_frames_total",
        "Frames written to the write-ahead log.",
        lambda n: n.runtime.wal.frames,
    ),
    counter(
        "perdure_wal_bytes_total",
        "Bytes written to the write-ahead log.",
        lambda n: n.runtime.wal.bytes_written,
    ),
    gauge(
        "perdure_wal_files",
        "Write-ahead log files that contain records.",
        lambda n: n.runtime.wal.files,
    ),
    gauge(
        "perdure_wal_spare_files",
        "Spare write-ahead log files that are ready for use.",
        lambda n: n.runtime.wal.spares,
    ),
    gauge(
        "perdure_wal_disk_bytes",
        "Disk space used by all write-ahead log files.",
        lambda n: n.runtime.wal.disk_bytes,
    ),
    gauge(
        "perdure_boot_replayed_records",
        "Records replayed at the last startup.",
        lambda n: n.runtime.boot.records_replayed,
    ),
    # --- Disk space -----------------------------------------------------------------------------
    gauge(
        "perdure_disk_free_bytes",
        "Free space on the data directory's volume, including the reserve.",
        lambda n: n.runtime.disk.free_bytes,
    ),
    gauge(
        "perdure_disk_reserve_bytes",
        "Free space below which the node rejects new work. It grows with the largest partition.",
        lambda n: n.runtime.disk.reserve_bytes,
    ),
    gauge(
        "perdure_disk_snapshot_shortfall_bytes",
        "How much more space should be free for snapshot sets. It is 0 if there is enough, or if "
        "no destination is set.",
        lambda n: n.runtime.disk.snapshot_shortfall_bytes,
    ),
    gauge(
        "perdure_tables_disk_bytes",
        "Disk space used by the tables of all partitions on this node.",
        lambda n: sum(each.file_bytes for each in n.runtime.disk.tables.values()),
    ),
    gauge(
        "perdure_tables_live_bytes",
        "Size of the live data in this node's tables. Compaction can reclaim the rest of their "
        "disk space.",
        lambda n: sum(each.live_bytes for each in n.runtime.disk.tables.values()),
    ),
    gauge(
        "perdure_compaction_is_running",
        "1 while the tables of a partition are being compacted.",
        lambda n: n.runtime.disk.compactor.running is not None,
    ),
    counter(
        "perdure_compactions_total",
        "Completed compactions of a partition's tables.",
        lambda n: n.runtime.disk.compactor.completed,
    ),
    counter(
        "perdure_compaction_reclaimed_bytes_total",
        "Disk space that compactions have returned to the file system.",
        lambda n: n.runtime.disk.compactor.reclaimed_bytes,
    ),
    # --- Requests, queries, services ------------------------------------------------------------
    gauge(
        "perdure_partitions_halted",
        "Partitions that halted after an internal error. Restart the node and report a bug.",
        lambda n: sum(p.processor.is_halted for p in n.runtime.partitions),
    ),
    gauge(
        "perdure_ingress_pending_requests",
        "Ingress requests that are awaiting a response.",
        lambda n: n.ingress.pending,
    ),
    gauge(
        "perdure_ingress_is_draining",
        "1 while the node is shutting down and rejecting new requests.",
        lambda n: n.ingress.is_draining,
    ),
    gauge(
        "perdure_admin_pending_requests",
        "Admin requests that are being processed.",
        lambda n: n.admin.pending,
    ),
    counter(
        "perdure_audit_lines_total",
        "Lines written to the audit log.",
        lambda n: n.admin.audit.lines,
    ),
    counter(
        "perdure_audit_failures_total",
        "Events that could not be written to the audit log. Any changes they described were "
        "rejected.",
        lambda n: n.admin.audit.failures,
    ),
    gauge(
        "perdure_query_running_statements",
        "SQL statements that are running or sending their result.",
        lambda n: n.query.running,
    ),
    gauge(
        "perdure_query_waiting_statements",
        "SQL statements waiting for a free slot.",
        lambda n: n.query.waiting,
    ),
    counter(
        "perdure_query_answered_statements_total",
        "SQL statements that returned a complete result.",
        lambda n: n.query.completed,
    ),
    counter(
        "perdure_query_failed_statements_total",
        "SQL statements that were rejected, aborted, or too large.",
        lambda n: n.query.failed,
    ),
    counter(
        "perdure_query_rows_read_total",
        "Table rows read for SQL statements.",
        lambda n: n.query.rows_read,
    ),
    gauge(
        "perdure_http_client_connections",
        "Open connections to services.",
        lambda n: n.client.connections,
    ),
    gauge(
        "perdure_http_client_streams", "In-flight requests to services.", lambda n: n.client.streams
    ),
    gauge(
        "perdure_http_client_waiting_streams",
        "Requests to services that are waiting for a connection.",
        lambda n: n.client.waiting,
    ),
    gauge("perdure_deployments", "Registered deployments.", lambda n: n.deployment_count),
    gauge("perdure_services", "Registered services.", lambda n: n.service_count),
    gauge(
        "perdure_node_generation", "Number of times this node has started.", lambda n: n.generation
    ),
    gauge("perdure_uptime_seconds", "Time since the process started.", lambda n: n.age_ms / 1000),
    # --- Standard Prometheus process metrics ----------------------------------------------------
    counter(
        "process_cpu_seconds_total",
        "CPU time used, in user and system mode.",
        lambda n: n.process.cpu_seconds,
    ),
    gauge("process_resident_memory_bytes", "Resident memory.", lambda n: n.process.resident_bytes),
    gauge(
        "process_open_fds",
        "Open files and sockets, or -1 if the operating system doesn't report them.",
        lambda n: n.process.open_files,
    ),
    gauge("perdure_event_loop_tasks", "Unfinished asyncio tasks.", lambda n: n.process.tasks),
    counter(
        "perdure_output_dropped_lines_total",
        "Log and worker output lines that were dropped because stderr was blocked or could not be "
        "written.",
        lambda n: n.process.dropped_lines,
    ),
)

PARTITION: tuple[Row[PartitionStatistics], ...] = (
    # These counters reset when the node becomes the partition's leader. They aren't summed over
    # partitions, because Prometheus would mistake a drop in the sum for a reset of the whole sum.
    counter(
        "restate_bifrost_replicatedloglet_enqueued_records_total",
        "Records appended to the partition's log since this node became its leader.",
        lambda p: p.leader.log.appended,
        "partition",
    ),
    counter(
        "restate_invoker_concurrency_slots_acquired",
        "Concurrency slots acquired since this node became the partition's leader.",
        lambda p: p.leader.invoker.acquired,
        "partition_id",
    ),
    counter(
        "restate_invoker_concurrency_slots_released",
        "Concurrency slots released since this node became the partition's leader.",
        lambda p: p.leader.invoker.released,
        "partition_id",
    ),
    counter(
        "restate_invoker_enqueue_total",
        "Invocations passed to the invoker since this node became the partition's leader.",
        lambda p: p.leader.invoker.enqueued,
        "partition_id",
    ),
    gauge(
        "restate_invoker_concurrency_limit",
        "Maximum number of concurrent invocations.",
        lambda p: p.leader.invoker.slots,
        "invoker_id",
    ),
    counter(
        "restate_partition_start_total",
        "Times that the partition has started in this process.",
        lambda p: 1,
        "partition",
    ),
    counter(
        "restate_partition_stop_total",
        "Times that the partition has halted in this process.",
        lambda p: p.processor.is_halted,
        "partition",
    ),
    gauge(
        "restate_partition_applied_lsn_lag",
        "Log records not yet applied, for partitions that this node leads. 0 for other partitions.",
        lambda p: _lag(p),
        "partition",
    ),
    counter(
        "restate_partition_shuffle_message_total",
        "Messages sent to other partitions since this node became the partition's leader.",
        lambda p: p.leader.outbox_sent,
        "partition",
    ),
    gauge(
        "restate_partition_shuffle_inflight",
        "Messages to other partitions that may not have been applied yet.",
        lambda p: p.leader.outbox_in_flight,
        "partition",
    ),
    gauge(
        "perdure_partition_is_leading",
        "1 while this node leads the partition.",
        lambda p: p.leader.is_leading,
        "partition",
    ),
    gauge(
        "perdure_log_tail_lsn",
        "LSN of the next record.",
        lambda p: p.leader.log.tail_lsn,
        "partition",
    ),
    gauge(
        "perdure_log_committed_lsn",
        "LSN after the last committed record.",
        lambda p: p.leader.log.committed_lsn,
        "partition",
    ),
    gauge(
        "perdure_log_window_records",
        "Records that are appended but not committed yet.",
        lambda p: p.leader.log.tail_lsn - p.leader.log.committed_lsn,
        "partition",
    ),
    gauge(
        "perdure_log_window_bytes",
        "Bytes that are appended but not committed yet.",
        lambda p: p.leader.log.window_bytes,
        "partition",
    ),
    gauge(
        "perdure_log_waiting_proposals",
        "Proposals waiting because too many records are uncommitted.",
        lambda p: p.leader.log.waiting,
        "partition",
    ),
    gauge(
        "perdure_partition_applied_lsn",
        "LSN of the last applied record.",
        lambda p: p.processor.applied_lsn,
        "partition",
    ),
    gauge(
        "perdure_partition_durable_lsn",
        "LSN of the last record flushed to the tables on disk. The node needs all later log "
        "records.",
        lambda p: p.processor.durable_lsn,
        "partition",
    ),
    gauge(
        "perdure_partition_backlog_records",
        "Records that are committed but not applied yet.",
        lambda p: p.processor.backlog,
        "partition",
    ),
    gauge(
        "perdure_partition_memtable_bytes",
        "Table changes in memory that are waiting for the next flush.",
        lambda p: p.processor.memtable_bytes,
        "partition",
    ),
    gauge(
        "perdure_partition_flushing_bytes",
        "Table changes that are being flushed.",
        lambda p: p.processor.flushing_bytes,
        "partition",
    ),
    gauge(
        "perdure_partition_waiters",
        "Invocations with a caller waiting for the result.",
        lambda p: p.leader.waiting,
        "partition",
    ),
    gauge(
        "perdure_partition_timers",
        "Timers loaded in memory. Most timers are stored only in the tables.",
        lambda p: p.leader.timers,
        "partition",
    ),
    gauge(
        "perdure_partition_overdue_timers",
        "Estimated number of due timers that are waiting until their handler has capacity.",
        lambda p: p.leader.overdue_timers,
        "partition",
    ),
    gauge(
        "perdure_partition_timer_delay_seconds",
        "Delay of the oldest timer that is due but has not fired yet.",
        lambda p: p.leader.timer_delay_ms / 1000,
        "partition",
    ),
    gauge(
        "perdure_invocations_paused",
        "Invocations that are paused, whether by an operator or after a failure. Only the "
        "partition's leader reports them, so use the sum over all nodes.",
        lambda p: p.leader.paused,
        "partition",
    ),
    gauge(
        "perdure_invoker_running",
        "Invocations that the invoker has started, including those that are backing off.",
        lambda p: p.leader.invoker.running,
        "partition",
    ),
    gauge(
        "perdure_invoker_backing_off",
        "Invocations waiting for their next attempt. They don't hold a slot.",
        lambda p: p.leader.invoker.backing_off,
        "partition",
    ),
    gauge(
        "perdure_invoker_failing",
        "Invocations that are being retried after three or more failures in a row, including "
        "failures of a step.",
        lambda p: p.leader.invoker.failing,
        "partition",
    ),
    gauge(
        "perdure_invoker_held_back",
        "Invocations whose attempt is delayed because the service is busy. They hold a slot.",
        lambda p: p.leader.invoker.held_back,
        "partition",
    ),
    gauge(
        "perdure_invoker_without_process",
        "Invocations waiting because no compatible worker is connected. Beyond 100 per handler, "
        "they are counted as queued instead.",
        lambda p: p.leader.invoker.without_worker,
        "partition",
    ),
    gauge(
        "perdure_invoker_misfits",
        "Invocations waiting because the connected workers' code is incompatible with the journal "
        "or lacks the handler. `perdure doctor` shows the mismatch.",
        lambda p: p.leader.invoker.incompatible,
        "partition",
    ),
    gauge(
        "perdure_invoker_queued",
        "Invocations waiting for a slot.",
        lambda p: p.leader.invoker.queued,
        "partition",
    ),
)

LISTENER: tuple[Row[ListenerStatistics], ...] = (
    gauge(
        "perdure_http_server_connections",
        "Open connections.",
        lambda s: s.statistics.connections,
        "listener",
    ),
    gauge(
        "perdure_http_server_exchanges",
        "Requests without a complete response.",
        lambda s: s.statistics.exchanges,
        "listener",
    ),
    gauge(
        "perdure_http_server_receiving_bytes",
        "Bytes of request bodies that are being received.",
        lambda s: s.statistics.receiving_bytes,
        "listener",
    ),
    gauge(
        "perdure_http_server_unsent_bytes",
        "Bytes of responses that clients have not read yet.",
        lambda s: s.statistics.unsent_bytes,
        "listener",
    ),
    gauge(
        "perdure_http_server_streaming_answers",
        "Responses that are being streamed.",
        lambda s: s.statistics.streaming,
        "listener",
    ),
    counter(
        "perdure_http_server_cut_answers_total",
        "Streamed responses that ended early because of an error or a node shutdown.",
        lambda s: s.statistics.aborted,
        "listener",
    ),
    counter(
        "perdure_http_server_accepted_total",
        "Accepted connections.",
        lambda s: s.statistics.accepted,
        "listener",
    ),
)

# Present only if a snapshot destination is set.
SNAPSHOTS: tuple[Row[SnapshotStatistics], ...] = (
    gauge(
        "perdure_snapshots_is_sound",
        "1 if the object store has passed its self-test. While it is 0, the log is not trimmed "
        "after snapshots.",
        lambda s: bool(s.is_sound),
    ),
    gauge(
        "perdure_snapshots_is_taking",
        "1 while a snapshot set is being taken.",
        lambda s: s.is_taking,
    ),
    counter(
        "perdure_snapshots_sets_taken_total", "Completed snapshot sets.", lambda s: s.sets_taken
    ),
    counter(
        "perdure_snapshots_failures_total",
        "Failed attempts to take snapshots or to reach the object store.",
        lambda s: s.failures,
    ),
    counter(
        "perdure_snapshots_deletions_skipped_total",
        "Cleanups that kept old backup objects in case they are still needed. The log has the "
        "reason.",
        lambda s: s.deletions_skipped,
    ),
    gauge(
        "perdure_snapshots_newest_timestamp_seconds",
        "Unix time of the newest snapshot set known to this node, or 0 if there is none. In a "
        "cluster, use the maximum over all nodes. Without continuous backup, a restore loses all "
        "later changes.",
        lambda s: (s.newest_ms or 0) / 1000,
    ),
    gauge(
        "perdure_snapshots_stored_bytes",
        "Total size of the retained snapshots. Shared data is counted once per snapshot.",
        lambda s: s.stored_bytes,
    ),
)

# Absent on a single node with continuous backup.
PERIODIC: tuple[Row[PeriodicStatistics], ...] = (
    gauge(
        "perdure_snapshots_set_lag_seconds",
        "Age of the oldest change that the newest snapshot set lacks, or 0 if there is none. Other "
        "nodes' sets and changes to metadata take up to a minute to show. Absent on a single node "
        "with continuous backup.",
        lambda s: s.lag_ms / 1000,
    ),
    gauge(
        "perdure_snapshots_interval_seconds",
        "The interval between snapshot sets, or 0 for never. With `auto`, this is the longest that "
        "the next set may wait. Absent on a single node with continuous backup.",
        lambda s: (s.interval_ms or 0) / 1000,
    ),
)

# Present only with continuous backup.
BACKUP: tuple[Row[BackupStatistics], ...] = (
    gauge(
        "perdure_snapshots_backup_lag_seconds",
        "Age of the oldest change that a restore would lose, or 0 if there is none. Present only "
        "with continuous backup.",
        lambda s: s.lag_ms / 1000,
    ),
    gauge(
        "perdure_snapshots_backup_waiting_bytes",
        "Size of the changes that are queued for continuous backup.",
        lambda s: s.waiting_bytes,
    ),
    counter(
        "perdure_snapshots_increments_total",
        "Increments that continuous backup has uploaded.",
        lambda s: s.increments_stored,
    ),
)


def _lag(p: PartitionStatistics) -> int:
    """Returns the number of log records that the leader hasn't applied yet.

    A follower reports 0, because its statistics don't track the current end of the log.
    """
    return p.leader.log.tail_lsn - 1 - p.processor.applied_lsn if p.leader.is_leading else 0
