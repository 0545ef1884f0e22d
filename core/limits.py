"""Limits, timeouts and intervals, each with its reason, sorted by component.

Configuration may lower a limit, never exceed it. Names contain the unit: ``_BYTES``, ``_MS``,
``_S``, ``_COUNT``. Maxima end in ``_MAX``. The assertions at the end relate limits to each other.
"""

KIB = 1024
MIB = 1024 * KIB

# --- Messages and names -------------------------------------------------------------------------
# Largest request body, state value or journal entry of a user. Restate's server has the same
# default.
MESSAGE_BYTES_MAX = 32 * MIB
# Largest frame of the service protocol: the largest message with headers and small fields.
FRAME_BYTES_MAX = MESSAGE_BYTES_MAX + 256 * KIB
# Largest log record: the payload of one frame and what the engine adds to it.
RECORD_BYTES_MAX = FRAME_BYTES_MAX + 256 * KIB
# Effects of one attempt that share a log record. Larger records would block the event loop.
EFFECTS_PER_RECORD_MAX = 256
EFFECT_BYTES_PER_RECORD_MAX = 1 * MIB
# Name of a service or handler. Names are parts of URL paths and table keys.
NAME_BYTES_MAX = 255
# Object key, workflow id or idempotency key. Percent-encoding can triple its size, and the request
# that contains it in its path still has to fit into HEADER_LIST_BYTES_MAX.
KEY_BYTES_MAX = 16 * KIB
# Labels of one invocation. They are in its row, which is written again with each journal entry.
LABELS_MAX = 16
LABEL_NAME_CHARACTERS_MAX = 63
# Large enough for any email address.
LABEL_VALUE_BYTES_MAX = 256

# --- Process ------------------------------------------------------------------------------------
# How long a thread may keep the interpreter lock while others wait for it. A flush encodes rows for
# milliseconds, and the event loop needs the lock after every wait: several times in a step.
THREAD_SWITCH_MS = 0.1
# Allocations before a collection of the youngest objects, then collections before one of the next
# generation. With Python's default of 700, collections take 10 % of the CPU and find nothing.
GC_THRESHOLDS = (20_000, 20, 50)

# --- Write-ahead log ----------------------------------------------------------------------------
# Size of a log file. Files are zero-filled once and then recycled. A larger file would take longer
# to read at startup. The first file is smaller, so that a first start is quick.
WAL_FILE_BYTES = 64 * MIB
WAL_FIRST_FILE_BYTES = 8 * MIB
# Each group starts on a sector, so that a torn write can't damage a group that is synced.
SECTOR_BYTES = 512
# Frames are written and synced in groups of up to this size. A larger frame is a group by itself.
WAL_GROUP_BYTES_MAX = 4 * MIB
# After this time without a write, a MARK frame records the last synced group. Recovery can then
# distinguish damage to that group from a torn write.
WAL_MARK_IDLE_MS = 50
# The event loop syncs the log itself while a sync takes no longer than this. Beyond it, handing the
# group to the writer thread costs less than blocking the loop.
WAL_INLINE_SYNC_MS_MAX = 0.5
# The same limit while syncs are so rare that the loop is idle most of the time.
WAL_INLINE_RARE_SYNC_MS_MAX = 4.0

# --- Disk space ---------------------------------------------------------------------------------
# Fixed part of the disk reserve. The log gets a full-size file only if the reserve stays free.
DISK_FREE_BYTES_MIN = 64 * MIB
# Size of a file that is deleted when the disk is full. Its space lets tables be flushed, and
# flushed tables free log files.
DISK_RESERVE_BYTES = 16 * MIB
# How often a node with a full disk checks for free space.
DISK_FULL_RETRY_MS = 1_000
# The end of the reserve, which running invocations may not use: it is for purging and compacting.
DISK_CLEANUP_BYTES = 16 * MIB
# New work is accepted again with this much space above the reserve. Small log files come and go.
DISK_RESUME_BYTES = 16 * MIB
# How often a node compares its free space with the reserve, and looks for tables to compact.
DISK_CHECK_INTERVAL_MS = 1_000
# Tables are compacted if they exceed twice their live data by more than this.
COMPACTION_SLACK_BYTES = 1_000_000
# How long oversized tables wait: after their last write, or while they are being written.
COMPACTION_IDLE_WAIT_MS = 2_000
COMPACTION_BUSY_WAIT_MS = 60_000
# Minimum time between compactions of a partition: idle but regrown, busy, or short of disk space.
COMPACTION_IDLE_INTERVAL_MS = 30_000
COMPACTION_BUSY_INTERVAL_MS = 600_000
COMPACTION_URGENT_INTERVAL_MS = 5_000

# --- Partition tables ---------------------------------------------------------------------------
# Number of partitions: the defaults of a single node and of a cluster, and the most that can be
# configured. The default of a cluster divides evenly among 3, 4, 6 or 12 nodes. With 24, calls with
# a key would cost three nodes about 5 % more, because each batch in the log has fewer records.
PARTITIONS_SINGLE_NODE = 8
PARTITIONS_CLUSTER = 12
PARTITIONS_MAX = 4096
# With more partitions than a single node's default, each waits longer to batch its background
# work, up to this factor. A node then does about as much of that work as with the default.
BATCH_DELAY_FACTOR_MAX = 3
# A memtable of this size is flushed, and a smaller one after the interval. A busy node needs twice
# this size per partition more memory than an idle one.
MEMTABLE_FLUSH_BYTES = 768 * KIB
MEMTABLE_FLUSH_INTERVAL_MS = 1_000
# At this size, applying records waits for the running flush. One record may exceed it.
MEMTABLE_BYTES_MAX = 2 * MEMTABLE_FLUSH_BYTES
# Longest key that usual builds of LMDB accept. Longer ones end in a hash (engine/tables/keys.py).
LMDB_KEY_BYTES_MAX = 511
# Address space of a new table file. It is doubled when it is full.
LMDB_MAP_BYTES_INITIAL = 256 * MIB
# Concurrent read transactions of a partition. SQL statements of all nodes need one each.
LMDB_READERS_MAX = 1024
# Mapped pages are released after this many commits. They would count as memory of the process.
LMDB_COMMITS_PER_RELEASE = 4
# A store is reopened after a commit of this many rows, to free LMDB's page buffers. A smaller
# commit leaves at most about 5 MB of them.
LMDB_REOPEN_ROWS = 1024

# --- Timers and retention -----------------------------------------------------------------------
# Timers of a partition that are kept in memory. Later ones are read from the table when needed.
TIMER_WINDOW_COUNT = 512
# Timers that one log record fires. A million due at once must not block the event loop.
TIMERS_PER_RECORD_MAX = 64
# Pause after each record that deletes expired data, because retention isn't urgent. Eight
# partitions still delete some 10,000 invocations a second, as many as they can accept.
EXPIRY_PAUSE_MS = 40
# A partition's time stands still while its leader's clock is at most this far behind it. A clock
# that is further behind was corrected, and the partition's time follows it.
CLOCK_BACK_MS_MAX = 60_000

# --- Schedules ----------------------------------------------------------------------------------
# Schedules of a partition.
SCHEDULES_MAX = 100_000
# Names are parts of table keys. `Service/handler` fits unless both are very long.
SCHEDULE_NAME_BYTES_MAX = 240
# Body of a schedule's calls. It is in the log once per run, and in the table.
SCHEDULE_INPUT_BYTES_MAX = 256 * KIB
# Cron expressions, intervals, moments and exceptions of a schedule, and their length.
SCHEDULE_TEXTS_MAX = 100
SCHEDULE_TEXT_CHARACTERS_MAX = 200
# Longest jitter. A time is decided only after those before it, whatever their jitter is.
SCHEDULE_JITTER_MS_MAX = 24 * 3600 * 1000
# Runs that one log record starts, unless one schedule starts more at once.
SCHEDULE_PLANS_PER_RECORD_MAX = 16
SCHEDULE_BYTES_PER_RECORD = 1 * MIB
# Computing the next times takes turns with other work after this time.
SCHEDULE_TIME_SLICE_MS = 2.0
# A run that is later than this was missed, and is subject to `catch_up`.
SCHEDULE_LATE_MS = 10_000
# Missed times that run at most, and runs of one request for old times.
SCHEDULE_CATCH_UP_MAX = 100
SCHEDULE_BACKFILL_MAX = 1_000
# Runs that wait for the previous one.
SCHEDULE_QUEUE_MAX = 100
# Runs that may run at once if they may overlap.
SCHEDULE_RUNS_OPEN_MAX = 1_000
# Runs that are kept after their end, and how many more there are before the oldest are deleted.
SCHEDULE_RUNS_KEPT = 100
SCHEDULE_RUNS_TRIM_COUNT = 20
# Times in the future that have run already, in spans: one for each time that a clock was ahead.
SCHEDULE_SPANS_MAX = 16
# Rows that are read at once when all schedules of a partition are checked.
SCHEDULE_SCAN_COUNT = 16
# Next times that a preview shows at most.
SCHEDULE_PREVIEW_MAX = 100

# --- Gathered calls -----------------------------------------------------------------------------
# Inputs that one run gets, by their number and by their size together.
COALESCED_COUNT_MAX = 1_000
COALESCED_BYTES_MAX = 1 * MIB
# A call waits at most so long for others.
COALESCING_MS_MAX = 3_600_000
# Handlers that operators have set to gather calls. All nodes have their settings in memory.
COALESCING_RULES_MAX = 1_000

# --- Subscriptions ------------------------------------------------------------------------------
# Connections and subscriptions are in one register with the rules of the cluster.
CONNECTIONS_MAX = 100
SUBSCRIPTIONS_MAX = 1_000
# Settings of a client, and the length of a value: certificates are the longest.
SOURCE_OPTIONS_MAX = 200
SOURCE_OPTION_CHARACTERS_MAX = 64 * KIB
# Records of a part that one log record turns into invocations, unless the first one is larger.
SOURCE_RECORDS_PER_BATCH_MAX = 256
SOURCE_BYTES_PER_BATCH = 1 * MIB
# Log records of a part that are not applied yet. The second one is prepared meanwhile.
SOURCE_BATCHES_IN_FLIGHT_MAX = 2
# Invocations of a part that have not ended, unless `perdure.pending.max` is set. At most so many
# of them are samples, whose ends are reported.
SOURCE_PENDING_MAX = 100_000
SOURCE_SAMPLES = 200
# Reading stops when so many records of a part are parked: then it isn't the records.
SOURCE_PARKED_MAX = 1_000
# A parked record that is larger is stored without its value, unless its source deletes it.
SOURCE_PARKED_BYTES_MAX = 1 * MIB
# Parked records that a request shows, tries again or deletes.
PARKED_SHOWN_MAX = 100
# It reads no further after so many bytes, because records of outboxes are stored whole.
PARKED_READ_BYTES = 32 * MIB
# Parts of a source are looked up this often, for new ones.
SOURCE_PARTITIONS_REFRESH_MS = 30_000
# A node that reads no part of a subscription looks for new ones this often, and else disconnects.
SOURCE_IDLE_MS = 300_000
# Messages of a Kafka partition that wait in memory. With more, its broker isn't asked for others.
KAFKA_BUFFERED_MAX = 2_048
KAFKA_BUFFERED_BYTES_MAX = 8 * MIB
# A thread waits for messages so long before it looks whether it is still needed.
KAFKA_POLL_MS = 500
# How often a topic is looked up, because it may have been made again, and offsets are committed.
KAFKA_CHECK_MS = 5_000
KAFKA_REQUEST_MS = 5_000
# An outbox is read this often if its database notifies of no new rows.
POSTGRES_POLL_MS = 1_000
POSTGRES_REQUEST_MS = 10_000
# Rows that are left are counted this often, up to a number.
POSTGRES_COUNT_MS = 5_000
POSTGRES_COUNTED_MAX = 100_000
# First and longest pause before a source is tried again.
SOURCE_RETRY_MS_INITIAL = 200
SOURCE_RETRY_MS_MAX = 10_000

