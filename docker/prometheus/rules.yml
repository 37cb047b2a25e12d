# These are the health checks with their default thresholds. `manage.py alert_rules` prints them with yours.
# `python -m monitoring.export` generates the rest of this file.
groups:
- name: txstore
  interval: 5s
  rules:
  - alert: TxstoreTransactionInDoubt
    expr: max(txstore_in_doubt_oldest_seconds) >= 10.0
    labels:
      check: in_doubt_age
      subject: cluster
      severity: warning
    annotations:
      summary: Transaction in doubt
      description: The transaction's coordinator group has no leader. It is resolved when the group has one again.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#in_doubt_age'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/in-doubt/'
    for: 5s
    keep_firing_for: 5s
  - alert: TxstoreTransactionInDoubt
    expr: max(txstore_in_doubt_oldest_seconds) >= 60.0
    labels:
      check: in_doubt_age
      subject: cluster
      severity: critical
    annotations:
      summary: Transaction in doubt
      description: The transaction's coordinator group has no leader. It is resolved when the group has one again.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#in_doubt_age'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/in-doubt/'
    for: 5s
    keep_firing_for: 5s
  - alert: TxstoreNodeDown
    expr: max by (node) (changes(txstore_node_starts_total[1m])) > 0
    labels:
      check: node_answers
      subject: '{{ $labels.node }}'
      severity: warning
    annotations:
      summary: 'Node down: {{ $labels.node }}'
      description: Read the log of the node. If it still runs, it is overloaded or cut off from the others.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#node_answers'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
    for: 5s
    keep_firing_for: 5s
  - alert: TxstoreNodeDown
    expr: max by (node) (txstore_node_up) == 0 or on () label_replace(max(txstore_cluster_up) == 0, "node", "cluster",
      "", "")
    labels:
      check: node_answers
      subject: '{{ $labels.node }}'
      severity: critical
    annotations:
      summary: 'Node down: {{ $labels.node }}'
      description: Read the log of the node. If it still runs, it is overloaded or cut off from the others.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#node_answers'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
    for: 5s
    keep_firing_for: 5s
  - alert: TxstoreGroupWithoutLeader
    expr: max by (group) (txstore_group_has_leader) == 0
    labels:
      check: group_leader
      subject: '{{ $labels.group }}'
      severity: critical
    annotations:
      summary: 'Group without leader: {{ $labels.group }}'
      description: The group accepts no writes until a majority of its nodes is connected. See which do not answer.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#group_leader'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
    for: 5s
    keep_firing_for: 5s
  - alert: TxstoreReplicaLag
    expr: max by (node) (txstore_replica_lag_entries) >= 1000 or max by (node) (txstore_replica_lag_entries and
      on (group) txstore_group_compared_seconds >= 300)
    labels:
      check: replica_lag
      subject: '{{ $labels.node }}'
      severity: warning
    annotations:
      summary: 'Replica lag: {{ $labels.node }}'
      description: The node catches up by itself, unless its disk or CPU is overloaded. If a replica stopped, read
        the log.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#replica_lag'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
    for: 5s
    keep_firing_for: 5s
  - alert: TxstoreReplicaLag
    expr: max by (node) (txstore_replica_lag_entries) >= 10000 or max by (node) (txstore_replica_is_stopped) ==
      1
    labels:
      check: replica_lag
      subject: '{{ $labels.node }}'
      severity: critical
    annotations:
      summary: 'Replica lag: {{ $labels.node }}'
      description: The node catches up by itself, unless its disk or CPU is overloaded. If a replica stopped, read
        the log.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#replica_lag'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
    for: 5s
    keep_firing_for: 5s
  - alert: TxstoreDiskSpace
    expr: min by (node) (txstore_disk_free_bytes) < 2147483648
    labels:
      check: disk_space
      subject: '{{ $labels.node }}'
      severity: warning
    annotations:
      summary: 'Disk space: {{ $labels.node }}'
      description: Free some space on the node's disk, but never delete the store's files by hand.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#disk_space'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
    for: 5s
    keep_firing_for: 5s
  - alert: TxstoreDiskSpace
    expr: min by (node) (txstore_disk_free_bytes) < 536870912 or max by (node) (txstore_disk_refuses_writes) ==
      1
    labels:
      check: disk_space
      subject: '{{ $labels.node }}'
      severity: critical
    annotations:
      summary: 'Disk space: {{ $labels.node }}'
      description: Free some space on the node's disk, but never delete the store's files by hand.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#disk_space'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
    for: 5s
    keep_firing_for: 5s
  - alert: TxstoreClockDifference
    expr: max by (node) (abs(txstore_clock_offset_seconds)) >= 0.5
    labels:
      check: clock_difference
      subject: '{{ $labels.node }}'
      severity: warning
    annotations:
      summary: 'Clock difference: {{ $labels.node }}'
      description: Check the time service (NTP) of the node's machine.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#clock_difference'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
    for: 5s
    keep_firing_for: 5s
  - alert: TxstoreClockDifference
    expr: max by (node) (abs(txstore_clock_offset_seconds)) >= 10.0
    labels:
      check: clock_difference
      subject: '{{ $labels.node }}'
      severity: critical
    annotations:
      summary: 'Clock difference: {{ $labels.node }}'
      description: Check the time service (NTP) of the node's machine.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#clock_difference'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
    for: 5s
    keep_firing_for: 5s
  - alert: TxstoreCanary
    expr: max by (subject) (txstore_health_check_state{check="canary"}) == 2
    labels:
      check: canary
      subject: '{{ $labels.subject }}'
      severity: warning
    annotations:
      summary: 'Canary: {{ $labels.subject }}'
      description: Clients get the same error. If a snapshot does not add up, stop writing and keep data and logs.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#canary'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/monitoring/checkresult/?check_name=canary'
  - alert: TxstoreCanary
    expr: max by (subject) (txstore_health_check_state{check="canary"}) == 3
    labels:
      check: canary
      subject: '{{ $labels.subject }}'
      severity: critical
    annotations:
      summary: 'Canary: {{ $labels.subject }}'
      description: Clients get the same error. If a snapshot does not add up, stop writing and keep data and logs.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#canary'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/monitoring/checkresult/?check_name=canary'
  - alert: TxstoreDatabases
    expr: max by (subject) (txstore_health_check_state{check="databases"}) == 2
    labels:
      check: databases
      subject: '{{ $labels.subject }}'
      severity: warning
    annotations:
      summary: 'Databases: {{ $labels.subject }}'
      description: The message says what to set or end. If the database is unreachable, read its own log.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#databases'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/in-doubt/'
  - alert: TxstoreDatabases
    expr: max by (subject) (txstore_health_check_state{check="databases"}) == 3
    labels:
      check: databases
      subject: '{{ $labels.subject }}'
      severity: critical
    annotations:
      summary: 'Databases: {{ $labels.subject }}'
      description: The message says what to set or end. If the database is unreachable, read its own log.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#databases'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/in-doubt/'
  - alert: TxstoreInvariants
    expr: max by (subject) (txstore_health_check_state{check="invariants"}) == 2
    labels:
      check: invariants
      subject: '{{ $labels.subject }}'
      severity: warning
    annotations:
      summary: 'Invariants: {{ $labels.subject }}'
      description: The page Invariants shows the transaction that broke it, or why its query fails.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#invariants'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/monitoring/invariant/'
  - alert: TxstoreInvariants
    expr: max by (subject) (txstore_health_check_state{check="invariants"}) == 3
    labels:
      check: invariants
      subject: '{{ $labels.subject }}'
      severity: critical
    annotations:
      summary: 'Invariants: {{ $labels.subject }}'
      description: The page Invariants shows the transaction that broke it, or why its query fails.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#invariants'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/monitoring/invariant/'
  - alert: TxstoreBackupAge
    expr: max by (subject) (txstore_health_check_state{check="backup_age"}) == 2
    labels:
      check: backup_age
      subject: '{{ $labels.subject }}'
      severity: warning
    annotations:
      summary: 'Backup age: {{ $labels.subject }}'
      description: The page Backups shows the archive, and the logs of the archivers say why they fail.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#backup_age'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
  - alert: TxstoreBackupAge
    expr: max by (subject) (txstore_health_check_state{check="backup_age"}) == 3
    labels:
      check: backup_age
      subject: '{{ $labels.subject }}'
      severity: critical
    annotations:
      summary: 'Backup age: {{ $labels.subject }}'
      description: The page Backups shows the archive, and the logs of the archivers say why they fail.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#backup_age'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
  - alert: TxstoreMoveFromPostgresql
    expr: max by (subject) (txstore_health_check_state{check="moves"}) == 2
    labels:
      check: moves
      subject: '{{ $labels.subject }}'
      severity: warning
    annotations:
      summary: 'Move from PostgreSQL: {{ $labels.subject }}'
      description: The page Moves says why, and what to run. `txstore move abandon` drops the slot and frees the
        disk.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#moves'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/moves/'
  - alert: TxstoreMoveFromPostgresql
    expr: max by (subject) (txstore_health_check_state{check="moves"}) == 3
    labels:
      check: moves
      subject: '{{ $labels.subject }}'
      severity: critical
    annotations:
      summary: 'Move from PostgreSQL: {{ $labels.subject }}'
      description: The page Moves says why, and what to run. `txstore move abandon` drops the slot and frees the
        disk.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#moves'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/moves/'
  - alert: TxstoreServerDown
    expr: max by (subject) (txstore_health_check_state{check="server_answers"}) == 2
    labels:
      check: server_answers
      subject: '{{ $labels.subject }}'
      severity: warning
    annotations:
      summary: 'Server down: {{ $labels.subject }}'
      description: Users cannot work there. Read the log of that web server or SQL server, and restart it if it
        hangs.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#server_answers'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
  - alert: TxstoreServerDown
    expr: max by (subject) (txstore_health_check_state{check="server_answers"}) == 3
    labels:
      check: server_answers
      subject: '{{ $labels.subject }}'
      severity: critical
    annotations:
      summary: 'Server down: {{ $labels.subject }}'
      description: Users cannot work there. Read the log of that web server or SQL server, and restart it if it
        hangs.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#server_answers'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
  - alert: TxstoreCertificates
    expr: max by (subject) (txstore_health_check_state{check="certificates"}) == 2
    labels:
      check: certificates
      subject: '{{ $labels.subject }}'
      severity: warning
    annotations:
      summary: 'Certificates: {{ $labels.subject }}'
      description: Renew that certificate. For an application, issue a new credential, and then revoke the old one.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#certificates'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
  - alert: TxstoreCertificates
    expr: max by (subject) (txstore_health_check_state{check="certificates"}) == 3
    labels:
      check: certificates
      subject: '{{ $labels.subject }}'
      severity: critical
    annotations:
      summary: 'Certificates: {{ $labels.subject }}'
      description: Renew that certificate. For an application, issue a new credential, and then revoke the old one.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#certificates'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
  - alert: TxstorePostgresqlBuilds
    expr: max by (subject) (txstore_health_check_state{check="postgres_builds"}) == 2
    labels:
      check: postgres_builds
      subject: '{{ $labels.subject }}'
      severity: warning
    annotations:
      summary: 'PostgreSQL builds: {{ $labels.subject }}'
      description: Install the same build of PostgreSQL and ICU on all nodes, and restart them.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#postgres_builds'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
  - alert: TxstorePostgresqlBuilds
    expr: max by (subject) (txstore_health_check_state{check="postgres_builds"}) == 3
    labels:
      check: postgres_builds
      subject: '{{ $labels.subject }}'
      severity: critical
    annotations:
      summary: 'PostgreSQL builds: {{ $labels.subject }}'
      description: Install the same build of PostgreSQL and ICU on all nodes, and restart them.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#postgres_builds'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
  - alert: TxstoreDefinitions
    expr: max by (subject) (txstore_health_check_state{check="definitions"}) == 2
    labels:
      check: definitions
      subject: '{{ $labels.subject }}'
      severity: warning
    annotations:
      summary: 'Definitions: {{ $labels.subject }}'
      description: Drop each object, and create it again. Save the rows of a table first, by a backup.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#definitions'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
  - alert: TxstoreDefinitions
    expr: max by (subject) (txstore_health_check_state{check="definitions"}) == 3
    labels:
      check: definitions
      subject: '{{ $labels.subject }}'
      severity: critical
    annotations:
      summary: 'Definitions: {{ $labels.subject }}'
      description: Drop each object, and create it again. Save the rows of a table first, by a backup.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#definitions'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
  - alert: TxstoreRedundancy
    expr: max by (subject) (txstore_health_check_state{check="redundancy"}) == 2
    labels:
      check: redundancy
      subject: '{{ $labels.subject }}'
      severity: warning
    annotations:
      summary: 'Redundancy: {{ $labels.subject }}'
      description: Add a node, and ask for three replicas with `txstore cluster balancer --replicas 3`.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#redundancy'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
  - alert: TxstoreRedundancy
    expr: max by (subject) (txstore_health_check_state{check="redundancy"}) == 3
    labels:
      check: redundancy
      subject: '{{ $labels.subject }}'
      severity: critical
    annotations:
      summary: 'Redundancy: {{ $labels.subject }}'
      description: Add a node, and ask for three replicas with `txstore cluster balancer --replicas 3`.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#redundancy'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
  - alert: TxstoreDelayedSplit
    expr: max by (subject) (txstore_health_check_state{check="splits"}) == 2
    labels:
      check: splits
      subject: '{{ $labels.subject }}'
      severity: warning
    annotations:
      summary: 'Delayed split: {{ $labels.subject }}'
      description: Run `txstore cluster split` with the shard's name. After a minute, that aborts its transactions.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#splits'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/running/'
  - alert: TxstoreDelayedSplit
    expr: max by (subject) (txstore_health_check_state{check="splits"}) == 3
    labels:
      check: splits
      subject: '{{ $labels.subject }}'
      severity: critical
    annotations:
      summary: 'Delayed split: {{ $labels.subject }}'
      description: Run `txstore cluster split` with the shard's name. After a minute, that aborts its transactions.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#splits'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/running/'
  - alert: TxstoreLeaderChanges
    expr: max(sum by (group) (increase(txstore_replica_elections_won_total[300s]))) >= 5
    labels:
      check: leader_changes
      subject: cluster
      severity: warning
    annotations:
      summary: Leader changes
      description: Look for a node that is overloaded or restarts, and for an unreliable network.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#leader_changes'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
    for: 10s
    keep_firing_for: 10s
  - alert: TxstoreBlockingTransaction
    expr: max(txstore_lock_blocking_seconds) >= 3
    labels:
      check: lock_blocking
      subject: cluster
      severity: warning
    annotations:
      summary: Blocking transaction
      description: Find the transaction that the others wait for, and end it or let its owner finish it.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#lock_blocking'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/running/'
    for: 5s
    keep_firing_for: 5s
  - alert: TxstoreAbortsAndRetries
    expr: (((sum(irate(txstore_aborts_total{cause!="rolled_back"}[1m])) / (sum(irate(txstore_aborts_total{cause!="rolled_back"}[1m]))
      + sum(irate(txstore_transactions_total{kind!="read", outcome="committed"}[1m])))) >= 0.5) and (sum(irate(txstore_aborts_total{cause!="rolled_back"}[1m]))
      >= 2)) or ((((sum(irate(txstore_aborts_total{cause!="rolled_back"}[1m])) / (sum(irate(txstore_aborts_total{cause!="rolled_back"}[1m]))
      + sum(irate(txstore_transactions_total{kind!="read", outcome="committed"}[1m])))) >= 0.05) >= ((sum(rate(txstore_aborts_total{cause!="rolled_back"}[600s]))
      / (sum(rate(txstore_aborts_total{cause!="rolled_back"}[600s])) + sum(rate(txstore_transactions_total{kind!="read",
      outcome="committed"}[600s])))) * 1.5)) and (sum(irate(txstore_aborts_total{cause!="rolled_back"}[1m])) >=
      15))
    labels:
      check: aborts
      subject: cluster
      severity: warning
    annotations:
      summary: Aborts and retries
      description: The aborted transactions show which rows they competed for, or which statement failed.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#aborts'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/transactions/?filter=aborted'
    for: 5s
    keep_firing_for: 5s
  - alert: TxstoreCommitLatency
    expr: max(((histogram_quantile(0.99, sum by (kind, le) (irate(txstore_transaction_duration_seconds_bucket[1m])))
      >= 1.0) and ((sum by (kind) (irate(txstore_transaction_duration_seconds_count[1m])) >= 2) or (sum by (kind)
      (irate(txstore_transaction_duration_seconds_sum[1m])) >= 2))))
    labels:
      check: commit_latency
      subject: cluster
      severity: warning
    annotations:
      summary: Commit latency
      description: The timelines of the slow transactions show whether they waited for locks, disks or processors.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#commit_latency'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/transactions/?filter=slow'
    for: 10s
    keep_firing_for: 10s
  - alert: TxstoreDiskLatency
    expr: (histogram_quantile(0.99, sum by (node, le) (irate(txstore_journal_sync_duration_seconds_bucket[1m])))
      >= 0.25) or (max by (node) (txstore_journal_sync_running_seconds) >= 0.25)
    labels:
      check: fsync_latency
      subject: '{{ $labels.node }}'
      severity: warning
    annotations:
      summary: 'Disk latency: {{ $labels.node }}'
      description: Look for other programs that use the disk, for a throttled volume, and for errors in the kernel's
        log.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#fsync_latency'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/history/'
    for: 5s
    keep_firing_for: 5s
  - alert: TxstoreJournalSize
    expr: max by (node) (txstore_journal_bytes) >= 268435456
    labels:
      check: journal_size
      subject: '{{ $labels.node }}'
      severity: warning
    annotations:
      summary: 'Journal size: {{ $labels.node }}'
      description: Look for a replica on this node that has stopped or cannot write its store. Delete no segment
        by hand.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#journal_size'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/cluster/'
    for: 10s
    keep_firing_for: 10s
  - alert: TxstoreRefusedReads
    expr: ((sum(irate(txstore_transactions_total{kind="read", outcome=~"unavailable|outcome_unknown|internal|timed_out"}[1m]))
      / sum(irate(txstore_transactions_total{kind="read"}[1m]))) >= 0.05) and (sum(irate(txstore_transactions_total{kind="read",
      outcome=~"unavailable|outcome_unknown|internal|timed_out"}[1m])) >= 0.5)
    labels:
      check: reads_refused
      subject: cluster
      severity: warning
    annotations:
      summary: Refused reads
      description: Look for a group without a leader, and for long reads that keep the worker processes busy.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#reads_refused'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/running/'
    for: 5s
    keep_firing_for: 5s
  - alert: TxstoreFailedTransactions
    expr: ((sum(irate(txstore_transactions_total{kind!="read", outcome=~"unavailable|outcome_unknown|internal|timed_out"}[1m]))
      / sum(irate(txstore_transactions_total{kind!="read"}[1m]))) >= 0.05) and (sum(irate(txstore_transactions_total{kind!="read",
      outcome=~"unavailable|outcome_unknown|internal|timed_out"}[1m])) >= 0.5)
    labels:
      check: transactions_failed
      subject: cluster
      severity: warning
    annotations:
      summary: Failed transactions
      description: The aborted transactions show their errors. Look for a group without a leader, and for overloaded
        nodes.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#transactions_failed'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/transactions/?filter=aborted'
    for: 5s
    keep_firing_for: 5s
  - alert: TxstoreSelfCheck
    expr: max by (subject) (txstore_health_check_state{check="self_check"}) == 2
    labels:
      check: self_check
      subject: '{{ $labels.subject }}'
      severity: warning
    annotations:
      summary: 'Self-check: {{ $labels.subject }}'
      description: After an anomaly, stop critical writes, keep data and logs, and report the proof.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#self_check'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/monitoring/selfcheck/'
  - alert: TxstoreSelfCheck
    expr: max by (subject) (txstore_health_check_state{check="self_check"}) == 3
    labels:
      check: self_check
      subject: '{{ $labels.subject }}'
      severity: critical
    annotations:
      summary: 'Self-check: {{ $labels.subject }}'
      description: After an anomaly, stop critical writes, keep data and logs, and report the proof.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#self_check'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/monitoring/selfcheck/'
  - alert: TxstoreProgramStopped
    expr: max by (subject) (txstore_health_check_state{check="watch"}) == 2
    labels:
      check: watch
      subject: '{{ $labels.subject }}'
      severity: warning
    annotations:
      summary: 'Program stopped: {{ $labels.subject }}'
      description: Read the logs on that host. `up` restarts what exits or hangs, so check that `up` itself is running.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#watch'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/monitoring/checkresult/'
  - alert: TxstoreProgramStopped
    expr: max by (subject) (txstore_health_check_state{check="watch"}) == 3
    labels:
      check: watch
      subject: '{{ $labels.subject }}'
      severity: critical
    annotations:
      summary: 'Program stopped: {{ $labels.subject }}'
      description: Read the logs on that host. `up` restarts what exits or hangs, so check that `up` itself is running.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#watch'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/monitoring/checkresult/'
  - alert: TxstoreWebServerDown
    expr: absent(txstore_health_state)
    for: 1m
    labels:
      check: watch
      subject: web
      severity: critical
    annotations:
      summary: No web server of txstore reports the health of the cluster.
      description: See whether the web server runs and reaches Django's database. Most other rules need it.
      runbook_url: '{{ $externalLabels.txstore_url }}/docs/monitoring#watch'
      evidence_url: '{{ $externalLabels.txstore_url }}/admin/monitoring/checkresult/'
