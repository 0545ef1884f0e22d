"""Shared limits, timeouts and intervals, each with its reason, sorted by component.

A constant belongs here if users can run into it, ``apply`` reads it, an assertion relates it to
another, or several modules use it. All others are defined next to their code.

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
# A unique key. Only its hash is stored, so this merely bounds the work of computing that hash.
UNIQUE_KEY_BYTES_MAX = 1 * MIB
# A unique key that a client sends, percent-encoded. It has to leave room for the other headers.
UNIQUE_HEADER_BYTES_MAX = 60 * KIB
# Labels of one invocation. They are in its row, which is written again with each journal entry.
LABELS_MAX = 16
LABEL_NAME_CHARACTERS_MAX = 63
# Large enough for any email address.
LABEL_VALUE_BYTES_MAX = 256

# --- Process ------------------------------------------------------------------------------------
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

# --- Disk space ---------------------------------------------------------------------------------
# Fixed part of the disk reserve. The log gets a full-size file only if the reserve stays free.
DISK_FREE_BYTES_MIN = 64 * MIB
# Size of a file that is deleted when the disk is full. Its space lets tables be flushed, and
# flushed tables free log files.
DISK_RESERVE_BYTES = 16 * MIB
# How often a node compares its free space with the reserve, and looks for tables to compact.
DISK_CHECK_INTERVAL_MS = 1_000
# Tables are compacted if they exceed twice their live data by more than this.
COMPACTION_SLACK_BYTES = 1_000_000

# --- Partition tables ---------------------------------------------------------------------------
# Number of partitions: the defaults of a single node and of a cluster, and the most that can be
# configured. The default of a cluster divides evenly among 3, 4, 6 or 12 nodes. With 24, calls with
# a key would cost three nodes about 5 % more, because each batch in the log has fewer records.
PARTITIONS_SINGLE_NODE = 8
PARTITIONS_CLUSTER = 12
PARTITIONS_MAX = 4096
# A memtable of this size is flushed immediately. A busy node needs twice this size per partition
# more memory than an idle one.
MEMTABLE_FLUSH_BYTES = 768 * KIB
# At this size, applying records waits for the running flush. One record may exceed it.
MEMTABLE_BYTES_MAX = 2 * MEMTABLE_FLUSH_BYTES
# Longest key that usual builds of LMDB accept. Longer ones end in a hash (engine/tables/keys.py).
LMDB_KEY_BYTES_MAX = 511
# Address space of a new table file. It is doubled when it is full.
LMDB_MAP_BYTES_INITIAL = 256 * MIB

# --- Timers and retention -----------------------------------------------------------------------
# Timers that one log record fires. A million due at once must not block the event loop.
TIMERS_PER_RECORD_MAX = 64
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
# Size of the runs that one log record starts, unless a single schedule's runs are larger.
SCHEDULE_BYTES_PER_RECORD = 1 * MIB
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

# --- Gathered calls -----------------------------------------------------------------------------
# The maximum number and total size of the inputs in one batch.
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
# Unfinished invocations per source partition, unless `perdure.pending.max` is set.
SOURCE_PENDING_MAX = 100_000
# Reading stops when so many records of a part are parked: then it isn't the records.
SOURCE_PARKED_MAX = 1_000
# First and longest pause before a source is tried again.
SOURCE_RETRY_MS_INITIAL = 200
SOURCE_RETRY_MS_MAX = 10_000

# --- Messages between partitions ----------------------------------------------------------------
# A partition that lost records numbers its messages from the lost epoch times this number on. No
# partition sends as many messages within an epoch, and there is room for 2^24 epochs.
OUTBOX_ERA_COUNT = 1 << 40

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
# Invocations that one log record starts after a change of rules. Further ones follow in the next.
POOL_STARTS_PER_RECORD_MAX = 1_000
# Pools with waiting invocations that one log record looks at.
POOLS_PER_RECORD_MAX = 1_000
# Pause after such a record was rejected.
POOL_SCAN_RETRY_MS = 250

# --- Replication: the sequencer of a segment ----------------------------------------------------
# Records that are sent to replicas and not committed.
WINDOW_RECORDS_MAX = 1024
WINDOW_BYTES_MAX = 16 * MIB
# Records that one message carries to a replica, unless a single record is larger. Without this
# limit a message could carry everything that a returning replica has missed.
STORE_BATCH_BYTES_MAX = 1 * MIB
# Commits don't wait for deferred replicas. These get records in batches, in rounds or at this size.
DEFERRED_BYTES_MAX = 256 * KIB
# Committed records that are kept in memory for replicas that lack them. A replica further behind
# reads them from other replicas. The limits are small, because a node leads dozens of segments.
REPLICA_BACKLOG_BYTES_MAX = 8 * MIB
# A leader whose own disk takes longer than this for one group stops sending. Its tables are blocked
# as well, so another node should lead.
OWN_DISK_LAG_MS_MAX = 5_000
# Records of other nodes that wait in memory for this node's disk. Further ones are dropped: their
# leaders send them again, or other replicas have them.
REPLICA_STAGED_BYTES_MAX = 128 * MIB

# --- Replication: following and recovering a log ------------------------------------------------
# Timeout for reading records from a replica before another one is tried.
READER_SOURCE_MS = 500
# Recovery of a segment: timeout for one replica's response, and the pause between two rounds.
RECOVERY_REQUEST_MS = 5_000
RECOVERY_RETRY_MS = 500

# --- Trimming the log ---------------------------------------------------------------------------
# Records are trimmed this long after they became dispensable. A replica that was away for a short
# time still finds them.
TRIM_DELAY_MS = 600_000
# The shortest delay that can be configured. By then every leader knows of a newly assigned replica.
TRIM_NEW_REPLICA_MS = 10_000
# A dead replica prevents trimming up to this size of the log.
DEAD_REPLICA_LAG_BYTES_MAX = 16 * 1024 * MIB

# --- Verifying the log --------------------------------------------------------------------------
# How often replicas are polled while they catch up before a comparison.
VERIFY_POLL_MS = 50
# How often a node checks whether a comparison is due. One that lacked a replica is tried again.
VERIFY_DUE_CHECK_MS = 600_000
# Records that are in no log but in all tables are reported after this time. After a loss of power,
# replicas may have forgotten a trim, and the next one ends that.
VERIFY_PASSING_MS = 1_800_000


# --- Snapshots ----------------------------------------------------------------------------------
# A chunk of a snapshot is one object, and is held in memory while it is sent. Chunks grow with the
# snapshot, up to the maximum, so that their number stays near ``SNAPSHOT_CHUNKS_TARGET``.
SNAPSHOT_CHUNK_BYTES_MIN = 8 * MIB
SNAPSHOT_CHUNK_BYTES_MAX = 64 * MIB
SNAPSHOT_CHUNKS_TARGET = 1_024
# Chunks that are sent at once. Each needs memory for itself and its compressed form.
SNAPSHOT_TRANSFERS_MAX = 2
# Most snapshots of a partition that can be configured to be kept.
SNAPSHOTS_RETAINED_MAX = 1_000
# Timeout for flushing all partitions, so that their snapshots are of one moment.
SNAPSHOT_CUT_MS = 30_000
# Longest pause of a cluster's partitions for that moment.
SNAPSHOT_PAUSE_MS = 1_000
# How long a node keeps the state of that moment until it is asked to upload it.
SNAPSHOT_KEEP_MS = 60_000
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

# --- Object store -------------------------------------------------------------------------------
# Larger objects are uploaded in parts. S3 takes parts from 5 MiB on, and at most 10,000 of them.
OBJECT_WHOLE_BYTES_MAX = 16 * MIB
OBJECT_PART_BYTES = 8 * MIB

# --- Copying tables to another node -------------------------------------------------------------
# Rows and bytes of one chunk.
TABLES_CHUNK_ROWS = 4_096
TABLES_CHUNK_BYTES = 256 * 1024

# --- Failure detector ---------------------------------------------------------------------------
# Length of a tick. All other times of the failure detector are counted in ticks.
FD_TICK_MS = 250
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

# --- Connections between nodes ------------------------------------------------------------------
# Largest frame that is read from the network. Longer messages are sent in chunks.
FABRIC_FRAME_BYTES_MAX = 1 * MIB
FABRIC_CHUNK_BYTES_MAX = 512 * KIB
# Size up to which waiting messages are put into one frame. A few such frames keep a connection
# busy.
FABRIC_FRAME_BYTES_TARGET = 256 * KIB
# Largest message: any batch of log records of one segment fits.
FABRIC_MESSAGE_BYTES_MAX = RECORD_BYTES_MAX + 1 * MIB
# Requests wait while more than this is queued for a node.
FABRIC_QUEUE_BYTES_HIGH = 16 * MIB
# Beyond this, or if the node read nothing for so many ticks, its session is closed.
FABRIC_QUEUE_BYTES_MAX = 128 * MIB
FABRIC_STALL_TICKS_MAX = 10
# Timeout for opening a connection.
FABRIC_CONNECT_MS = 5_000
# Timeout for each address of a host name but the last one. A silent address must not use up the
# time.
FABRIC_ADDRESS_MS = 1_000
# Length of the cluster's secret. A shorter one can be guessed: 16 characters of base64 are 96 bits.
FABRIC_SECRET_BYTES_MIN = 16
FABRIC_SECRET_BYTES_MAX = 4 * KIB
# Nodes that refuse each other try again every two seconds. That is logged once per interval.
FABRIC_REJECTED_LOG_INTERVAL_MS = 60_000
# A refusal is shown as a current problem until this long after the last one.
FABRIC_REJECTED_ACTIVE_MS = 30_000
# Nodes may refuse a new member for this long before it is logged: their lists are updated by then.
FABRIC_NEW_MEMBER_GRACE_MS = 5_000

# --- Joining a cluster, and its registers -------------------------------------------------------
# Delay between attempts to reach members that are not running yet.
FORMATION_RETRY_MS = 300
# Initial interval at which a node logs that it is waiting for other members.
FORMATION_LOG_INTERVAL_MS = 5_000
# How often a node reads all registers. Notifications of changes may be lost.
REGISTER_REFRESH_MS = 10_000
# Pause after the metadata could not be reached.
REGISTER_RETRY_MS = 500
# Attempts to change a register while other nodes change it.
REGISTER_EDIT_ROUNDS_MAX = 16

# --- Hooks --------------------------------------------------------------------------------------
# Each event is compared with all hooks of its kind.
HOOKS_MAX = 100
HOOK_PATTERNS_MAX = 50
# A payload in an event. It is stored with the event, and receivers limit their requests.
HOOK_PAYLOAD_BYTES_MAX = 64 * KIB
# A receiver has to respond within this time.
HOOK_TIMEOUT_MS = 30_000
# Deliveries are retried for this long, with exponential backoff, and are then paused.
HOOK_RETRIES_MS_MAX = 3 * 24 * 3600 * 1000
HOOK_RETRY_MS = 500
HOOK_RETRY_INTERVAL_MS_MAX = 3600 * 1000
WEBHOOKS_MAX = 1_000
# Signed times of webhooks may be off by so much, in both directions. Recorded ones can't be sent
# again later.
WEBHOOK_AGE_MS_MAX = 5 * 60 * 1000

# --- Leadership of partitions -------------------------------------------------------------------
# How long a controller's nomination of a leader is valid.
NOMINATION_VALID_MS = 5_000
# Without a nomination for this long, replicas claim the leadership themselves.
NOMINATION_GRACE_MS = 6_000
# A claim that has led to no segment by then has failed. It is also how long a leader may fail to
# report that it leads.
CLAIM_TIMEOUT_MS = 10_000
# Timeout for handing over a leadership.
HAND_OVER_MS = 10_000
# Before that, running steps may end for so long, because the next leader runs them again. Meanwhile
# no other invocation of the partition starts.
STEPS_END_MS = 1_000
# A leader that can't commit or is isolated starts no attempts after the first time, and resigns
# after the second.
CUT_OFF_PAUSE_MS = 5_000
CUT_OFF_RESIGN_MS = 15_000
# Attempts start only if leadership was confirmed within this time. A process that was paused for
# longer may have a successor.
FENCE_FRESH_MS = 750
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
# A replica is replaced after its node has been dead for this long. Most nodes return earlier.
REPLICA_REPAIR_MS = 5 * 60 * 1000
# A replica may become leader only if it lacks fewer records than this.
REPLICA_LAG_RECORDS_MAX = 1_000

# --- Metadata quorum ----------------------------------------------------------------------------
# Maximum size of a register's value.
METADATA_VALUE_BYTES_MAX = 1 * MIB
# All registers together. The thread that writes a snapshot of them also sends heartbeats.
METADATA_BYTES_MAX = 64 * MIB
# Registers that one import takes, together.
METADATA_IMPORT_BYTES_MAX = 16 * MIB
# Members of the quorum. More of them would make writes slow.
METADATA_MEMBERS_MAX = 5
# Initial size of a member's log file. A full file is rewritten, and enlarged if necessary.
METADATA_JOURNAL_BYTES = 4 * MIB
# Size of the log entries after a snapshot that causes the next one.
METADATA_ENTRIES_BYTES = 4 * MIB
# Concurrent writes of a member. One message carries all that a peer hasn't acknowledged.
METADATA_WRITES_IN_FLIGHT_MAX = 8
# Largest message between a node and a member.
METADATA_MESSAGE_BYTES_MAX = 96 * MIB
# One attempt of a member to commit, and the pause before the next attempt.
METADATA_TRY_MS = 1_000
METADATA_PAUSE_MS = 50
# Timeout of a whole call: enough for an election and another attempt.
METADATA_CALL_MS = 8_000
# How long a watch waits for changes before it is renewed.
METADATA_WATCH_MS = 10_000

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
# Pauses between attempts.
ROUTE_RETRY_MS_INITIAL = 20
ROUTE_RETRY_MS_MAX = 250

# --- Invoker: attempts --------------------------------------------------------------------------
# Invocations that one partition runs at once.
CONCURRENT_INVOCATIONS_MAX = 1_000
# A journal of this length draws a warning: each replay costs about 0.3 s of CPU.
LONG_JOURNAL_ENTRIES = 10_000
# An attempt that is silent for this long waits for something and doesn't count as busy. The time
# depends on how fast the service responds, within these bounds. By the upper bound, 1,280 attempts
# a second can start at any service.
ATTEMPTS_BUSY_SILENCE_MS_MIN = 10
ATTEMPTS_BUSY_SILENCE_MS_MAX = 100
# State of an object that is sent at the start of an attempt. The service fetches the rest.
EAGER_STATE_BYTES_MAX = MESSAGE_BYTES_MAX
# Events are shown to people: the latest of an invocation, with texts that fit a screen, and with
# awaited futures of at most so many nodes and leaves.
EVENTS_PER_INVOCATION_MAX = 100
EVENT_TEXT_CHARACTERS_MAX = 8 * KIB
EVENT_AWAITED_MAX = 256
# The history of a step or handler holds its first attempt and the latest ones, so many in total.
# `apply` reads this, so a change needs a new apply version.
RECORDED_ATTEMPTS_MAX = 10
# The log lines that a failure may carry. A worker holds as many for each running attempt.
FAILURE_LOG_LINES_MAX = 200
FAILURE_LOG_BYTES_MAX = 8 * KIB
# A suspended invocation watches at most this many results of one "all of these" combinator, because
# each result rewrites its row. `apply` reads this, so a change needs a new apply version.
WATCHED_RESULTS_MAX = 1_000
# A template's value that a caller with a codec sends in a header. Several must fit in a request.
INPUT_VALUE_CHARACTERS_MAX = 512
# Nesting of combinators in a future. Parsers of protobuf refuse more than 100 nested messages.
FUTURE_DEPTH_MAX = 90

# --- Invoker: memory for requests and responses -------------------------------------------------
# Sending a journal pauses while a stream has this much unsent data.
STREAM_PENDING_BYTES_HIGH = 256 * KIB
# With this much unsent data for one service, no further attempts start there. Otherwise a service
# that hangs would be sent the inputs of all running invocations.
UNSENT_BYTES_MAX = 128 * MIB
# Reading from a connection pauses while this much received data is not in the log yet.
RECEIVE_PENDING_BYTES_HIGH = 4 * MIB
# Incomplete messages of all attempts of a node. Beyond it, an attempt that receives more data is
# aborted and retried later. The oldest one goes on.
UNFINISHED_BYTES_MAX = 256 * MIB

# --- Invoker: connections to services -----------------------------------------------------------
# Timeout for opening a connection to a service.
CONNECT_TIMEOUT_MS = 10_000
# If an address of a host is silent for this long, the next one is tried as well (RFC 8305).
CONNECT_NEXT_ADDRESS_MS = 250
# Defaults: how often a connection with open requests is tested by a ping, and the time to respond.
# TCP keep-alive uses them too, for servers and clients.
KEEP_ALIVE_INTERVAL_MS = 40_000
KEEP_ALIVE_TIMEOUT_MS = 20_000
# Maximum number of concurrent streams on one connection.
STREAMS_PER_CONNECTION_MAX = 128
# Concurrent streams until the service has sent its own limit. The HTTP/2 standard recommends a
# limit of at least 100. Some servers (hypercorn) close the connection if they get more than their
# limit.
STREAMS_BEFORE_SETTINGS_MAX = 100
# A connection is replaced after this many requests or resets. Some HTTP/2 libraries close it after
# 4,096 streams or 256 resets, and would abort the running requests.
REQUESTS_PER_CONNECTION_MAX = 3_000
RESETS_PER_CONNECTION_MAX = 100
# What a version of a program has begun waits for so long for a process that was lost. Then the
# newest version continues it.
CONNECTED_RETURN_MS = 30_000
# A new leader waits this long for workers to claim steps that were too young to be recorded.
CLAIMS_WAIT_MS = 1_000
# How often a node checks on a missing worker that owns steps.
WORKER_POLL_MS = 100
# Workers that a node remembers after they have disconnected.
DEPARTED_WORKERS_MAX = 10_000
# A worker that has no work left, or whose grace period is over, is killed after this time. That is
# enough to close its resources and flush its traces.
HANDLER_EXIT_MS = 10_000
# Time for a worker's replacement to get ready. Some programs load a large model first.
HANDLER_READY_MS = 300_000
HANDLER_READY_MS_MAX = 3_600_000
# A stop signal within this time of the first is a duplicate: some process managers send two.
REPEATED_SIGNAL_MS = 1_000
# Maximum number of workers that one supervisor runs.
HANDLER_PROCESSES_MAX = 64
# What an HTTP/2 peer may send ahead, on a stream and on a connection. No more can arrive per round
# trip.
STREAM_WINDOW_BYTES = 2 * MIB
CONNECTION_WINDOW_BYTES = 5 * MIB
# Pause before a stream is asked again whether it may send what flow control held back.
RESUME_RETRY_MS = 10

# --- Bulk sends ---------------------------------------------------------------------------------
# Inputs in one request. The event loop handles them without a break, in about 20 ms.
BULK_SEND_INPUTS_MAX = 500
# The body of one request. Large inputs gain nothing from sharing one, and base64 inflates them.
BULK_SEND_BYTES_MAX = 2 * MIB

# --- Python SDK ---------------------------------------------------------------------------------
# Default timeout of client requests that don't wait for a result. It outlasts a failover.
CLIENT_TIMEOUT_MS = ROUTE_TIMEOUT_MS + 5_000
# Plain functions that run as steps at the same time.
STEP_THREADS_MAX = 64
# Attempts of one handler that a worker offers to take in one answer, even if it has no limit.
FREE_SLOTS_MAX = 256
# How long a worker holds a request for free slots while it has none.
SLOTS_POLL_MS = 1_000
# Steps that Django's workers on one machine run at once. PostgreSQL allows 100 connections.
DJANGO_CONCURRENCY_MAX = 64
# Encoded arguments or return value of a Django task. The rest is for what is stored around them.
DJANGO_VALUE_BYTES_MAX = MESSAGE_BYTES_MAX - 64 * KIB
# Nesting of such a value. Workers copy it recursively, within Python's limit of 1,000 frames.
DJANGO_VALUE_DEPTH_MAX = 200
# Steps with process=True that a worker runs at the same time. Others wait for their turn.
STEP_PROCESSES_MAX = 64
# How long such a process may take to exit once it has sent its result, or has been killed.
STEP_PROCESS_EXIT_MS = 5_000
# Steps of an invocation that run at the same time. Others wait for their turn. Each may need a
# connection, and a process often has no more than a thousand.
STEPS_AT_ONCE_MAX = 256
# A handler that has recorded so much waits until it is sent. Results of steps are always sent.
HANDLER_UNSENT_BYTES_HIGH = 256 * KIB
# Items of an iterator that a step gets. The handler reads all of them first.
STEP_ITEMS_MAX = 1_000_000
# If nothing else goes on in an invocation, the server waits for a later try of a step than this.
STEP_WAIT_MS = 1_000
# A stopping service waits so long for its running steps.
STEP_GRACE_MS = 30_000
# A cancelled step that hasn't ended after this long is abandoned, because a later step may be what
# would unblock it. Steps can set their own `stop_grace`, up to the maximum.
STOP_GRACE_MS = 30_000
STOP_GRACE_MS_MAX = 600_000
# A command that starts a step waits this long for the next command, to share its log record. The
# journal can therefore understate a step's duration by this much.
RUN_HOLD_MS = 50
# A step's owner is written to the log once the step has run this long, so short steps cost nothing.
STEP_LASTING_MS = 1_000
# After this many failures, hooks and metrics report an invocation. Most errors clear up sooner.
PERSISTENT_FAILURES = 3
# Progress is sent at most this often per invocation. Each report is a record in the log.
STEP_PROGRESS_MS = 1_000
# Progress is stored in the invocation's row, which is rewritten with every journal entry.
STEP_PROGRESS_BYTES_MAX = 1_024
# The encoded value of a propagated context variable. Many proxies refuse requests with
# 8 KiB of headers, and every call that inherits the value stores a copy.
CONTEXT_VALUE_BYTES_MAX = 2 * KIB
# Handlers without ``await`` that run at the same time.
HANDLER_THREADS_MAX = 256

# --- Invoker: discovery and signed requests -----------------------------------------------------
# Response of a service to discovery. With JSON schemas of hundreds of handlers it is far smaller.
MANIFEST_BYTES_MAX = 16 * MIB
# The token of a signed request is valid from this long before to this long after its signing.
# Clocks may differ by that, less the time for which a token is used again.
IDENTITY_LEEWAY_S = 60
IDENTITY_TOKEN_REUSED_S = 20
# Any other file that a user writes. Thousands of schedules or trusted certificates fit.
TEXT_FILE_BYTES_MAX = 64 * MIB

# --- Invoker: AWS Lambda ------------------------------------------------------------------------
# Concurrent calls. Each needs a thread while the function runs.
FUNCTION_CALLS_MAX = 128
# Uncompressed body of a request or response. AWS itself limits the body that is sent to 6 MB.
FUNCTION_BODY_BYTES_MAX = 128 * MIB

# --- HTTP server --------------------------------------------------------------------------------
# Head of a request or response. It is parsed before the client is authenticated, and HTTP libraries
# have similar limits.
HEADER_LIST_BYTES_MAX = 64 * KIB
# Concurrent connections. Linux allows a process far more, but they would need too much memory.
SERVER_CONNECTIONS_MAX = 16_384
# Request bodies that are being received, together. Beyond it, requests get status 503. Responses
# may take as much again. Beyond that, the clients that read slowest are disconnected.
INGRESS_BUFFERED_BYTES_MAX = 256 * MIB
# A connection without requests is closed after this time, unless a setting says otherwise. Load
# balancers keep theirs for up to 600 s. If the server closes first, a request may cross the close.
SERVER_IDLE_MS = 620_000
# When the node stops, connections without requests stay open for this long: a request may be on its
# way. A load balancer uses each of its connections more often than that, or hardly at all.
LAST_REQUEST_MS = 1_000
# A streamed response pauses while the client has this much left to read.
RESPONSE_PENDING_BYTES_HIGH = 256 * KIB

# --- Ingress ------------------------------------------------------------------------------------
# Longest delay of a call. A longer one is a mistake, and its date would need five digits of a year.
DELAY_MS_MAX = 36_500 * 24 * 3600 * 1000

# --- Admin API ----------------------------------------------------------------------------------
# Request body. Admin requests are small documents.
ADMIN_BODY_BYTES_MAX = 2 * MIB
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
# Largest journal that a worker replays for inspection. It is sent in a single request.
INSPECTED_JOURNAL_BYTES_MAX = 32 * MIB
# How long such a replay may take, which is enough for tens of thousands of steps, and how long the
# node waits for the worker.
INSPECTION_REPLAY_MS = 20_000
INSPECTION_WAIT_MS = 24_000
# Replays that one worker runs concurrently, and starts per minute.
INSPECTION_REPLAYS_MAX = 2
INSPECTION_REPLAYS_PER_MINUTE_MAX = 60
# Memory that a replay may allocate, in addition to what it shares with its worker.
INSPECTION_REPLAY_MEMORY_BYTES_MAX = 2048 * MIB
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
# Maximum number of ids that a job can be started with.
JOB_IDS_MAX = 10_000
# Maximum number of concurrent jobs per node.
JOBS_RUNNING_MAX = 4

# A scrub rewrites all tables, so the erasures of a day share one.
SCRUB_DELAY_MS = 24 * 3_600_000
# Longest pause between two checks of a scrub that waits for snapshots.
SCRUB_PAUSE_MS_MAX = 300_000
# For this long after a forced erasure, nodes replace snapshots and skip the log's trim delay.
SCRUB_URGENT_MS = 3_600_000
# Views that users of the web UI share.
SHARED_VIEWS_MAX = 200
SHARED_VIEW_CHARACTERS_MAX = 4_096
# Number of slowest invocations that a handler's history lists.
HISTORY_SLOWEST_COUNT = 10
# The journals of a sample of invocations are read, up to this length, to see how they spent their
# time.
HISTORY_ENTRIES_MAX = 500
# Maximum number of pages that watch a node.
WATCH_STREAMS_MAX = 64
# State of one object in a response. If there is more, the largest values are left out.
STATE_SHOWN_BYTES_MAX = 8 * MIB
# Maximum size of the response to a forwarded request.
ADMIN_FORWARD_BYTES_MAX = 32 * MIB

# --- Access: API keys and doors -----------------------------------------------------------------
# All keys are in one register, which can have METADATA_VALUE_BYTES_MAX.
API_KEYS_MAX = 2_000
# Services, handlers or prefixes of object keys in one grant. Each request of the key compares them.
GRANT_PATTERNS_MAX = 64
# Letters of a key's name. Responses, log lines and registers repeat it.
API_KEY_NAME_MAX = 64
# Keys that expire within this time are a finding, so that they are rolled before.
API_KEY_EXPIRES_SOON_MS = 14 * 86_400_000
# A browser stays signed in for a working day.
SESSION_MS = 12 * 3_600_000
# An access file: far more than its keys need.
ACCESS_FILE_BYTES_MAX = 4 * MIB

# --- Access: tokens of other issuers ------------------------------------------------------------
# Timeout for fetching an issuer's two documents.
ISSUER_TIMEOUT_MS = 10_000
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

# --- Access: sign-in of browsers at an issuer ---------------------------------------------------
# Time to sign in at the page of the issuer.
SIGN_IN_MS = 10 * 60_000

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
# How long a statement waits for a flush of the tables. After that, it reads what was flushed
# before.
QUERY_FLUSH_MS = 5_000
# When a leader changes, a statement without results so far is restarted, for this long at most.
QUERY_RETRY_TIMEOUT_MS = 10_000
# Timeout for another node to prepare a scan. It flushes its tables first.
QUERY_OPEN_MS = 2 * QUERY_FLUSH_MS
# Rows are sent between nodes in chunks of this size. One row may be as large as two log records.
QUERY_REMOTE_CHUNK_BYTES_MAX = 1 * MIB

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
# How long a worker may take before another one is woken.
SUBSCRIPTION_LEASE_MS = 30_000
SUBSCRIPTION_LEASE_MS_MIN = 1_000
SUBSCRIPTION_LEASE_MS_MAX = 600_000
# Pauses after a worker couldn't be woken: they double up to a minute.
SUBSCRIPTION_RETRY_MS = 1_000
SUBSCRIPTION_RETRY_MS_MAX = 60_000
# Subscriptions that follow streams of a partition. Each new stream is compared with all of them.
STREAM_FOLLOWERS_MAX = 10_000

# --- Traces -------------------------------------------------------------------------------------
# Finished spans that wait to be sent. Beyond it, the oldest are dropped.
TRACE_SPANS_WAITING_MAX = 8_192
TRACE_SPANS_PER_BATCH_MAX = 512
# Timeout for sending a batch. A stopping node waits about as long for a collector.
TRACE_EXPORT_MS = 2_000

# --- Worker processes ---------------------------------------------------------------------------
# Workers of one machine, and ports that are reserved for each: its own, for other nodes, and for
# its metadata.
ENGINE_PROCESSES_MAX = 64
PORTS_PER_ENGINE_PROCESS = 10
# Time for a worker to stop, in addition to the setting ``shutdown-timeout``.
ENGINE_STOP_MS = 30_000

# --- perdure doctor: thresholds for warnings ----------------------------------------------------
# Used part of the disk with the data directory. There is no warning while this much space is free.
DISK_USED_WARNING_PERCENT = 80
DISK_USED_CRITICAL_PERCENT = 95
DISK_FREE_AMPLE_BYTES = 10 * 1024**3
# Days until a certificate expires.
CERTIFICATE_EXPIRY_DAYS = 14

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
assert INSPECTED_JOURNAL_BYTES_MAX <= ADMIN_FORWARD_BYTES_MAX <= FRAME_BYTES_MAX
assert INSPECTION_REPLAY_MS < INSPECTION_WAIT_MS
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