# --- Messages between partitions ----------------------------------------------------------------
# Outbox messages to one partition that are sent and not acknowledged. Others stay in the table.
OUTBOX_WINDOW_COUNT = 1_024
# Messages are sent again after this time without an acknowledgement. A commit takes far less.
OUTBOX_STALL_MS = 1_000
# How often acknowledged messages are deleted from the outbox, together.
OUTBOX_TRIM_INTERVAL_MS = 50
# A partition that lost records numbers its messages from the lost epoch times this number on. No
# partition sends as many messages within an epoch, and there is room for 2^24 epochs.
OUTBOX_ERA_COUNT = 1 << 40
# Invocations for which one log record requests results again after a loss.
RESULT_REQUESTS_PER_RECORD_MAX = 16
# Pause after such a record was rejected.
RESULT_REQUESTS_RETRY_MS = 250

# --- Scopes ---------------------------------------------------------------------------------------
# Rules of a cluster. All partitions have them in memory.
RULES_MAX = 10_000
# Memberships of handlers in shared pools. Nodes look through them when handlers are registered.
MEMBERSHIPS_MAX = 1_000
# Shared pools that one invocation enters, each by a message to another partition.
SHARED_POOLS_PER_CALL_MAX = 3
# Starts in a second that a rule can allow. Each is a record of the log.
POOL_RATE_PER_SECOND_MAX = 10_000
# The longest time in which a rule can allow one start.
POOL_RATE_PERIOD_MS_MAX = 86_400_000
POOL_HOLD_MS_MAX = 3_600_000  # a wrong Retry-After header must not stop a pool for days
# A pool with this weight gets that many consecutive starts while its siblings wait.
POOL_WEIGHT_MAX = 100
# Scopes and limit keys with metrics.
POOLS_MEASURED_MAX = 200
# Scopes and limit keys that the admin API lists, those with the most waiting invocations first.
POOLS_SHOWN_MAX = 1_000
# Invocations that one log record starts after a change of rules. Further ones follow in the next.
POOL_STARTS_PER_RECORD_MAX = 1_000
# During a longer retry delay, an invocation leaves its places in a scope to others.
RETRY_DELAY_KEEPS_SLOTS_MS = 2_000
# Pools with waiting invocations that one log record looks at.
POOLS_PER_RECORD_MAX = 1_000
# Pause after such a record was rejected.
POOL_SCAN_RETRY_MS = 250

# --- Replication: the sequencer of a segment ----------------------------------------------------
# Records that are sent to replicas and not committed.
WINDOW_RECORDS_MAX = 1024
WINDOW_BYTES_MAX = 16 * MIB
# Proposals that wait for room in the window. Further ones are rejected with a request to retry.
WAITING_PROPOSALS_MAX = 16_384
WAITING_BYTES_MAX = 64 * MIB
# Records that one message carries to a replica, unless a single record is larger. Without this
# limit a message could carry everything that a returning replica has missed.
STORE_BATCH_BYTES_MAX = 1 * MIB
# Records of one segment that are sent to a replica and not acknowledged.
PEER_IN_FLIGHT_BYTES_MAX = 32 * MIB
# Records are sent again after this time without an acknowledgement. Sessions deliver in order and
# report when they break, so this only happens if a response is lost.
STORE_RETRY_MS = 2_000
# A replica that takes longer than this to acknowledge is skipped if another one can take its place.
PEER_SLOW_MS = 100
# Across zones, a deferred replica replaces another one if it acknowledges this much sooner. Without
# a margin, replicas at the same distance would keep changing places.
PEER_NEARER_MS = 2
# Commits don't wait for deferred replicas. These get records in batches, in rounds or at this size.
DEFERRED_BYTES_MAX = 256 * KIB
# Committed records that are kept in memory for replicas that lack them. A replica further behind
# reads them from other replicas. The limits are small, because a node leads dozens of segments.
REPLICA_BACKLOG_BYTES_MAX = 8 * MIB
REPLICA_BACKLOG_MS_MAX = 10_000
# Without a commit for this long, the leader chooses other replicas.
COMMIT_STALL_MS = 5_000
# Replicas learn of a commit with the next records, or after this time at the latest.
RELEASE_DELAY_MS = 50
# How often a sequencer checks for missing acknowledgements while it waits for some.
REPLICATION_TICK_MS = 50
# How often sequencers send to deferred replicas.
REPLICATION_ROUND_MS = 250
# Timeout for replicas to confirm that this node still leads. Reads wait for that.
PROBE_TIMEOUT_MS = 2_000
# A leader whose own disk takes longer than this for one group stops sending. Its tables are blocked
# as well, so another node should lead.
OWN_DISK_LAG_MS_MAX = 5_000
# Records of other nodes that wait in memory for this node's disk. Further ones are dropped: their
# leaders send them again, or other replicas have them.
REPLICA_STAGED_BYTES_MAX = 128 * MIB

# --- Replication: following and recovering a log ------------------------------------------------
# Latest records of a segment that are kept in memory until the follower on this node has read them.
RECENT_BYTES_MAX = 256 * KIB
# A follower waits this long after a commit, to read several at once. Nothing waits for a follower.
READER_BATCH_MS = 50
# Timeout for reading records from a replica before another one is tried.
READER_SOURCE_MS = 500
# How often a follower asks other replicas for the end of the log, in case it missed a message.
READER_POLL_MS = 2_000
# Pause of a follower after a failed read.
READER_RETRY_MS = 200
# Records that are read from the log at once, for one message.
READ_CHUNK_BYTES_MAX = 1 * MIB
# Up to this size, records are read over the session. More would delay its other messages, and get a
# stream, which needs a new connection.
READ_INLINE_BYTES_MAX = 256 * KIB
# Recovery of a segment: timeout for one replica's response, and the pause between two rounds.
RECOVERY_REQUEST_MS = 5_000
RECOVERY_RETRY_MS = 500
# How often a waiting recovery is logged again. It is logged at once when its reason changes.
RECOVERY_LOG_INTERVAL_MS = 10_000

# --- Trimming the log ---------------------------------------------------------------------------
# How often a leader decides up to where its log can be trimmed.
TRIM_CHECK_MS = 2_000
# Records are trimmed this long after they became dispensable. A replica that was away for a short
# time still finds them.
TRIM_DELAY_MS = 600_000
# The shortest delay that can be configured. By then every leader knows of a newly assigned replica.
TRIM_NEW_REPLICA_MS = 10_000
# A dead replica prevents trimming for at most this long, and up to this size of the log.
DEAD_REPLICA_LAG_MS_MAX = 24 * 3_600_000
DEAD_REPLICA_LAG_BYTES_MAX = 16 * 1024 * MIB
# With this many segments in a partition's log, operators are warned that it isn't trimmed.
CHAIN_SEGMENTS_WARNING = 200

# --- Verifying the log --------------------------------------------------------------------------
# Replicas of a segment are compared in windows of this many records.
VERIFY_WINDOW_RECORDS = 65_536
# Each replica returns a checksum per this many records. Single records are compared only where
# these checksums differ.
DIGEST_EXTENT_RECORDS = 1_024
# Before a comparison, replicas get this long to learn of the last commits, and are polled for it.
VERIFY_CATCH_UP_MS = 2_000
VERIFY_POLL_MS = 50
# Scheduled comparisons use smaller windows and a tenth of the time, because nothing waits for them.
VERIFY_THROTTLED_WINDOW_RECORDS = 4_096
VERIFY_THROTTLED_SHARE = 0.1
# How often a node checks whether a comparison is due. One that lacked a replica is tried again.
VERIFY_DUE_CHECK_MS = 600_000
# Records that are in no log but in all tables are reported after this time. After a loss of power,
# replicas may have forgotten a trim, and the next one ends that.
VERIFY_PASSING_MS = 1_800_000

# Tables are compared by digests, which are computed on the event loop: in small chunks, and in a
# tenth of the time.
DIGEST_CHUNK_ROWS = 256
DIGEST_CHUNK_BYTES = 256 * KIB
DIGEST_SHARE = 0.1
# How often a node looks at the reported digests.
TABLES_CHECK_MS = 1_000
# A comparison that lacks a replica, or comes after a repair, is repeated after this time.
TABLES_REPEAT_MS = 600_000
# A replica with wrong tables replaces them after this time. So all nodes learn of the difference.
TABLES_REPAIR_DELAY_MS = 10_000
# How long `perdure log verify` waits for the digests of large tables.
TABLES_COMPARISON_MS_MIN = 10_000  # until a replica without a digest gets another chance
TABLES_COMPARISON_MS_MAX = 900_000

