# Prometheus alert rules for perdure. Add this file to rule_files. `severity: page` needs immediate attention,
# while `warn` can wait until the next working day. `perdure cluster status` and `perdure doctor` show the
# problem and what to do next. See docs/monitoring.md and docs/troubleshooting.md.
groups:
  - name: perdure
    rules:
      - alert: PerdureNodeDown
        expr: up{job="perdure"} == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          description: "Start the node. If its log doesn't show why it exited, check the system log for out-of-memory kills. Error LOG0007 means that the metadata was rolled back: restore its newest copy, never an older one."
      - alert: PerdureClusterMissing
        # A target that has left service discovery has no `up` series, so PerdureNodeDown misses it.
        expr: max by (cluster_name) (last_over_time(perdure_build_info[6h])) unless max by (cluster_name) (perdure_build_info)
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "no node of {{ $labels.cluster_name }} is reporting metrics"
          description: "Check that its nodes are running, and that Prometheus lists them as targets. If the cluster was removed on purpose, silence this alert. It ends six hours after the last scrape, even if the cluster is still missing."
      - alert: PerdureNodeKeepsRestarting
        expr: changes(perdure_node_generation[30m]) > 3
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.node_name }} has restarted more than three times in 30 minutes"
          description: "Check the node's log to see why it exited. A process that is killed logs nothing, so also look for out-of-memory kills and failed liveness probes."
      - alert: PerdurePartitionHalted
        expr: perdure_partitions_halted > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.node_name }} halted because their data is inconsistent"
          description: "Keep the data directory, report the error, and restart the node."
      - alert: PerdureDiskFull
        expr: perdure_wal_is_full > 0
        labels: { severity: page }
        annotations:
          summary: "the disk of {{ $labels.node_name }} is full, and the node is rejecting writes"
          description: "Purge completed invocations, or free some disk space. The node then resumes automatically."
      - alert: PerdureServiceWithoutProcess
        expr: perdure_service_waiting_invocations > 0 and perdure_service_processes == 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} calls to {{ $labels.service }} are waiting on {{ $labels.node_name }}, which has no worker for it"
          description: "Start the program, or check its log to see why it can't start or connect. `perdure deployments list` shows which workers are connected. If the service was renamed or removed, deploy it again until its calls have finished, or kill them."
      - alert: PerdureBacklogGrowing
        # The backlog either grows steadily, or is above its recent low point while that low point rises. Each window
        # of 75 minutes contains the low point before an hourly batch, even a late one. A single bulk send meets either
        # condition for little longer than it takes to send, and at different times, so it doesn't last for `for`.
        expr: >-
          sum by (cluster_name, service) (perdure_service_waiting_invocations) > 100
          and (sum by (cluster_name, service) (delta(perdure_service_waiting_invocations[10m])) > 0
          or sum by (cluster_name, service) (perdure_service_waiting_invocations)
          > (min_over_time(sum by (cluster_name, service) (perdure_service_waiting_invocations)[75m:])
          > min_over_time(sum by (cluster_name, service) (perdure_service_waiting_invocations)[75m:] offset 75m)))
        for: 1h
        labels: { severity: warn }
        annotations:
          summary: "{{ $value }} calls to {{ $labels.service }} in {{ $labels.cluster_name }} are waiting for a worker, and the backlog has been growing for at least an hour"
          description: "Calls are arriving faster than the workers finish them. Add workers, raise their concurrency, or check whether the handlers have become slower."
      - alert: PerdureWorkerFrozen
        expr: max by (cluster_name) (perdure_worker_problems{problem="frozen"}) > 0
        for: 2m
        labels: { severity: warn }
        annotations:
          summary: "{{ $value }} workers of {{ $labels.cluster_name }} aren't answering pings"
          description: "`perdure cluster status` lists the workers. Look for code that blocks the event loop, for example with py-spy, or kill them."
      - alert: PerdureWorkerCrashLoop
        expr: max by (cluster_name) (perdure_worker_problems{problem="crash_loop"}) > 0
        for: 3m
        labels: { severity: warn }
        annotations:
          summary: "{{ $value }} workers of {{ $labels.cluster_name }} keep crashing"
          description: "`perdure cluster status` lists the workers. Check their output for a traceback, and the system log for out-of-memory kills."
      - alert: PerdureStepsAbandoned
        expr: max by (cluster_name) (perdure_worker_problems{problem="abandoned_steps"}) > 0
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: "{{ $value }} workers of {{ $labels.cluster_name }} are still running steps that were told to stop"
          description: "`perdure cluster status` lists the steps. Make them check for cancellation, or run them in a process. Restart workers that aren't supervised."
      - alert: PerdureWorkerSlotsBlocked
        expr: max by (cluster_name) (perdure_worker_problems{problem="blocked_slots"}) > 0
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: "{{ $value }} workers of {{ $labels.cluster_name }} have all their slots held by steps that wait for other invocations"
          description: "`perdure cluster status` lists the steps. Make those calls from the handler. To break a deadlock now, cancel the invocations of those steps."
      - alert: PerdureWorkStalled
        expr: max by (cluster_name, kind) (perdure_stalled_queues) > 0
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: "work in {{ $labels.cluster_name }} is due, but its queue ({{ $labels.kind }}) has stopped moving"
          description: "`perdure cluster status` shows the queue, and the invocation and step that block it."
      - alert: PerdureStickyHostMissing
        expr: max by (cluster_name) (perdure_worker_problems{problem="missing_host"}) > 0
        for: 10m
        labels: { severity: warn }
        annotations:
          summary: "sticky invocations in {{ $labels.cluster_name }} are waiting for {{ $value }} hosts that have no worker"
          description: "`perdure cluster status` lists the hosts. Start a worker there, or move the invocations to another host."
      - alert: PerdureNewVersionFailing
        expr: max by (cluster_name, program, version) (perdure_version_failing_handlers) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "version {{ $labels.version }} in {{ $labels.cluster_name }} fails clearly more often than the last good one"
          description: "`perdure cluster status` shows the handlers. Deploy a fix, or run `perdure rollback`."
      # A task's series appear with its first runs already counted, which `increase` would miss. Its handler's
      # series are always present, so a task that has fewer samples has started from zero within the range.
      - record: task:perdure_django_tasks:increase15m
        expr: >-
          (perdure_django_tasks_total and count_over_time(perdure_django_tasks_total[15m])
          < ignoring (task) group_left count_over_time(perdure_invocations_total[15m]))
          or increase(perdure_django_tasks_total[15m])
      - record: task:perdure_django_task_unawaited_rejections:increase15m
        expr: >-
          (perdure_django_task_unawaited_rejections_total and count_over_time(perdure_django_task_unawaited_rejections_total[15m])
          < ignoring (task) group_left count_over_time(perdure_unawaited_rejections_total[15m]))
          or increase(perdure_django_task_unawaited_rejections_total[15m])
      - alert: PerdureFailureRateHigh
        # Django's tasks share a handler, which is reported only if none of its tasks is.
        expr: >-
          (sum by (cluster_name, service, handler, task) (task:perdure_django_tasks:increase15m{outcome=~"failed|timed_out"})
          / sum by (cluster_name, service, handler, task) (task:perdure_django_tasks:increase15m) > 0.05
          and sum by (cluster_name, service, handler, task) (task:perdure_django_tasks:increase15m{outcome=~"failed|timed_out"}) >= 5)
          or on (cluster_name, service, handler)
          (sum by (cluster_name, service, handler) (increase(perdure_invocations_total{outcome=~"failed|timed_out"}[15m]))
          / sum by (cluster_name, service, handler) (increase(perdure_invocations_total[15m])) > 0.05
          and sum by (cluster_name, service, handler) (increase(perdure_invocations_total{outcome=~"failed|timed_out"}[15m])) >= 5)
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the invocations of {{ $labels.service }}/{{ $labels.handler }}{{ with $labels.task }} ({{ . }}){{ end }} in {{ $labels.cluster_name }} have failed or missed their deadline in the last 15 minutes"
          description: "These invocations have ended, and won't be retried. `perdure invocations list --status failed` lists those that are retained, and `perdure invocations describe ID` shows the error."
      - alert: PerdureRejectionRateHigh
        expr: >-
          (sum by (cluster_name, service, handler, task) (task:perdure_django_task_unawaited_rejections:increase15m)
          / sum by (cluster_name, service, handler, task) (task:perdure_django_tasks:increase15m) > 0.9
          and sum by (cluster_name, service, handler, task) (task:perdure_django_task_unawaited_rejections:increase15m) >= 5)
          or on (cluster_name, service, handler)
          (sum by (cluster_name, service, handler) (increase(perdure_unawaited_rejections_total[15m]))
          / sum by (cluster_name, service, handler) (increase(perdure_invocations_total[15m])) > 0.9
          and sum by (cluster_name, service, handler) (increase(perdure_unawaited_rejections_total[15m])) >= 5)
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the invocations of {{ $labels.service }}/{{ $labels.handler }}{{ with $labels.task }} ({{ . }}){{ end }} in {{ $labels.cluster_name }} have ended with a 4xx error that no caller was waiting for in the last 15 minutes"
          description: "These invocations won't be retried. Check for input that the handler no longer accepts, or for expired credentials. The nodes log the errors as invocation.failed, and `perdure invocations list --status failed` lists the invocations that are retained."
      - alert: PerdureInvocationsKeepFailing
        expr: sum by (cluster_name) (perdure_invoker_failing) > 0
        for: 10m
        labels: { severity: warn }
        annotations:
          summary: "{{ $value }} invocations in {{ $labels.cluster_name }} keep failing and are being retried"
          description: "`perdure invocations list --status backing-off` shows the errors. Check the systems that the failing steps call. Retries continue automatically."
      - alert: PerdureInvocationsPaused
        expr: sum by (cluster_name) (perdure_invocations_paused) > 0
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "{{ $value }} invocations in {{ $labels.cluster_name }} are paused until someone resumes them"
          description: "`perdure invocations list --status paused` lists them. Fix the cause and run `perdure invocations resume ID`, or cancel them."
      - alert: PerdureSagaIncomplete
        expr: sum by (cluster_name) (increase(perdure_incomplete_sagas_total[1h])) > 0
        labels: { severity: warn }
        annotations:
          summary: "compensations in {{ $labels.cluster_name }} have failed or were skipped in the last hour"
          description: "Run `perdure invocations list --saga incomplete`. `perdure invocations describe ID` shows what is left to undo."
      - alert: PerdureCodeDoesNotFit
        expr: sum by (node_name) (perdure_invoker_misfits) > 0
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: "{{ $value }} invocations on {{ $labels.node_name }} are waiting for code that is compatible with their journal"
          description: "`perdure doctor` shows the mismatched step and its source line. Deploy a compatible version, such as the previous one."
      - alert: PerdureCertificateExpires
        expr: perdure_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.setting }} of {{ $labels.node_name }} expires in {{ $value | humanizeDuration }}"
          description: "Renew the certificate. Nodes reload changed files without a restart."
      - alert: PerdureCertificateExpired
        expr: perdure_certificate_expiry_timestamp_seconds - time() < 86400
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.setting }} of {{ $labels.node_name }} has expired, or expires within a day"
          description: "Renew the certificate now. Once it expires, the node can't reconnect to the other nodes."
      - alert: PerdureSyncSlow
        expr: perdure_wal_sync_seconds > 0.05
        for: 10m
        labels: { severity: warn }
        annotations:
          summary: "syncing the log of {{ $labels.node_name }} to disk takes {{ $value | humanizeDuration }}"
          description: "Each durable step waits for one or two syncs. Check the disk."
      - alert: PerdureCommitSlow
        # Quantiles don't age on a quiet node. If a tenth of the recent commits are that slow too, their mean exceeds 0.05.
        expr: perdure_log_commit_seconds{quantile="0.9"} > 0.5 and ignoring (quantile) rate(perdure_log_commit_seconds_sum[5m]) / rate(perdure_log_commit_seconds_count[5m]) > 0.05
        for: 10m
        labels: { severity: warn }
        annotations:
          summary: "commits on {{ $labels.node_name }} take {{ $value | humanizeDuration }} at the 90th percentile"
          description: "Compare perdure_wal_sync_seconds across all nodes, and check the network between them."
      - alert: PerdureLogBackedUp
        expr: perdure_log_waiting_proposals > 0
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: "proposals are waiting for earlier records of partition {{ $labels.partition }} to be committed"
          description: "Requests are arriving faster than the log can store them. Check the disks, and whether enough nodes store the log."
      - alert: PerdureApplyBehind
        expr: perdure_partition_backlog_records > 10000
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: "partition {{ $labels.partition }} on {{ $labels.node_name }} has {{ $value }} committed records that have not been applied"
          description: "Check the CPU and the disk of the node."
      - alert: PerdureSnapshotsUnsound
        expr: perdure_snapshots_is_sound == 0
        for: 10m
        labels: { severity: warn }
        annotations:
          summary: "the object store of {{ $labels.node_name }} can't be reached, or failed its self-test"
          description: "Until this is fixed, the log is not trimmed after snapshots. `perdure doctor` shows the cause."
      - alert: PerdureBackupBehind
        expr: perdure_snapshots_backup_lag_seconds > 300
        labels: { severity: warn }
        annotations:
          summary: "the backup of {{ $labels.node_name }} is {{ $value | humanizeDuration }} behind"
          description: "Newer changes exist only on local disks. `perdure doctor` shows the cause."
      - alert: PerdureSnapshotsOld
        # Three intervals, or six hours if sets aren't taken periodically.
        expr: max by (cluster_name) (perdure_snapshots_set_lag_seconds) > max by (cluster_name) (3 * perdure_snapshots_interval_seconds > 0 or perdure_snapshots_interval_seconds + 6 * 3600)
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: "the newest snapshots of {{ $labels.cluster_name }} are {{ $value | humanizeDuration }} behind"
          description: "Only continuous backup, if it is working, has the changes of that period. Look for snapshots.failed in the logs."
      - alert: PerdureSnapshotsLowOnDisk
        expr: perdure_disk_snapshot_shortfall_bytes > 0
        for: 15m
        labels: { severity: warn }
        annotations:
          summary: "the local disk of {{ $labels.node_name }} is running out of space for snapshot sets"
          description: "Enlarge the volume or purge completed invocations, to free at least {{ $value | humanize1024 }}B. Sets fail once a copy of the largest partition no longer fits."
  - name: perdure-cluster
    rules:
      - alert: PerdureClusterCritical
        expr: max by (cluster_name) (perdure_cluster_problems{severity="critical"}) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "part of {{ $labels.cluster_name }} is unavailable, or can't fail over"
          description: "`perdure cluster status` shows the problem and what to do next."
      - alert: PerdureClusterWarning
        expr: max by (cluster_name) (perdure_cluster_problems{severity="warning"}) > 0
        for: 15m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.cluster_name }} has reduced fault tolerance, or a source, hook, schedule or other component is failing"
          description: "`perdure cluster status` shows the problem and what to do next."
      - alert: PerdureZoneOrHostDown
        # Nodes that are cut off see everything else as down, so at least half of the nodes must agree.
        expr: avg by (cluster_name, level, domain) (perdure_cluster_domain_is_down) >= 0.5
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.level }} {{ $labels.domain }} of {{ $labels.cluster_name }} is down or unreachable"
          description: "Start its nodes, or repair the network. If it is one of only two zones, writes are blocked: see `perdure cluster status`."
      - alert: PerdureDataInOneZoneOrHost
        expr: max by (cluster_name, level, domain) (perdure_cluster_domain_risk{impact="data_loss"}) > 0
        for: 10m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.cluster_name }} could lose data if {{ $labels.level }} {{ $labels.domain }} were lost"
          description: "`perdure cluster status` lists the partitions and what to do next."
      - alert: PerdureSinglePointOfFailure
        expr: max by (cluster_name, level, domain) (perdure_cluster_domain_risk{impact="outage"}) > 0
        for: 15m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.cluster_name }} would stop if {{ $labels.level }} {{ $labels.domain }} were lost"
          description: "`perdure cluster status` shows what to do next. With exactly two zones, this alert always fires: add a third zone, or silence it."
      - alert: PerdurePartitionWithoutLeader
        expr: min by (cluster_name) (perdure_cluster_partitions_without_leader) > 0
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.cluster_name }} have no leader"
          description: "Start the missing nodes. perdure_cluster_partitions_waiting shows why a log can't be recovered."
      - alert: PerdureRecoveryWaiting
        expr: sum by (cluster_name, reason) (perdure_cluster_partitions_waiting) > 0
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} logs of {{ $labels.cluster_name }} can't be recovered: {{ $labels.reason }}"
          description: "Start the nodes listed in the log.recovery.waiting event, with their original disks. No acknowledged data is lost in the meantime."
      - alert: PerdurePartitionBroken
        expr: perdure_cluster_partitions_broken > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} partition replicas on {{ $labels.node_name }} are broken"
          description: "Keep the data directory, read the node's log, and restart the node."
      - alert: PerdurePinConflict
        expr: perdure_cluster_pin_conflicts_total > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.node_name }} rejected records from a second writer of a log segment"
          description: "The metadata assigned one segment to two nodes. Keep all data directories and report a bug."
      - alert: PerdureIdentityConflict
        expr: perdure_cluster_identity_conflicts_total > 0
        labels: { severity: page }
        annotations:
          summary: "a second process is running as {{ $labels.node_name }}"
          description: "A data directory was copied. Stop the process that uses the copy."
      - alert: PerdureReplicasDiffer
        expr: perdure_log_diverging_records > 0
        labels: { severity: page }
        annotations:
          summary: "replicas of the log of partition {{ $labels.partition }} differ in {{ $value }} records"
          description: "Keep all data directories, and report the output of `perdure log verify`."
      - alert: PerdureTablesDiffer
        expr: perdure_cluster_tables_differing > 0 or increase(perdure_cluster_tables_replaced_total[1h]) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.node_name }} reports that the tables of a partition's replicas diverged"
          description: "The affected node copies the tables from another replica. Look for partition.tables.differ in the logs, and report a bug."
      - alert: PerdureRecordsMissing
        expr: perdure_log_missing_records > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} records of partition {{ $labels.partition }} are missing from all nodes that responded"
          description: "Start all nodes, and check again with `perdure log verify`."
      - alert: PerdureLogsNotCompared
        expr: time() - max by (cluster_name, partition) (perdure_log_verified_timestamp_seconds) > 3 * 24 * 3600
        for: 1h
        labels: { severity: warn }
        annotations:
          summary: "the replicas of the log of partition {{ $labels.partition }} have not been verified for {{ $value | humanizeDuration }}"
          description: "Replicas are verified once a day (worker.log-verify-interval) if all of them are up. Start the missing node, or look for log.verify.failed in the logs. To verify them now, run `perdure log verify`."
      - alert: PerdureMetadataUnreadable
        expr: perdure_metadata_is_readable == 0
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.node_name }} can't read the cluster's metadata"
          description: "Existing leaders keep working, but failover is not possible. `perdure metadata status` shows each metadata member."
      - alert: PerdureMetadataPlaceAway
        expr: perdure_metadata_places_reached < perdure_metadata_places
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.node_name }} can reach only {{ $value }} metadata members"
          description: "Without a majority of the members, failover is not possible. `perdure metadata status` shows each member."
      - alert: PerdureMetadataFlapping
        expr: delta(perdure_metadata_term[15m]) > 5
        labels: { severity: warn }
        annotations:
          summary: "the metadata members of {{ $labels.cluster_name }} keep electing new leaders"
          description: "Check the network between their nodes, and the load on the machines and disks."
      - alert: PerdureNodesRefuseEachOther
        expr: perdure_fabric_refusals > 0
        for: 2m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.node_name }} and another node are rejecting each other's connections"
          description: "Their secret, certificate, cluster or release differs. `perdure cluster status` and the fabric.… log events show which."
      - alert: PerdureLinkBroken
        expr: perdure_fabric_link_is_broken > 0
        for: 2m
        labels: { severity: warn }
        annotations:
          summary: "the link between {{ $labels.node_name }} and {{ $labels.peer }} is broken"
          description: "Both nodes are running, so check the network between them. `perdure cluster status` shows whether other nodes relay their traffic."
      - alert: PerdureNodeUnreachable
        expr: perdure_fabric_sessions < perdure_fabric_members
        for: 2m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.node_name }} is connected to only {{ $value }} of the other nodes"
          description: "Start the missing node, or check the network between them."
      - alert: PerdureNodeIsolated
        expr: perdure_cluster_is_isolated > 0
        for: 10s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.node_name }} has lost contact with the other nodes, and is giving up its partitions"
          description: "Check the network, the firewall and cluster.advertised-address."
      - alert: PerdureClockWrong
        expr: abs(perdure_cluster_clock_error_seconds) > 1
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "the clock of {{ $labels.node_name }} differs from the other nodes' clocks by {{ $value | humanizeDuration }}"
          description: "Synchronize it, for example with chrony. Beyond 10 seconds, other nodes take over its partitions."
      - alert: PerdureReplicaBehind
        expr: perdure_cluster_replica_lag_records > 10000
        for: 10m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.node }} is {{ $value }} records behind in partition {{ $labels.partition }}"
          description: "A failover to this node would take longer. Check its CPU and disk."
      - alert: PerdureLeadersKeepChanging
        # Each scrape shows at most one change, and Prometheus scrapes once a minute by default.
        expr: changes(perdure_cluster_partition_epoch[15m]) > 10
        labels: { severity: warn }
        annotations:
          summary: "partition {{ $labels.partition }} keeps changing its leader or the nodes that store its log"
          description: "Check perdure_cluster_loop_lag_seconds, the network, and the leadership.… log events."
      - alert: PerdureClaimsCollide
        expr: increase(perdure_cluster_claims_lost_total[10m]) > 20
        labels: { severity: warn }
        annotations:
          summary: "several nodes are competing to lead the same partitions: {{ $labels.node_name }} lost {{ $value }} times"
          description: "Check that all nodes can reach each other: compare `perdure nodes list` on each of them."
      - alert: PerdureLogNotTrimmed
        expr: perdure_cluster_partition_segments > 200 or (perdure_cluster_partition_trim_floor_age_seconds > 24 * 3600 and perdure_cluster_partition_held_records > 1000)
        for: 15m
        labels: { severity: warn }
        annotations:
          summary: "the log of partition {{ $labels.partition }} is growing because it can't be trimmed"
          description: "A replica is behind or down, or snapshots are failing. See `perdure partitions replicas` and `perdure snapshots list`."
      - alert: PerdureLoopLag
        expr: perdure_cluster_loop_lag_seconds > 1
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "the event loop of {{ $labels.node_name }} is blocked for {{ $value | humanizeDuration }} at a time"
          description: "Other nodes may consider it dead. Give it more CPU, or fewer partitions and concurrent attempts."