# --- Snapshots ----------------------------------------------------------------------------------
# A chunk of a snapshot is one object, and is held in memory while it is sent. Chunks grow with the
# snapshot, up to the maximum, so that their number stays near ``SNAPSHOT_CHUNKS_TARGET``.
SNAPSHOT_CHUNK_BYTES_MIN = 8 * MIB
SNAPSHOT_CHUNK_BYTES_MAX = 64 * MIB
SNAPSHOT_CHUNKS_TARGET = 1_024
# Rows that `perdure snapshots split` holds in memory before it writes them.
SPLIT_BUFFER_BYTES = 16 * MIB
# Average size of a row chunk in an incremental snapshot: what a changed row costs to upload. Chunks
# grow with the tables, so that a manifest lists about ``SNAPSHOT_ROW_CHUNKS_TARGET`` at most.
SNAPSHOT_ROW_CHUNK_BYTES_MIN = 16 * KIB
SNAPSHOT_ROW_CHUNK_BYTES_MAX = 1 * MIB
SNAPSHOT_ROW_CHUNKS_TARGET = 16_384
# Row chunks are uploaded in packs of this size, one at a time. A pack is held in memory.
SNAPSHOT_PACK_BYTES = 4 * MIB
# Small packs are merged once this many have a similar size, so that a restore needs few requests.
SNAPSHOT_PACKS_PER_TIER = 8
# Shortest interval between searches for unused packs. Each reads all manifests of a partition.
SNAPSHOT_PRUNE_MS = 15 * 60_000
# Chunks that are sent at once. Each needs memory for itself and its compressed form.
SNAPSHOT_TRANSFERS_MAX = 2
# Most snapshots of a partition that can be configured to be kept.
SNAPSHOTS_RETAINED_MAX = 1_000
# How often a node checks whether a snapshot is due.
SNAPSHOT_CHECK_MS = 1_000
# Timeout for flushing all partitions, so that their snapshots are of one moment.
SNAPSHOT_CUT_MS = 30_000
# Longest pause of a cluster's partitions for that moment.
SNAPSHOT_PAUSE_MS = 1_000
# How long a node keeps the state of that moment until it is asked to upload it.
SNAPSHOT_KEEP_MS = 60_000
# How long a cluster's snapshot waits for all partitions to have a leader, and the delay between
# attempts. A hand-over takes less than a second, and a failover a few seconds.
SNAPSHOT_LEADER_WAIT_MS = 10_000
SNAPSHOT_LEADER_RETRY_MS = 500
# Timeout for a node to copy and upload the partitions that it leads.
SNAPSHOT_STORE_MS = 6 * 3_600_000
# Without a snapshot set for this many intervals, leaders take snapshots of single partitions.
SNAPSHOT_ALONE_FACTOR = 2
# How often a node reads which snapshot sets other nodes have taken.
SNAPSHOT_SETS_READ_MS = 60_000
# Attempts to publish a snapshot when other writers are faster or responses are lost, and the pauses
# between them.
PUBLISH_ROUNDS_MAX = 20
PUBLISH_RETRY_INITIAL_MS = 100
PUBLISH_RETRY_MS_MAX = 10_000
# A snapshot is deleted this long after ``latest.json`` stopped listing it. A node may still read
# it.
SNAPSHOT_GRACE_MS = 3_600_000
# Objects that were never listed are deleted after this time. Until then, an upload may be running.
SNAPSHOT_ORPHAN_MS = 24 * 3_600_000
# How long the request of an operator for a snapshot stays open. The snapshot is finished anyway.
SNAPSHOT_RESPONSE_MS = 20_000

# --- Object store -------------------------------------------------------------------------------
OBJECT_CONNECT_TIMEOUT_MS = 5_000
OBJECT_READ_TIMEOUT_MS = 60_000
# Some stores allow one write a second to the same object.
OBJECT_REWRITE_MS = 1_100
# Pause after a failed snapshot.
OBJECT_STORE_RETRY_MS = 30_000
# How often it is tested that the store respects conditional writes. Some stores ignore conditions.
OBJECT_STORE_TEST_MS = 24 * 3_600_000
# Larger objects are uploaded in parts. S3 takes parts from 5 MiB on, and at most 10,000 of them.
OBJECT_WHOLE_BYTES_MAX = 16 * MIB
OBJECT_PART_BYTES = 8 * MIB

# --- Copying tables to another node -------------------------------------------------------------
# Rows and bytes of one chunk.
TABLES_CHUNK_ROWS = 4_096
TABLES_CHUNK_BYTES = 256 * 1024
# Pause after no node could provide the tables.
TABLES_RETRY_MS = 1_000
# Timeout for the receiver to take the next chunk. Until then its source can't reuse disk pages. It
# is long, because the receiver may have to delete large tables first.
TABLES_STALL_MS = 600_000

# --- Failure detector ---------------------------------------------------------------------------
# Length of a tick. All other times of the failure detector are counted in ticks.
FD_TICK_MS = 250
# Nodes that get a heartbeat per tick, at least. There is one more each time that the cluster
# doubles.
FD_PEERS_PER_TICK = 2
# A silent node is dead after two seconds. Interpreters and virtual machines often pause for
# hundreds of milliseconds.
FD_DEAD_TICKS = 8
# The same if its connection was reset, as it happens when a process dies. Nodes that are merely cut
# off from this one are still heard of through others.
FD_RESET_TICKS = 6
# The same if its machine reports that the port is closed: the process has ended.
FD_PORT_CLOSED_TICKS = 2
# A node that returns after it was declared dead gets no work for five seconds.
FD_SUSPECT_TICKS = 20
# A node that hears no other node, or is heard by none, resigns as leader after this time.
FD_ISOLATED_TICKS = 12
# Once a second, a heartbeat also reports the replicas that its sender runs.
FD_REPORT_TICKS = 4
# Others lead instead of a node whose clock is further from theirs than this. Synchronized clocks
# differ by milliseconds, and a heartbeat is rarely late by seconds.
CLOCK_ERROR_MS_MAX = 10_000
# Readings of a node's clock that are compared: the least delayed one counts.
CLOCK_READINGS = 4

# --- Connections between nodes ------------------------------------------------------------------
# Largest frame that is read from the network. Longer messages are sent in chunks.
FABRIC_FRAME_BYTES_MAX = 1 * MIB
FABRIC_CHUNK_BYTES_MAX = 512 * KIB
# Size up to which waiting messages are put into one frame. A few such frames keep a connection
# busy.
FABRIC_FRAME_BYTES_TARGET = 256 * KIB
# Frames to other zones are compressed from this size on, within a byte budget per tick and node.
# At 12 to 22 ms per MB, that takes less than a tenth of the event loop's time.
FABRIC_COMPRESSED_BYTES_MIN = 4 * KIB
FABRIC_COMPRESSED_BYTES_PER_TICK = 4 * MIB
# Largest message: any batch of log records of one segment fits.
FABRIC_MESSAGE_BYTES_MAX = RECORD_BYTES_MAX + 1 * MIB
# Requests wait while more than this is queued for a node.
FABRIC_QUEUE_BYTES_HIGH = 16 * MIB
# Beyond this, or if the node read nothing for so many ticks, its session is closed.
FABRIC_QUEUE_BYTES_MAX = 128 * MIB
FABRIC_STALL_TICKS_MAX = 10
# Each side of a session sends something per tick. A node that was silent for so many ticks is
# disconnected. Each node counts its own ticks, so that after a pause it doesn't blame the others.
FABRIC_TICK_MS = 1_000
FABRIC_SILENT_TICKS_MAX = 4
# Timeout for opening a connection.
FABRIC_CONNECT_MS = 5_000
# Timeout for each address of a host name but the last one. A silent address must not use up the
# time.
FABRIC_ADDRESS_MS = 1_000
# Pauses between attempts to connect to a member again.
FABRIC_RETRY_MS_INITIAL = 50
FABRIC_RETRY_MS_MAX = 2_000
# How long a closed connection may still send what was written to it.
FABRIC_LINGER_MS = 1_000
# Streams: bytes that may be sent ahead of the receiver, per stream, and streams per node.
FABRIC_STREAM_CREDIT_BYTES = 1 * MIB
FABRIC_STREAMS_PER_PEER_MAX = 1_024
# Largest message of a handshake: names, ids, nonces. It is read before the sender is authenticated.
FABRIC_HELLO_BYTES_MAX = 4 * KIB
# Concurrent handshakes. One more connection closes the one that has been silent the longest.
FABRIC_HANDSHAKES_MAX = 64
FABRIC_HANDSHAKE_MS = 5_000
# Length of the cluster's secret. A shorter one can be guessed: 16 characters of base64 are 96 bits.
FABRIC_SECRET_BYTES_MIN = 16
FABRIC_SECRET_BYTES_MAX = 4 * KIB
# Nodes that refuse each other try again every two seconds. That is logged once per interval.
FABRIC_REJECTED_LOG_INTERVAL_MS = 60_000
# A refusal is shown as a current problem until this long after the last one.
FABRIC_REJECTED_ACTIVE_MS = 30_000
# Peers whose refusals are remembered. An attacker could use a new address each time.
FABRIC_REJECTED_PEERS_MAX = 1_024
# Nodes may refuse a new member for this long before it is logged: their lists are updated by then.
FABRIC_NEW_MEMBER_GRACE_MS = 5_000
# A node that starts may be too busy for handshakes. So those that end without a reason are reported
# as refusals only if they last this long.
FABRIC_HANG_UP_GRACE_MS = 30_000

# --- Joining a cluster, and its registers -------------------------------------------------------
# Pause between attempts to reach members that are not running yet, and how often that is logged:
# at first after the shorter interval, which doubles up to the longer one.
FORMATION_RETRY_MS = 300
FORMATION_LOG_INTERVAL_MS = 5_000
FORMATION_LOG_INTERVAL_MS_MAX = 60_000
# Pause after another node took the node number that this one wanted. It doubles up to five times.
JOIN_PAUSE_MS = 20
# How often a node reads all registers. Notifications of changes may be lost.
REGISTER_REFRESH_MS = 10_000
# Timeout for other nodes to read the registry after a change. A registration returns at the latest
# then.
REGISTRY_ANNOUNCEMENT_MS = 2_000
# With more changed registers than this, all are read at once. Each single read is a round of the
# metadata quorum, and after the loss of a member every register counts as changed.
REGISTER_NOTIFICATIONS_MAX = 16
# Pause after the metadata could not be reached.
REGISTER_RETRY_MS = 500
# Attempts to change a register while other nodes change it.
REGISTER_EDIT_ROUNDS_MAX = 16
# Pause after a log has refused a change of the rules that its partition goes by.
RULE_SET_RETRY_MS = 500

# --- Hooks --------------------------------------------------------------------------------------
# Each event is compared with all hooks of its kind.
HOOKS_MAX = 100
HOOK_PATTERNS_MAX = 50
# A payload in an event. It is stored with the event, and receivers limit their requests.
HOOK_PAYLOAD_BYTES_MAX = 64 * KIB
# A receiver has to respond within this time.
HOOK_TIMEOUT_MS = 30_000
HOOK_RESPONSE_BYTES_MAX = 64 * KIB
# Deliveries are retried for so long, with growing pauses up to an hour. Then they are paused.
HOOK_RETRIES_MS_MAX = 3 * 24 * 3600 * 1000
HOOK_RETRY_MS = 500
HOOK_RETRY_INTERVAL_MS_MAX = 3600 * 1000
WEBHOOKS_MAX = 1_000
# Signed times of webhooks may be off by so much, in both directions. Recorded ones can't be sent
# again later.
WEBHOOK_AGE_MS_MAX = 5 * 60 * 1000
# A refused webhook is reported for so long. Many senders repeat it meanwhile. A stranger that knows
# the URL doesn't raise an alarm for good.
WEBHOOK_REJECTION_SHOWN_MS = 24 * 3600 * 1000

# --- Leadership of partitions -------------------------------------------------------------------
# How long a controller's nomination of a leader is valid.
NOMINATION_VALID_MS = 5_000
# Without a nomination for this long, replicas claim the leadership themselves. Each waits a little
# longer by its rank, so that they don't claim at once.
NOMINATION_GRACE_MS = 6_000
CLAIM_RANK_WAIT_MS = 500
# A claim that has led to no segment by then has failed. It is also how long a leader may fail to
# report that it leads.
CLAIM_TIMEOUT_MS = 10_000
# How long a node that hears only a minority waits for the leader once it reaches the metadata. That
# is enough to connect again after a network partition.
CLAIM_RECHECK_MS = 6_000
# Pauses after a failed claim.
CLAIM_BACKOFF_MS_INITIAL = 500
CLAIM_BACKOFF_MS_MAX = 10_000
# Timeout for handing over a leadership.
HAND_OVER_MS = 10_000
# Before that, running steps may end for so long, because the next leader runs them again. Meanwhile
# no other invocation of the partition starts.
STEPS_END_MS = 1_000
# How long a stopping node waits for other nodes to accept its leaderships.
OFFER_WAIT_MS = 2_000
# A leader that can't commit or is isolated starts no attempts after the first time, and resigns
# after the second.
CUT_OFF_PAUSE_MS = 5_000
CUT_OFF_RESIGN_MS = 15_000
# Attempts start only if leadership was confirmed within this time. A process that was paused for
# longer may have a successor.
FENCE_FRESH_MS = 750
# How often the time of an append is recorded, to know what its commit confirms.
FENCE_SAMPLE_MS = 50
# Pause after replicas failed to confirm the leadership.
FENCE_RETRY_MS = 100
# A request that a leader sends to a service is delivered within this time or aborted.
DELIVERY_MS_MAX = 500
# The same time, divided for processes that are connected to another node: until that node has the
# data, for its pauses, and until the process has the data. Machines of a cluster acknowledge at
# once, so most of the time is for the rest.
RELAY_ARRIVAL_MS_MAX = 100
RELAY_PAUSE_MS_MAX = 200
RELAY_DELIVERY_MS_MAX = 200

# --- Controller ---------------------------------------------------------------------------------
# Time between two rounds of the controller.
CONTROLLER_TICK_MS = 2_000
# Pause after a round that a change has started, so that one round handles several changes.
CONTROLLER_PAUSE_MS = 50
# A replica is replaced after its node has been dead for this long. Most nodes return earlier.
REPLICA_REPAIR_MS = 5 * 60 * 1000
# Replica sets that change at once. Each new replica may copy a whole partition.
REPLICA_CHANGES_MAX = 8
# A replica may become leader only if it lacks fewer records than this.
REPLICA_LAG_RECORDS_MAX = 1_000
# Leaderships that a node hands over or takes over at once.
LEADER_MOVES_MAX = 4
# Pause of a node after moves that weren't urgent, for example for balance.
LEADER_MOVE_PAUSE_MS = 10_000
# Segments of a leader that are replaced at once because they lack replicas. There are many, because
# the loss of one more node could make such a partition unavailable.
SEGMENT_RENEWALS_MAX = 32
# If a new segment didn't get the better nodeset that the controller expected, the leader sees the
# cluster differently. The controller then waits this long, because each attempt pauses calls.
NODESET_RETRY_MS = 5 * 60 * 1000
# Nodesets that the controller rates in one round. Each takes up to half a millisecond.
NODESET_RATINGS_MAX = 64
# Leaderships are not balanced until a new controller has run for this long, nor for the pause after
# a failover.
BALANCE_SETTLE_MS = 10_000
BALANCE_PAUSE_MS = 60_000

# --- Metadata quorum ----------------------------------------------------------------------------
# A register's key and value.
METADATA_KEY_BYTES_MAX = 512
METADATA_VALUE_BYTES_MAX = 1 * MIB
# All registers together. The thread that writes a snapshot of them also sends heartbeats.
METADATA_BYTES_MAX = 64 * MIB
# Registers that a single node writes at once. At its start, it writes one for each partition.
METADATA_THREADS = 8
# Registers that one import takes, together.
METADATA_IMPORT_BYTES_MAX = 16 * MIB
# Members of the quorum. More of them would make writes slow.
METADATA_MEMBERS_MAX = 5
# Results of requests that are remembered, so that a repeated request isn't executed twice.
METADATA_OUTCOMES_KEPT = 4_096
# Initial size of a member's log file. A full file is rewritten, and enlarged if necessary.
METADATA_JOURNAL_BYTES = 4 * MIB
# Log entries after a snapshot that cause the next one.
METADATA_ENTRIES_KEPT = 10_000
METADATA_ENTRIES_BYTES = 4 * MIB
# Chunks in which a snapshot is sent to a member that is behind.
METADATA_DUMP_CHUNK_BYTES = 64 * KIB
# Concurrent writes of a member. One message carries all that a peer hasn't acknowledged.
METADATA_WRITES_IN_FLIGHT_MAX = 8
# The same for the entries that reads commit. A read that has to wait for one takes twice as long.
METADATA_BARRIERS_IN_FLIGHT_MAX = 8
# Largest message between a node and a member.
METADATA_MESSAGE_BYTES_MAX = 96 * MIB
# Changed keys that are remembered for watchers. A watcher further behind is notified of all keys.
METADATA_CHANGES_KEPT = 1_024
# How often a member processes its messages and timers.
METADATA_TICK_MS = 50
# The same for an only member that awaits no commit.
METADATA_IDLE_TICK_MS = 1_000
# One attempt of a member to commit, and the pause before the next attempt.
METADATA_TRY_MS = 1_000
METADATA_PAUSE_MS = 50
# Timeout of a whole call: enough for an election and another attempt.
METADATA_CALL_MS = 8_000
# How long a watch waits for changes before it is renewed.
METADATA_WATCH_MS = 10_000
# How often a member commits a test entry. If it is connected to a majority and commits nothing for
# the second time, its process ends and is restarted.
METADATA_HEALTH_MS = 2_000
METADATA_STALLED_MS = 30_000
# A watchdog kills a member whose event loop is blocked for this long.
METADATA_STUCK_MS = 15_000
# Pauses before a member's process is restarted.
METADATA_RESTART_FIRST_MS = 100
METADATA_RESTART_MAX_MS = 10_000
# How long an operator's request to change the members stays open.
QUORUM_MOVE_MS = 20_000
# Interval at which the controller checks the metadata voters, if other nodes could replace them.
VOTER_CHECK_MS = 10_000
# A voter counts as failed after it hasn't voted for this long. Most nodes return earlier.
VOTER_REPAIR_MS = 5 * 60 * 1000
# The metadata moves automatically only after the same move has been the best one for this long,
# with none of its nodes restarting. This is also the shortest time between two automatic moves.
VOTER_SETTLE_MS = 2 * 60 * 1000
# Before a move, each new voter has this long to connect to the member ports of the others, which
# stay open for the second time.
VOTER_DIAL_MS = 5_000
VOTER_LISTEN_MS = 20_000
# How long the controller prefers other nodes after a new voter has failed that check.
VOTER_RETRY_MS = 30 * 60 * 1000
# How often a node checks which members can be reached, and how often while one can't.
METADATA_CHECK_MS = 10_000
METADATA_RECHECK_MS = 1_000

# --- Routing requests to leaders ----------------------------------------------------------------
# How long a request waits for a leader. A lost leader is replaced within this time, unless
# something is wrong that waiting doesn't solve.
ROUTE_TIMEOUT_MS = 30_000
# Timeout of a single request. A leader that is cut off never responds, but its successor does.
ROUTE_REQUEST_TIMEOUT_MS = 5_000
# Timeout of a request that waits for an invocation's result. It is repeated as long as necessary.
ROUTE_RESULT_WAIT_MS = 60_000
# If an invocation ends within this time, its result is returned with the response that it was
# accepted. Short calls then need one request instead of two.
ROUTE_INLINE_RESULT_MS = 50
# After that, the leader pushes the result. The caller waits this long for it before it asks,
# because a pushed result is lost if the session ends.
ROUTE_PUSHED_RESULT_MS = 2_000
# Results are retained for at least this long, so that a request that is repeated at the next leader
# finds them.
ROUTE_RESULT_RETENTION_MS = 2 * ROUTE_TIMEOUT_MS
# Pauses between attempts.
ROUTE_RETRY_MS_INITIAL = 20
ROUTE_RETRY_MS_MAX = 250

# --- Invoker: attempts --------------------------------------------------------------------------
# Invocations that one partition runs at once.
CONCURRENT_INVOCATIONS_MAX = 1_000
# Each handler may always run this fraction (1/n) of them, even if that exceeds the limit. Otherwise
# a handler that hangs could block all others, also those that it waits for.
HANDLER_SHARE = 10
# While invocations queue for slots, attempts that have waited this long are suspended. Each journal
# entry adds a millisecond, so that a replay always costs much less than the wait before it.
CONTENDED_IDLE_MS = 1_000
CONTENDED_IDLE_MS_PER_ENTRY = 1
# How often a partition with queued invocations looks for such attempts.
CONTENDED_CHECK_MS = 250
# A journal of this length draws a warning: each replay costs about 0.3 s of CPU.
LONG_JOURNAL_ENTRIES = 10_000
# Invocations of a partition that wait for a retry, in addition to the running ones. Each needs a
# few KiB of memory. Beyond it, others start only within their handler's share.
BACKING_OFF_MAX = 2_000
# Sessions that a partition starts for a handler while no worker is connected for it. They only
# wait, so a few are enough to report the cause. The other invocations stay in the backlog.
SESSIONS_WITHOUT_WORKER_MAX = 100
# Sessions that a partition starts from its backlog in one iteration of the event loop. Filling all
# slots at once would keep other calls waiting for half a second.
SESSIONS_PER_ITERATION_MAX = 16
# Invocations of one handler's backlog that a partition reads from its tables at a time.
BACKLOG_WINDOW_COUNT = 128
# The status reports a handler once one of its invocations has queued for a slot for this long.
# Ordinary bursts drain sooner.
SLOW_QUEUE_MS = 60_000
# Attempts that keep one service busy at once. Further ones wait. That is enough for processes on
# many cores, and few enough for a single process that runs all of them on one core.
ATTEMPTS_BUSY_MAX = 128
# An attempt that is silent for this long waits for something and doesn't count as busy. The time
# depends on how fast the service responds, within these bounds. By the upper bound, 1,280 attempts
# a second can start at any service.
ATTEMPTS_BUSY_SILENCE_MS_MIN = 10
ATTEMPTS_BUSY_SILENCE_MS_MAX = 100
# State of an object that is sent at the start of an attempt. The service fetches the rest.
EAGER_STATE_BYTES_MAX = MESSAGE_BYTES_MAX
# A state field is sent and stored whole with each call. Above this size, that costs more than the
# rest of a call, so the worker warns: at most once per interval for each field.
STATE_WARNING_BYTES = 100_000
STATE_WARNING_INTERVAL_MS = 3_600_000
# Events are shown to people: the latest of an invocation, with texts that fit a screen, and with
# awaited futures of at most so many nodes and leaves.
EVENTS_PER_INVOCATION_MAX = 100
EVENT_TEXT_CHARACTERS_MAX = 8 * KIB
EVENT_AWAITED_MAX = 256
# A suspended invocation watches at most this many results of one "all of these" combinator, because
# each result rewrites its row. `apply` reads this, so a change needs a new apply version.
WATCHED_RESULTS_MAX = 1_000
# Services cut the text of an error here. A message above the frame limit would hide its cause.
ERROR_TEXT_CHARACTERS_MAX = MIB
# An error's text is shortened before a codec encodes it, because truncated ciphertext is useless.
# These leave room for base64 and for the codec's overhead within the two limits above.
ENCODED_EVENT_TEXT_BYTES_MAX = 5 * KIB
ENCODED_ERROR_TEXT_BYTES_MAX = 512 * KIB
# A template's value that a caller with a codec sends in a header. Several must fit in a request.
INPUT_VALUE_CHARACTERS_MAX = 512
# Failed attempts of a running session whose times are known. Events leave out equal failures.
FAILED_ATTEMPTS_MAX = 50
# Nesting of combinators in a future. Parsers of protobuf refuse more than 100 nested messages.
FUTURE_DEPTH_MAX = 90
# Longest delay that a service may request for a retry. A later date can't be represented.
RETRY_DELAY_MS_MAX = 100 * 365 * 24 * 3600 * 1000
# After the last frame of an attempt, further output of the service is discarded for this long.
DRAIN_MS = 5_000
# Commands that start a side effect (ctx.run) wait this long for the next command, to share its log
# record, and at most so many of this size.
RUN_HOLD_MS = 50
HELD_EFFECTS_MAX = 64
HELD_EFFECTS_BYTES_MAX = 16 * 1024

# --- Invoker: memory for requests and responses -------------------------------------------------
# Journal entries are sent in chunks of about this size, one HTTP/2 frame.
ENTRY_CHUNK_BYTES = 16 * KIB
# Sending a journal pauses while a stream has this much unsent data.
STREAM_PENDING_BYTES_HIGH = 256 * KIB
# With this much unsent data for one service, no further attempts start there. Otherwise a service
# that hangs would be sent the inputs of all running invocations.
UNSENT_BYTES_MAX = 128 * MIB
# How often the unsent data is added up, at most: that takes time for each stream.
UNSENT_CHECK_MS = 50
# Reading from a connection pauses while this much received data is not in the log yet.
RECEIVE_PENDING_BYTES_HIGH = 4 * MIB
# A connection to a service with so many active streams is read once in this time, because each read
# wakes several threads. They are counted after so many reads.
READ_REST_MS = 1
READ_REST_STREAMS_MIN = 24
READS_COUNTED = 128
# Incomplete messages of all attempts of a node. Beyond it, an attempt that receives more data is
# aborted and retried later. The oldest one goes on.
UNFINISHED_BYTES_MAX = 256 * MIB
# Smaller incomplete messages don't count, because the network may cut any message.
UNFINISHED_BYTES_SMALL = 64 * KIB

# --- Invoker: connections to services -----------------------------------------------------------
CONNECT_TIMEOUT_MS = 10_000
# If an address of a host is silent for this long, the next one is tried as well (RFC 8305).
CONNECT_NEXT_ADDRESS_MS = 250
# If all connections are in use and one more can't be opened, it is tried again after this time.
CONNECT_RETRY_MS = 1_000
# Defaults: how often a connection with open requests is tested by a ping, and the time to respond.
# TCP keep-alive uses them too, for servers and clients.
KEEP_ALIVE_INTERVAL_MS = 40_000
KEEP_ALIVE_TIMEOUT_MS = 20_000
# A connection without requests is closed after this time.
CONNECTION_IDLE_MS = 300_000
CONNECTIONS_PER_ORIGIN_MAX = 1_024
STREAMS_PER_CONNECTION_MAX = 128
# Concurrent streams until the service has sent its own limit. The HTTP/2 standard recommends a
# limit of at least 100. Some servers (hypercorn) close the connection if they get more than their
# limit.
STREAMS_BEFORE_SETTINGS_MAX = 100
# A connection is replaced after this many requests or resets. Some HTTP/2 libraries close it after
# 4,096 streams or 256 resets, and would abort the running requests.
REQUESTS_PER_CONNECTION_MAX = 3_000
RESETS_PER_CONNECTION_MAX = 100
# Pings on connections that services have opened. Proxies cut those without data after a minute.
CONNECTED_PING_MS = 20_000
# A worker replaces a connection on which nothing has arrived for this long, despite a ping. The
# node may have noticed the break at once, so this must leave time within CONNECTED_RETURN_MS.
CONNECTED_SILENCE_MS = 15_000
# Once a worker has opened a new connection, its older ones have this long to answer overdue pings.
OVERDUE_PING_MS = 5_000
# Proxies that reassemble WebSocket messages limit their size, some to 128 KiB.
WEBSOCKET_MESSAGE_BYTES_MAX = 64 * KIB
# How often a node checks that its Unix socket still exists.
SOCKET_CHECK_MS = 1_000
# Default: how long a starting node waits for its data directory. An orderly shutdown of the
# previous process takes at most this long with default settings.
LOCK_TIMEOUT_MS = 90_000
# How often it tries the lock in the meantime.
LOCK_POLL_MS = 50
# How often such a service has to show its credentials again. A revoked key ends within a minute.
CONNECTED_CHECK_MS = 45_000
# What a version of a program has begun waits for so long for a process that was lost. Then the
# newest version continues it.
CONNECTED_RETURN_MS = 30_000
# A new leader waits this long for workers to claim steps that were too young to be recorded.
CLAIMS_WAIT_MS = 1_000
# How often a node checks on a missing worker that owns steps.
WORKER_POLL_MS = 100
# Workers that a node remembers after they have disconnected.
DEPARTED_WORKERS_MAX = 10_000
# A call goes to the least busy of this many workers, so its cost doesn't grow with their number.
WORKERS_COMPARED_MAX = 16
# How often a node asks each worker for its status, and the size of the answer.
WORKER_STATUS_MS = 5_000
WORKER_STATUS_BYTES_MAX = 64 * KIB
# This many crashes of a worker, each within this time of the last one, are a crash loop.
CRASH_LOOP_CRASHES = 3
CRASH_LOOP_MS = 120_000
# Counting the invocations in long retry delays rereads their rows until it has confirmed this many,
# and reads at most this many.
DELAYED_CHECKS_MIN = 16
DELAYED_CHECKS_MAX = 2_000
# When a node stops, calls may end for so long before the processes beside it are asked to.
CALLS_END_MS = 2_000
# Once its workers have exited, a node gives the last sends this long to be stored.
SENDS_END_MS = 500
# Versions of programs that nothing needs stay so long. Every half an hour a node looks for them.
VERSION_KEPT_MS = 86_400_000
VERSION_CHECK_MS = 1_800_000
# Pauses before a process with handlers that has ended starts again beside its node.
HANDLER_RESTART_MS_INITIAL = 200
HANDLER_RESTART_MS_MAX = 30_000
# A worker that has no work left, or whose grace period is over, is killed after this time. That is
# enough to close its resources and flush its traces.
HANDLER_EXIT_MS = 10_000
# Time for a worker's replacement to get ready. Some programs load a large model first.
HANDLER_READY_MS = 300_000
HANDLER_READY_MS_MAX = 3_600_000
# Recycling waits while a worker has this many predecessors that are still draining. Otherwise a low
# limit and long steps would lead to one process per step.
HANDLER_DRAINING_MAX = 4
HANDLER_MEMORY_CHECK_MS = 1_000
# How often a supervisor pings its workers, and how long one may fail to answer unreported.
HANDLER_PING_MS = 1_000
HANDLER_UNRESPONSIVE_MS = 30_000
# A stop signal within this time of the first is a duplicate: some process managers send two.
REPEATED_SIGNAL_MS = 1_000
# Output that waits for a slow reader. This is about 40,000 lines; further ones are dropped.
OUTPUT_QUEUE_BYTES_MAX = 4 * MIB
# A longer line from a worker is split, so that output without line ends can't fill the memory.
OUTPUT_LINE_BYTES_MAX = 256 * KIB
# How long an exiting process waits for the reader of its output.
OUTPUT_FLUSH_MS = 2_000
HANDLER_PROCESSES_MAX = 64
# A client has to connect again after this many responses that refuse its credentials.
REJECTED_PER_CONNECTION_MAX = 10
# What an HTTP/2 peer may send ahead, on a stream and on a connection. No more can arrive per round
# trip.
STREAM_WINDOW_BYTES = 2 * MIB
CONNECTION_WINDOW_BYTES = 5 * MIB
# An object key is also sent in a header, for proxies that route by it. Longer ones are only in the
# body, because many servers and proxies refuse a request with 8 KiB of headers.
KEY_HEADER_BYTES_MAX = 2 * KIB
# Body bytes that the HTTP/2 library gets at once. It buffers what flow control holds back.
FEED_BYTES_MAX = 64 * KIB
# Pause before a stream is asked again whether it may send what flow control held back.
RESUME_RETRY_MS = 10

# --- Python SDK ---------------------------------------------------------------------------------
# Default timeout of client requests that don't wait for a result. It outlasts a failover.
CLIENT_TIMEOUT_MS = ROUTE_TIMEOUT_MS + 5_000
# A request gets an extra second for this many bytes of its body, so slow uploads can finish.
CLIENT_UPLOAD_BYTES_PER_SECOND_MIN = 128 * KIB
# Idle connections that a SyncClient keeps open. Further threads reconnect for each request.
BLOCKING_IDLE_CONNECTIONS_MAX = 32
# Plain functions that run as steps at the same time.
STEP_THREADS_MAX = 64
# Attempts of one handler that a worker offers to take in one answer, even if it has no limit.
FREE_SLOTS_MAX = 256
# How long a worker holds a request for free slots while it has none.
SLOTS_POLL_MS = 1_000
# How long a worker lets new attempts start their steps before it counts its free slots.
SLOTS_SETTLE_MS = 10
# Steps that Django's workers on one machine run at once. PostgreSQL allows 100 connections.
DJANGO_CONCURRENCY_MAX = 64
# Encoded arguments or return value of a Django task. The rest is for what is stored around them.
DJANGO_VALUE_BYTES_MAX = MESSAGE_BYTES_MAX - 64 * KIB
# Nesting of such a value. Workers copy it recursively, within Python's limit of 1,000 frames.
DJANGO_VALUE_DEPTH_MAX = 200
# The traceback of a failed task. Its middle is left out.
DJANGO_TRACEBACK_CHARACTERS_MAX = 64 * KIB
# A step's thread closes its database connections once it has been idle this long.
STEP_THREAD_IDLE_MS = 5_000
# Steps with process=True that a worker runs at the same time. Others wait for their turn.
STEP_PROCESSES_MAX = 64
# How long such a process may take to exit once it has sent its result, or has been killed.
STEP_PROCESS_EXIT_MS = 5_000
# Steps of an invocation that run at the same time. Others wait for their turn. Each may need a
# connection, and a process often has no more than a thousand.
STEPS_AT_ONCE_MAX = 256
# A handler that has recorded so much waits until it is sent. Results of steps are always sent.
HANDLER_UNSENT_BYTES_HIGH = 256 * KIB
# Callbacks of a handler between two waits. That many take ten seconds, in which its process does
# nothing else: the handler waits for something that only arrives when all its tasks wait.
HANDLER_CALLBACKS_MAX = 10_000_000
# Items of an iterator that a step gets. The handler reads all of them first.
STEP_ITEMS_MAX = 1_000_000
# If nothing else goes on in an invocation, the server waits for a later try of a step than this.
STEP_WAIT_MS = 1_000
# The server learns what a handler waits for if that takes longer.
AWAITING_ON_DELAY_MS = 100
# It learns immediately of a sleep that is longer than this, the default inactivity timeout.
LONG_TIMER_MS = 60_000
# A stopping service waits so long for its running steps.
STEP_GRACE_MS = 30_000
# A cancelled step that hasn't ended after this long is abandoned, because a later step may be what
# would unblock it. Steps can set their own `stop_grace`, up to the maximum.
STOP_GRACE_MS = 30_000
STOP_GRACE_MS_MAX = 600_000
# A step's owner is written to the log once the step has run this long, so short steps cost nothing.
STEP_LASTING_MS = 1_000
# After this many failures, hooks and metrics report an invocation. Most errors clear up sooner.
PERSISTENT_FAILURES = 3
# A worker that retries a step by itself reports the failure this often, truncated to this length.
STEP_FAILURE_REPORT_MS = 60_000
STEP_FAILURE_CHARACTERS_MAX = 500
# An invocation is a suspect once this many workers have died under it. One death is too common to
# justify running hour-long steps one at a time.
SUSPECT_DEATHS = 2
# A suspect is paused once this many more have died.
CULPRIT_DEATHS = 3
CULPRITS_REMEMBERED_MAX = 10_000
# Isolated workers that a node uses at a time, per deployment and machine. Each loads the program.
ISOLATED_WORKERS_MAX = 4
ISOLATED_IDLE_MS = 5_000
# An isolated worker has died alone if its parent is still alive this much later.
ISOLATED_ALONE_MS = 500
# How long a node waits for the parent to report that.
ISOLATED_EXIT_WAIT_MS = 30_000
# Progress is sent at most this often per invocation. Each report is a record in the log.
STEP_PROGRESS_MS = 1_000
# Progress is stored in the invocation's row, which is rewritten with every journal entry.
STEP_PROGRESS_BYTES_MAX = 1_024
# The encoded value of a context variable that a client sends. Many proxies refuse requests with
# 8 KiB of headers, and every call that inherits the value stores a copy.
CONTEXT_VALUE_BYTES_MAX = 2 * KIB
# The result of a step that has outlived its attempt is kept so long for the next one.
STEP_RESULT_KEPT_MS = 300_000
# Causes of failures that a service remembers, so that it logs the exception of each once.
FAULTS_NOTED_MAX = 10_000
# Handlers without ``await`` that run at the same time.
HANDLER_THREADS_MAX = 256
# A handler that has waited for so long pauses, and frees its thread.
THREAD_WAIT_MS = 1_000
# Of a service with several workers: how many requests a server may send over one connection at the
# same time. It opens more connections then, and they are distributed more evenly.
SERVICE_WORKER_STREAMS_MAX = 16

# --- Invoker: discovery and signed requests -----------------------------------------------------
# Response of a service to discovery. With JSON schemas of hundreds of handlers it is far smaller.
MANIFEST_BYTES_MAX = 16 * MIB
DISCOVERY_TIMEOUT_MS = 10_000
DISCOVERY_RETRIES_MAX = 4
DISCOVERY_RETRY_INITIAL_MS = 100
# The token of a signed request is valid from this long before to this long after its signing.
# Clocks may differ by that, less the time for which a token is used again.
IDENTITY_LEEWAY_S = 60
IDENTITY_TOKEN_REUSED_S = 20
# Cached tokens: one per handler, and one per frequently called object.
IDENTITY_TOKENS_MAX = 4_096
# Files with keys, secrets and certificates. A private key has some hundred bytes.
KEY_FILE_BYTES_MAX = 64 * KIB
# Any other file that a user writes. Thousands of schedules or trusted certificates fit.
TEXT_FILE_BYTES_MAX = 64 * MIB

# --- Invoker: AWS Lambda ------------------------------------------------------------------------
# Concurrent calls. Each needs a thread while the function runs.
FUNCTION_CALLS_MAX = 128
# Uncompressed body of a request or response. AWS itself limits the body that is sent to 6 MB.
FUNCTION_BODY_BYTES_MAX = 128 * MIB
# Requests from this size on are compressed. For smaller ones it isn't worthwhile.
FUNCTION_COMPRESSION_BYTES_MIN = 4 * MIB
# Functions run for at most 30 minutes. A connection that is silent for longer is dead.
FUNCTION_READ_TIMEOUT_MS = 31 * 60 * 1000
# Discovery takes longer than with other services if the function has to start first.
FUNCTION_DISCOVERY_TIMEOUT_MS = 30_000

# --- HTTP server --------------------------------------------------------------------------------
# Head of a request or response. It is parsed before the client is authenticated, and HTTP libraries
# have similar limits.
HEADER_LIST_BYTES_MAX = 64 * KIB
# Concurrent connections. Linux allows a process far more, but they would need too much memory.
SERVER_CONNECTIONS_MAX = 16_384
# Files and sockets that a node asks the system for: clients of three listeners, and as many again
# for everything else.
OPEN_FILES_WANTED = 4 * SERVER_CONNECTIONS_MAX
# Request bodies that are being received, together. Beyond it, requests get status 503. Responses
# may take as much again. Beyond that, the clients that read slowest are disconnected.
INGRESS_BUFFERED_BYTES_MAX = 256 * MIB
# Timeout for the handshake of TLS.
TLS_HANDSHAKE_MS = 10_000
# A connection without requests is closed after this time, unless a setting says otherwise. Load
# balancers keep theirs for up to 600 s. If the server closes first, a request may cross the close.
SERVER_IDLE_MS = 620_000
# When the node stops, connections without requests stay open for this long: a request may be on its
# way. A load balancer uses each of its connections more often than that, or hardly at all.
LAST_REQUEST_MS = 1_000
# Timeout for a complete request head, from its first byte.
REQUEST_HEAD_MS = 30_000
# Longest pause of a client that sends a request body, and of one that reads a response.
REQUEST_STALL_MS = 60_000
RESPONSE_STALL_MS = 60_000
# After a response to an unfinished request, the rest of the request is discarded for this long. If
# the connection were closed at once, the client could lose the response.
LINGER_MS = 2_000
# A streamed response pauses while the client has this much left to read.
RESPONSE_PENDING_BYTES_HIGH = 256 * KIB
# Requests that an HTTP/1.1 client sends before it gets the response. Beyond it, reading pauses.
PIPELINED_BYTES_MAX = 64 * KIB

# --- Ingress ------------------------------------------------------------------------------------
# Slashes in the path of a call, from the shortest route to the longest one.
INGRESS_PATH_SLASHES_MIN = 2
INGRESS_PATH_SLASHES_MAX = 7
# Longest delay of a call. A longer one is a mistake, and its date would need five digits of a year.
DELAY_MS_MAX = 36_500 * 24 * 3600 * 1000

# --- Admin API ----------------------------------------------------------------------------------
# Request body. Admin requests are small documents.
ADMIN_BODY_BYTES_MAX = 2 * MIB
# Warnings about ignored parts of an admin request. Proxies limit the size of response headers.
WARNINGS_SENT_MAX = 8
WARNING_CHARACTERS_MAX = 200
# So that a client that polls doesn't fill the log, a node remembers what it has logged.
WARNINGS_LOGGED_MAX = 1000
# Invocations that one request can change. Each change is a log record.
BATCH_INVOCATIONS_MAX = 1_000
# Deployments that one request can remove. All go with one change of the registry.
BATCH_DEPLOYMENTS_MAX = 1_000
# Rows of a response, and rows that are read for it. A filter that matches few rows gives short
# pages.
INSPECTION_PAGE_MAX = 1_000
INSPECTION_ROWS_MAX = 20_000
# Rows of invocations, and bytes of journal entries, that are read before other tasks may run.
INSPECTION_ROWS_PER_ITERATION = 256
INSPECTION_BYTES_PER_ITERATION = 1 * MIB
# A list of the newest invocations ends after this time, as a shorter page.
INSPECTION_MS_MAX = 60
# Timeout for following a chain of waiting invocations through other nodes.
WHY_MS_MAX = 200
# Invocations that one request can look up by id.
LOOKUP_INVOCATIONS_MAX = 200
# A response with rows ends early at this size. Failures and names may be as large as log records.
INSPECTION_BYTES_MAX = 8 * MIB
# Payload of a journal entry, or one value of a state, in a JSON response: by default, and at most.
PAYLOAD_SHOWN_BYTES = 64 * KIB
PAYLOAD_SHOWN_BYTES_MAX = 8 * MIB
# Totals of unfinished invocations: how many are counted, and how many rows are read, in all
# partitions together. A result is shared by all requests within this time.
OVERVIEW_COUNT_MAX = 10_000
OVERVIEW_ROWS_MAX = 5_000
OVERVIEW_SHARED_MS = 2_000
DEPLOYMENTS_SHARED_MS = 10_000
# Hits of a search by one word, and services or handlers that are looked at for it.
FIND_HITS_MAX = 50
FIND_CANDIDATES_MAX = 5_000
# Hits of one kind, so that a thousand schedules hide no hook.
FIND_KIND_MAX = 10
# Names of each kind that a search compares in a partition, after those that begin with its word.
FIND_NAMES_MAX = 1_000
# Keys of an object list; invocations of one object, and places of its queue that are looked at.
OBJECT_PAGE_MAX = 200
OBJECT_INVOCATIONS_SHOWN = 100
OBJECT_QUEUE_POSITIONS_MAX = 1_000
# Jobs change invocations in small steps, no faster than this, so that calls come first.
JOB_INVOCATIONS_PER_SECOND = 500
JOB_INVOCATIONS_PER_STEP = 25
# Invocations that a job reads at a time, and ids that it can be started with.
JOB_PAGE_ROWS = 1_000
JOB_IDS_MAX = 10_000
# A preview of a job counts matches for this time. Rows that don't fit are counted up to a number.
JOB_PREVIEW_MS_MAX = 2_000
JOB_PREVIEW_ROWS_MAX = 1_000
# Jobs of a node: running ones, and all that it remembers. Failures that a job remembers.
JOBS_RUNNING_MAX = 4
JOBS_KEPT_MAX = 100
JOB_FAILURES_MAX = 20
JOB_FAILED_IDS_MAX = 1_000

# An erasure proposes this many deletions at a time, so other calls wait only milliseconds.
ERASURE_PAGE_ROWS = 200
# It gives up after this many passes if matching invocations keep arriving.
ERASURE_ROUNDS_MAX = 6
# It retries a page for long enough to outlast a failover.
ERASURE_RETRY_MS = 30_000
# Objects in a request, and kept objects or callers in a report.
ERASURE_LISTED_MAX = 1_000
# Clients wait this long for the report, which is enough for millions of invocations.
ERASURE_RESPONSE_MS = 3_600_000
# A scrub rewrites all tables, so the erasures of a day share one.
SCRUB_DELAY_MS = 24 * 3_600_000
SCRUB_CHECK_MS = 1_000
# A forced scrub replaces all snapshots at most this often, then waits for the regular ones.
SCRUB_FORCED_ROUNDS_MAX = 3
# Longest pause between two checks of a scrub that waits for snapshots.
SCRUB_PAUSE_MS_MAX = 300_000
# For this long after a forced erasure, nodes replace snapshots and skip the log's trim delay.
SCRUB_URGENT_MS = 3_600_000
# A scrub that takes this much longer than estimated is reported as a problem.
SCRUB_OVERDUE_MS = 3_600_000
# Views that users of the web UI share.
SHARED_VIEWS_MAX = 200
SHARED_VIEW_CHARACTERS_MAX = 4_096
# Handlers with a history of their own, about 200 KiB each, and the slowest invocations of each.
HISTORY_HANDLERS_MAX = 60
HISTORY_SLOWEST_COUNT = 10
# When some invocations end, their journal is read to see how they spent their time. An entry takes
# up to 6 us. With this pause for each entry and handler, all handlers together cost 0.3 % of CPU.
HISTORY_ENTRIES_MAX = 500
HISTORY_ENTRY_BYTES = 16 * KIB
HISTORY_PAUSE_MS = 2
HISTORY_SAMPLES_MAX = 128
HISTORY_STEPS_MAX = 256
# Pages that watch a node, and hints that wait for one of them. Hints are gathered before they are
# sent; without any, a comment keeps proxies from closing the stream.
WATCH_STREAMS_MAX = 64
NOTIFICATIONS_PENDING_MAX = 1_000
NOTIFICATIONS_BATCH_MS = 250
NOTIFICATIONS_PAUSE_MS = 500
WATCH_COMMENT_MS = 15_000
# State of one object in a response. If there is more, the largest values are left out.
STATE_SHOWN_BYTES_MAX = 8 * MIB
# Timeout and size of the response when another node handles the request.
ADMIN_FORWARD_MS = 10_000
# The same for a request that does without the other node's part, if it is late.
ADMIN_FORWARD_ONCE_MS = 2_000
ADMIN_FORWARD_BYTES_MAX = 32 * MIB

# --- Access: API keys and doors -----------------------------------------------------------------
# All keys are in one register, which can have METADATA_VALUE_BYTES_MAX.
API_KEYS_MAX = 2_000
# Secrets of one key that are valid at the same time, while it is rolled.
API_KEY_DIGESTS_MAX = 4
# Services, handlers or prefixes of object keys in one grant. Each request of the key compares them.
GRANT_PATTERNS_MAX = 64
# Letters of a key's name. Responses, log lines and registers repeat it.
API_KEY_NAME_MAX = 64
# The last use of a key is known to the minute, and written once an hour. After this time without
# use, a key is a finding.
KEY_USE_POLL_MS = 60_000
KEY_USE_WRITE_MS = 3_600_000
KEY_UNUSED_MS = 90 * 86_400_000
# Keys that expire within this time are a finding, so that they are rolled before.
API_KEY_EXPIRES_SOON_MS = 14 * 86_400_000
# Callers without credentials that an open port remembers, by address and program.
UNAUTHENTICATED_CALLERS_MAX = 256
CALLER_USER_AGENT_BYTES_MAX = 200
# So many requests with wrong credentials from one address are a finding, for this time after the
# last one: a client with an old key, or an attack.
REJECTED_NOTED = 100
REJECTED_NOTED_MS = 3_600_000
# A browser stays signed in for a working day. The keys that sign its cookie change daily.
SESSION_MS = 12 * 3_600_000
# A link of `perdure auth login` is clicked at once.
LOGIN_LINK_MS = 60_000
SESSION_KEY_MS = 24 * 3_600_000
# An access file: far more than its keys need.
ACCESS_FILE_BYTES_MAX = 4 * MIB

# --- Access: tokens of other issuers ------------------------------------------------------------
# Tolerated difference between the clocks of an issuer and of this node.
TOKEN_LEEWAY_S = 60
# A checked token is looked up by its digest for this long: a signature takes 0.4 ms.
TOKENS_REMEMBERED_MS = 5 * 60_000
TOKENS_REMEMBERED = 10_000
# Signatures checked within a second: at most a tenth of a core. One client can't use all of them.
TOKEN_CHECKS_PER_SECOND = 200
TOKEN_CHECKS_PER_ADDRESS = 50
# Keys of an issuer are fetched again after this time; sooner after a failure, or if one is unknown.
ISSUER_KEYS_FRESH_MS = 3_600_000
ISSUER_RETRY_MS = 30_000
# While an issuer is away, its last keys stay in use.
ISSUER_KEYS_USED_MS = 24 * 3_600_000
# Timeout for both documents of an issuer, and the size of each.
ISSUER_TIMEOUT_MS = 10_000
ISSUER_RESPONSE_BYTES_MAX = 1 * MIB
ISSUER_KEYS_MAX = 64
# Issuers in the register `access`, and rules for their callers and others. With as many API keys,
# they still fit into one register.
ISSUERS_MAX = 50
IDENTITY_RULES_MAX = 200
IDENTITY_RULE_BYTES_MAX = 2 * KIB
# Requests that wait until the key of their token is fetched. Their callers may be strangers, so
# their bodies must be small.
HELD_REQUESTS_MAX = 256
HELD_REQUEST_MS = 5_000
HELD_BODY_BYTES_MAX = 64 * KIB

# --- Audit log ----------------------------------------------------------------------------------
# Files of a node, and the size at which the next one begins.
AUDIT_FILES_MAX = 16
AUDIT_FILE_BYTES_MAX = 64 * MIB
# Kept free for changes that an operator makes while the disk is full.
AUDIT_RESERVE_BYTES = 64 * KIB
# The end of the log is published so long after a new line, together with those of this time.
AUDIT_PUBLISH_MS = 200
# Lines that stand for many are written at this interval.
AUDIT_AGGREGATION_MS = 60_000
# A node that stops waits this long to publish it.
AUDIT_CLOSE_MS = 1_000
# Refusals of a caller for the same reason, and readers of the same service, have a line each time.
AUDIT_REJECTION_MS = 60_000
AUDIT_READ_MS = 3_600_000
# Callers and reasons that have lines of their own.
AUDIT_KINDS_MAX = 1_000
# Lines of one response, and their size.
AUDIT_PAGE_LINES_MAX = 1_000
AUDIT_PAGE_BYTES = 1 * MIB

# --- Access: sign-in of browsers at an issuer ---------------------------------------------------
# Time to sign in at the page of the issuer.
SIGN_IN_MS = 10 * 60_000
# What a cookie keeps of a user. Browsers refuse cookies of more than 4 KiB.
SIGNED_IN_BYTES_MAX = 2_500

# --- SQL queries --------------------------------------------------------------------------------
# Statements that run at once, each in a thread, and statements that may wait.
QUERIES_MAX = 4
QUERIES_WAITING_MAX = 64
QUERY_STATEMENT_BYTES_MAX = 256 * KIB
# Timeout of a statement: the default, and the maximum that can be configured. A running statement
# prevents the tables from reusing disk pages. (Known clients wait for 13 s only.)
QUERY_TIMEOUT_MS = 60_000
QUERY_TIMEOUT_MS_MAX = 3_600_000
# Memory of a statement for joins, groups and sorts: the default, and what can be configured.
QUERY_MEMORY_BYTES = 128 * MIB
QUERY_MEMORY_BYTES_MIN = 1 * MIB
QUERY_MEMORY_BYTES_MAX = 64 * 1024 * MIB
# Results are sent in chunks: at this size, or with the rows that were found within this time.
QUERY_CHUNK_BYTES = 64 * KIB
QUERY_CHUNK_MS = 100
# Rows that are converted in one step, and rows and bytes that are read from a table in one step.
QUERY_BATCH_ROWS = 128
QUERY_SCAN_ROWS = 512
QUERY_SCAN_BYTES = 4 * MIB
# A scan pauses for this time after it has worked for this time. The event loop can run meanwhile.
QUERY_PAUSE_MS = 1
# Larger journal entries have no JSON column. A byte may take four characters in JSON.
QUERY_ENTRY_JSON_BYTES_MAX = 1 * MIB
# How long a statement waits for a flush of the tables. After that, it reads what was flushed
# before.
QUERY_FLUSH_MS = 5_000
# When a leader changes, a statement without results so far is restarted, for this long at most.
QUERY_RETRY_TIMEOUT_MS = 10_000
# Timeout for another node to prepare a scan. It flushes its tables first.
QUERY_OPEN_MS = 2 * QUERY_FLUSH_MS
# Statements of each other node that may read from this one, and the threads that they share.
QUERY_REMOTE_SCANS_PER_PEER_MAX = 2 * QUERIES_MAX
QUERY_REMOTE_SCAN_THREADS = 2
# Rows are sent between nodes in chunks of this size. One row may be as large as two log records.
QUERY_REMOTE_CHUNK_BYTES_MAX = 1 * MIB
# How often a scan that waits for another node checks whether its statement was cancelled.
QUERY_CANCEL_CHECK_MS = 250

# --- Streams ------------------------------------------------------------------------------------
# Body of a request that makes a stream or appends to it.
STREAM_REQUEST_BYTES_MAX = 4 * MIB
STREAM_NAME_BYTES_MAX = 512
# Text of one response. A reader asks for the rest.
STREAM_READ_BYTES_MAX = 1 * MIB
# How long a long poll waits. Proxies often give up after 30 s.
STREAM_POLL_MS = 15_000
# Events: a comment shows that the connection is alive. It ends after a while, so that caches and
# load balancers can share and spread readers.
STREAM_COMMENT_MS = 15_000
STREAM_EVENTS_MS = 60_000
# Between two events for a reader. People see no difference, and each costs as much as a message.
STREAM_EVENT_PAUSE_MS = 20
# Appends of a partition are gathered for this long, up to this size of a record. A reader sees no
# difference, and a record with its sync costs as much as 50 appends.
STREAM_BATCH_MS = 10
STREAM_RECORD_BYTES_MAX = 256 * KIB
# Appends of a partition that wait for the log. Further ones are refused with 429.
STREAM_WAITING_BYTES_MAX = 8 * MIB
# Breaks that a stream remembers. Readers with older offsets start over.
STREAM_BREAKS_MAX = 64
# Free-standing streams of a partition, and streams of an invocation.
STREAMS_FREE_MAX = 100_000
STREAMS_PER_INVOCATION_MAX = 64
# Readers of a node that wait for text.
STREAM_READERS_MAX = 10_000
# Size of a stream, unless ``streams.bytes-max`` says otherwise.
STREAM_BYTES_MAX = 16 * MIB
# How long the streams of an invocation are kept after its end, if its journal isn't.
STREAM_AFTER_END_MS = 600_000
# Subscriptions to streams: bytes of the names of all streams that one follows, with 64 bytes for
# each. Its cursors have to fit one record, and each call reads all of them.
SUBSCRIPTION_BYTES_MAX = 512 * KIB
# Streams that a worker is woken for at once. The others come with the next wake.
SUBSCRIPTION_WAKE_STREAMS_MAX = 1_000
# How long a worker may take before another one is woken.
SUBSCRIPTION_LEASE_MS = 30_000
SUBSCRIPTION_LEASE_MS_MIN = 1_000
SUBSCRIPTION_LEASE_MS_MAX = 600_000
# Pauses after a worker couldn't be woken: they double up to a minute.
SUBSCRIPTION_RETRY_MS = 1_000
SUBSCRIPTION_RETRY_MS_MAX = 60_000
# Subscriptions that follow streams of a partition. Each new stream is compared with all of them.
STREAM_FOLLOWERS_MAX = 10_000
# Streams in one answer of a partition about what has grown.
STREAM_GROWTH_COUNT_MAX = 1_000

# --- Traces -------------------------------------------------------------------------------------
# Finished spans that wait to be sent. Beyond it, the oldest are dropped.
TRACE_SPANS_WAITING_MAX = 8_192
TRACE_SPANS_PER_BATCH_MAX = 512
# Timeout for sending a batch. A stopping node waits about as long for a collector.
TRACE_EXPORT_MS = 2_000
# Commands that the span of an attempt lists. 128 is the usual limit for events of a span.
TRACE_EVENTS_MAX = 128
# Invocations whose trace context is cached. For others it is read from the tables.
TRACE_CONTEXTS_MAX = 10_000

# --- Worker processes ---------------------------------------------------------------------------
# Workers of one machine, and ports that are reserved for each: its own, for other nodes, and for
# its metadata.
ENGINE_PROCESSES_MAX = 64
PORTS_PER_ENGINE_PROCESS = 10
# How often an engine process in a cluster publishes its status to the others of its machine, and
# how long it may be silent before they report it as unresponsive: longer than a busy loop stalls.
ENGINE_REPORT_MS = 500
ENGINE_SILENCE_MS = 10_000
# How long a scrape waits for another engine process. Prometheus gives up after ten seconds.
ENGINE_SCRAPE_MS = 5_000
# Pauses before a worker that has died is restarted.
ENGINE_RESTART_MS_INITIAL = 100
ENGINE_RESTART_MS_MAX = 10_000
# Time for a worker to stop, in addition to the setting ``shutdown-timeout``.
ENGINE_STOP_MS = 30_000

# --- perdure doctor: thresholds for warnings ----------------------------------------------------
# Used part of the disk with the data directory. There is no warning while this much space is free.
DISK_USED_WARNING_PERCENT = 80
DISK_USED_CRITICAL_PERCENT = 95
DISK_FREE_AMPLE_BYTES = 10 * 1024**3
# Median time of a disk sync, and the number of syncs that are measured.
SYNC_SLOW_MS = 20
SYNC_PROBES = 32
# Files and sockets that the system allows a process. Each connection and each log file is one.
OPEN_FILES_MIN = 4_096
# Days until a certificate expires.
CERTIFICATE_EXPIRY_DAYS = 14
# Difference between the clocks of two machines. It makes timers fire early or late.
CLOCK_SKEW_MS = 2_000

# --- Relations between limits -------------------------------------------------------------------
# Messages
assert MESSAGE_BYTES_MAX < FRAME_BYTES_MAX < RECORD_BYTES_MAX
assert EFFECT_BYTES_PER_RECORD_MAX < RECORD_BYTES_MAX
# Write-ahead log and disk. A nearly full window accepts one more record and becomes one STORE
# frame. The group of that frame may end with a checkpoint. All of it must fit into one log file.
assert WAL_FIRST_FILE_BYTES <= WAL_FILE_BYTES
assert WAL_GROUP_BYTES_MAX + WINDOW_BYTES_MAX + RECORD_BYTES_MAX + 4 * MIB < WAL_FILE_BYTES
# The number of frames in a group is a u16, and the shortest frame has 78 bytes.
assert WAL_GROUP_BYTES_MAX // 78 < 1 << 16
assert DISK_RESERVE_BYTES <= DISK_FREE_BYTES_MIN
# Messages and names
assert 3 * KEY_BYTES_MAX < HEADER_LIST_BYTES_MAX
# Partition tables
assert MEMTABLE_FLUSH_BYTES < MEMTABLE_BYTES_MAX
assert PARTITIONS_SINGLE_NODE <= PARTITIONS_CLUSTER <= PARTITIONS_MAX
# Replication
assert DEFERRED_BYTES_MAX <= REPLICA_BACKLOG_BYTES_MAX
assert DEFERRED_BYTES_MAX <= FABRIC_CHUNK_BYTES_MAX
assert max(STORE_BATCH_BYTES_MAX, RECORD_BYTES_MAX) < FABRIC_MESSAGE_BYTES_MAX
assert READER_SOURCE_MS < RECOVERY_REQUEST_MS
# Snapshots
assert OBJECT_PART_BYTES <= OBJECT_WHOLE_BYTES_MAX <= SNAPSHOT_CHUNK_BYTES_MAX
assert SNAPSHOT_CHUNK_BYTES_MIN <= SNAPSHOT_CHUNK_BYTES_MAX <= 10_000 * OBJECT_PART_BYTES
assert SNAPSHOT_GRACE_MS <= SNAPSHOT_ORPHAN_MS
assert TRIM_DELAY_MS + 2 * VERIFY_DUE_CHECK_MS <= VERIFY_PASSING_MS
assert SNAPSHOT_PAUSE_MS < ROUTE_REQUEST_TIMEOUT_MS < SNAPSHOT_CUT_MS <= SNAPSHOT_KEEP_MS
# Failure detector. Two lost heartbeats do no harm. An isolated node resigns only after the others
# have declared it dead.
assert 2 <= FD_PORT_CLOSED_TICKS < FD_RESET_TICKS < FD_DEAD_TICKS
assert FD_DEAD_TICKS < FD_ISOLATED_TICKS < FD_SUSPECT_TICKS
# Connections between nodes. A chunk with its header and the messages before it fit into one frame,
# with 64 bytes for the fields around it.
assert FABRIC_FRAME_BYTES_TARGET + FABRIC_CHUNK_BYTES_MAX + 64 <= FABRIC_FRAME_BYTES_MAX
assert RECORD_BYTES_MAX < FABRIC_MESSAGE_BYTES_MAX < FABRIC_QUEUE_BYTES_MAX
assert WINDOW_BYTES_MAX <= FABRIC_QUEUE_BYTES_HIGH < FABRIC_QUEUE_BYTES_MAX
assert 3 * FABRIC_ADDRESS_MS < FABRIC_CONNECT_MS
assert FABRIC_NEW_MEMBER_GRACE_MS < FABRIC_REJECTED_ACTIVE_MS < FABRIC_REJECTED_LOG_INTERVAL_MS
# Leadership. A leader must stop acting before others can declare it dead. Three ticks are
# subtracted: its last heartbeat may be one tick old, the count may be one tick ahead, and one is a
# reserve.
assert FENCE_FRESH_MS <= FD_TICK_MS * (FD_RESET_TICKS - 3)
assert FENCE_FRESH_MS + DELIVERY_MS_MAX <= FD_TICK_MS * (FD_DEAD_TICKS - 3)
assert RELAY_ARRIVAL_MS_MAX + RELAY_PAUSE_MS_MAX + RELAY_DELIVERY_MS_MAX <= DELIVERY_MS_MAX
assert 2 * CONTROLLER_TICK_MS < NOMINATION_VALID_MS < NOMINATION_GRACE_MS
assert FD_TICK_MS * FD_DEAD_TICKS * 3 <= NOMINATION_GRACE_MS < CLAIM_TIMEOUT_MS
assert CUT_OFF_PAUSE_MS < CUT_OFF_RESIGN_MS
# Metadata quorum
assert METADATA_BYTES_MAX < METADATA_MESSAGE_BYTES_MAX
assert METADATA_TRY_MS < METADATA_CALL_MS
assert METADATA_WRITES_IN_FLIGHT_MAX * METADATA_VALUE_BYTES_MAX <= 2 * METADATA_ENTRIES_BYTES
assert 4 * METADATA_ENTRIES_BYTES + METADATA_IMPORT_BYTES_MAX + MIB < FABRIC_MESSAGE_BYTES_MAX
# Routing
assert ROUTE_INLINE_RESULT_MS < ROUTE_REQUEST_TIMEOUT_MS
# Invoker
assert ATTEMPTS_BUSY_SILENCE_MS_MIN < ATTEMPTS_BUSY_SILENCE_MS_MAX
assert min(UNSENT_BYTES_MAX, UNFINISHED_BYTES_MAX) > 2 * RECORD_BYTES_MAX
assert KEEP_ALIVE_INTERVAL_MS < 350_000  # NAT gateways drop connections that are idle for so long
assert 10 * CONNECT_NEXT_ADDRESS_MS < CONNECT_TIMEOUT_MS
assert 2 * STEPS_END_MS <= HAND_OVER_MS
assert STREAMS_BEFORE_SETTINGS_MAX <= STREAMS_PER_CONNECTION_MAX
assert REQUESTS_PER_CONNECTION_MAX + 2 * STREAMS_PER_CONNECTION_MAX < 4_096
assert RESETS_PER_CONNECTION_MAX + STREAMS_PER_CONNECTION_MAX < 256
assert IDENTITY_TOKEN_REUSED_S < IDENTITY_LEEWAY_S
assert FUNCTION_BODY_BYTES_MAX > FRAME_BYTES_MAX
# HTTP server and admin API
assert INGRESS_BUFFERED_BYTES_MAX > 2 * MESSAGE_BYTES_MAX
assert INSPECTION_BYTES_MAX < ADMIN_FORWARD_BYTES_MAX < FABRIC_MESSAGE_BYTES_MAX - MIB
assert STATE_SHOWN_BYTES_MAX < ADMIN_FORWARD_BYTES_MAX
# SQL queries
assert QUERY_CHUNK_BYTES < RESPONSE_PENDING_BYTES_HIGH < INGRESS_BUFFERED_BYTES_MAX
assert QUERY_CHUNK_BYTES < QUERY_REMOTE_CHUNK_BYTES_MAX < FABRIC_MESSAGE_BYTES_MAX
assert QUERY_CHUNK_MS < QUERY_TIMEOUT_MS <= QUERY_TIMEOUT_MS_MAX
assert QUERY_MEMORY_BYTES_MIN <= QUERY_MEMORY_BYTES <= QUERY_MEMORY_BYTES_MAX
assert QUERY_FLUSH_MS < QUERY_OPEN_MS <= QUERY_RETRY_TIMEOUT_MS < QUERY_TIMEOUT_MS
# Traces and checks
assert TRACE_SPANS_PER_BATCH_MAX <= TRACE_SPANS_WAITING_MAX
assert DISK_USED_WARNING_PERCENT < DISK_USED_CRITICAL_PERCENT
