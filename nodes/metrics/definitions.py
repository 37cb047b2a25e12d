"""Defines every metric once, for the nodes, the web server, the charts, the alerts and docs/reference/metrics.md.

Names and units follow the conventions of Prometheus (https://prometheus.io/docs/practices/naming/): base units, and
`_total` for counters. A sample that comes from a node has the label `node` beside the labels that are named here.

The essential metrics are the ones to look at first. The web server keeps their history.
"""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple


class MetricKind(StrEnum):
    """The type of a metric, as Prometheus names it."""

    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


class MetricSource(StrEnum):
    """The program that measures a metric."""

    NODE = "node"
    WEB = "web"


class Metric(NamedTuple):
    """The definition of one metric.

    `help` says what it means and how to use it. `labels` names its labels, and `source` says which program measures it.
    """

    name: str
    kind: MetricKind
    help: str
    labels: tuple[str, ...] = ()
    source: MetricSource = MetricSource.NODE
    is_essential: bool = False


# fmt: off
TRANSACTIONS = (
    Metric("txstore_transactions_total", MetricKind.COUNTER, labels=("kind", "outcome"), is_essential=True,
           help="Finished requests of the kinds read, write and interactive. The outcome is committed, timed_out or"
                " an error code. The rate of the committed ones is the throughput."),
    Metric("txstore_transaction_duration_seconds", MetricKind.HISTOGRAM, labels=("kind",), is_essential=True,
           help="Time that a committed request or transaction took, without its client's pauses. Migrations, dumps"
                " and loads are left out. Compare the 99th percentile with last week."),
    Metric("txstore_aborts_total", MetricKind.COUNTER, labels=("cause",), is_essential=True,
           help="Aborted attempts by cause. Many with the cause wounded or timed_out mean that transactions compete"
                " for the same rows."),
    Metric("txstore_transactions_open", MetricKind.GAUGE, labels=("kind",),
           help="Requests and interactive transactions that are under way now. Growth means that work piles up."),
    Metric("txstore_lock_wait_seconds", MetricKind.HISTOGRAM, is_essential=True,
           help="Time that statements waited for locks of other transactions. A high percentile points to a hot row"
                " or a long transaction."),
    Metric("txstore_lock_waiters", MetricKind.GAUGE,
           help="Transactions that wait for a lock now. The page of running work shows for whom."),
    Metric("txstore_lock_blocking_seconds", MetricKind.GAUGE, labels=("table",),
           help="Longest time for which a lock holder has made others wait. Seconds mean that a transaction was left"
                " open."),
    Metric("txstore_locks_held", MetricKind.GAUGE,
           help="Locks that the shards led by this node hold now. Large transactions raise it."),
    Metric("txstore_in_doubt_transactions", MetricKind.GAUGE, is_essential=True,
           help="Prepared transactions whose outcome a shard has not heard yet. A few for milliseconds are normal"
                " under load."),
    Metric("txstore_in_doubt_oldest_seconds", MetricKind.GAUGE, is_essential=True,
           help="Age of the oldest transaction in doubt. Seconds mean that a coordinator group has no leader."),
)

REPLICAS = (
    Metric("txstore_replica_is_leader", MetricKind.GAUGE, labels=("group",), is_essential=True,
           help="1 if this replica leads its group and serves requests. The sum over all nodes should be 1 for each"
                " group."),
    Metric("txstore_replica_epoch", MetricKind.GAUGE, labels=("group",),
           help="Term (Raft) or ballot (Paxos) that this replica has seen. It rises with each election."),
    Metric("txstore_replica_elections_won_total", MetricKind.COUNTER, labels=("group",),
           help="Elections won, without planned hand-overs. Several in an hour mean an overloaded node or a bad"
                " network."),
    Metric("txstore_replica_is_stopped", MetricKind.GAUGE, labels=("group",),
           help="1 if this replica has stopped because it could not apply an entry. The status of the cluster says"
                " why."),
    Metric("txstore_replica_stores_received_total", MetricKind.COUNTER, labels=("group",),
           help="Copies of the whole store that this replica has fetched. Repeated ones mean that it cannot keep up."),
    Metric("txstore_log_applied_slot", MetricKind.GAUGE, labels=("group",),
           help="Last log entry that this replica has applied. Compare its growth between shards to find a hot one."),
    Metric("txstore_log_entries", MetricKind.GAUGE, labels=("group",),
           help="Log entries that this replica keeps for others that lag behind. It grows while a replica is away."),
    Metric("txstore_store_bytes", MetricKind.GAUGE, labels=("group",),
           help="Size of this replica's SQLite file. Compare shards to find uneven data."),
)

JOURNAL = (
    Metric("txstore_journal_sync_duration_seconds", MetricKind.HISTOGRAM, is_essential=True,
           help="Time that the disk took to write and fdatasync one batch of the journal. Each commit waits for it"
                " on a majority of the replicas."),
    Metric("txstore_journal_sync_running_seconds", MetricKind.GAUGE,
           help="Age of the sync that runs now, or 0. It shows a disk that hangs."),
    Metric("txstore_journal_written_bytes_total", MetricKind.COUNTER,
           help="Bytes that were appended to the journal. Compare its rate with what the disk can write."),
    Metric("txstore_journal_bytes", MetricKind.GAUGE,
           help="Size of the journal on disk. It should shrink within minutes of a burst."),
    Metric("txstore_journal_segments", MetricKind.GAUGE,
           help="Files of the journal that are still needed. Steady growth means that compaction is stuck."),
)

PROCESS = (
    Metric("txstore_event_loop_delay_seconds", MetricKind.HISTOGRAM, is_essential=True,
           help="How late the node's event loop ran its regular tick. Everything on the node waits for that long."),
    Metric("txstore_disk_free_bytes", MetricKind.GAUGE, is_essential=True,
           help="Free space where the node keeps its data. Keep it above 2 GiB."),
    Metric("txstore_disk_refuses_writes", MetricKind.GAUGE,
           help="1 while the node refuses writes because of its disk. Make room there."),
    Metric("txstore_node_ready", MetricKind.GAUGE,
           help="1 if the node takes part in its cluster and serves requests. Wait for it after a restart."),
    Metric("txstore_node_starts_total", MetricKind.COUNTER,
           help="How often this node has started on its data. A jump means a crash."),
    Metric("txstore_node_uptime_seconds", MetricKind.GAUGE,
           help="Time since the node started. Setting the clock does not change it."),
    Metric("txstore_peer_connected", MetricKind.GAUGE, labels=("peer",),
           help="1 if the connection to that other node is open. A 0 between two running nodes means a network"
                " partition."),
    Metric("txstore_client_connections", MetricKind.GAUGE,
           help="Open connections of clients to this node. Steady growth means that a client leaks them."),
    Metric("txstore_network_sent_bytes_total", MetricKind.COUNTER,
           help="Bytes sent to other nodes and to clients. Compare its rate with the bandwidth."),
    Metric("txstore_network_received_bytes_total", MetricKind.COUNTER,
           help="Bytes received from other nodes and clients. It jumps while a store is copied."),
    Metric("txstore_helpers_busy", MetricKind.GAUGE,
           help="Worker processes that run long statements now. If all are busy, further statements wait."),
    Metric("txstore_helper_tasks_waiting", MetricKind.GAUGE,
           help="Long statements that wait for a worker process. Look for expensive statements if it stays above 0."),
    Metric("txstore_sql_statements_total", MetricKind.COUNTER, labels=("evaluator",),
           help="Successful statements of clients, by their evaluator: shards, gateway or postgres, the slowest."),
    Metric("txstore_sql_plan_misses_total", MetricKind.COUNTER,
           help="Statements of clients that waited for a plan. All others were hits of the plan cache."),
    Metric("txstore_sql_planning_seconds_total", MetricKind.COUNTER,
           help="Time that the statements of clients waited for their plans."),
    Metric("txstore_sql_plans_total", MetricKind.COUNTER,
           help="Statement texts that were not in the plan cache. Use parameters if the rate is high."),
    Metric("txstore_sql_plans_cached", MetricKind.GAUGE,
           help="Plans in the cache. It holds 192 MiB of them, which is about 7,000 plans of an ORM's statements."),
    Metric("process_cpu_seconds_total", MetricKind.COUNTER, is_essential=True,
           help="Processor time used. A rate near 1 means that the node's loop is full."),
    Metric("process_resident_memory_bytes", MetricKind.GAUGE, is_essential=True,
           help="Physical memory used. It should level off under steady load."),
    Metric("process_virtual_memory_bytes", MetricKind.GAUGE,
           help="Virtual memory used. It matters only where address space is limited."),
    Metric("process_open_fds", MetricKind.GAUGE,
           help="Open file descriptors. Compare it with process_max_fds."),
    Metric("process_max_fds", MetricKind.GAUGE,
           help="Limit of open file descriptors. Near the limit, the node refuses clients."),
    Metric("process_start_time_seconds", MetricKind.GAUGE,
           help="Start of the process, in seconds since 1970. A change means a restart."),
    Metric("txstore_build_info", MetricKind.GAUGE, labels=("version", "code", "python"),
           help="Always 1. The labels name the versions that run. Use them to follow an upgrade."),
)

WEB_SERVER = (
    Metric("txstore_node_up", MetricKind.GAUGE, labels=("node",), source=MetricSource.WEB, is_essential=True,
           help="1 if the node has answered the web server, 0 if not. At 0, read the node's log."),
    Metric("txstore_health_check_state", MetricKind.GAUGE, labels=("check", "subject"), source=MetricSource.WEB,
           is_essential=True,
           help="State of a health check for one subject: 0 ok, 1 unknown, 2 warn, 3 fail. The admin shows the"
                " reason."),
    Metric("txstore_replica_lag_entries", MetricKind.GAUGE, labels=("group", "node"), source=MetricSource.WEB,
           is_essential=True,
           help="Log entries that are chosen and not applied by a voting replica. A number that grows means a slow"
                " disk or processor."),
    Metric("txstore_health_state", MetricKind.GAUGE, source=MetricSource.WEB,
           help="The overall verdict: 0 ok, 1 unknown, 2 warn, 3 fail. Look at it first."),
    Metric("txstore_cluster_up", MetricKind.GAUGE, source=MetricSource.WEB,
           help="1 if any node answers the web server. At 0, all requests fail."),
    Metric("txstore_group_has_leader", MetricKind.GAUGE, labels=("group",), source=MetricSource.WEB,
           help="1 if the group has a leader. At 0, it takes no writes."),
    Metric("txstore_group_voters", MetricKind.GAUGE, labels=("group",), source=MetricSource.WEB,
           help="Voting members of the group. A quorum is more than half of them."),
    Metric("txstore_group_voters_up", MetricKind.GAUGE, labels=("group",), source=MetricSource.WEB,
           help="Voting members that answer. Check it before you stop a node."),
    Metric("txstore_group_compared_seconds", MetricKind.GAUGE, labels=("group",), source=MetricSource.WEB,
           help="Time since the replicas of a shard last compared rows and agreed. Minutes mean that no majority"
                " agrees."),
    Metric("txstore_canary_duration_seconds", MetricKind.GAUGE, source=MetricSource.WEB,
           help="Duration of the canary's last commit. It shows the latency even when no client is active."),
    Metric("txstore_celery_silent_seconds", MetricKind.GAUGE, labels=("program",), source=MetricSource.WEB,
           help="Time since the Celery worker and beat last gave a sign of life. Above 20 s, no checks run."),
    Metric("txstore_clock_offset_seconds", MetricKind.GAUGE, labels=("node",), source=MetricSource.WEB,
           help="Difference between a node's clock and the median of all nodes. Reads by time of day depend on it."),
    Metric("txstore_http_requests_total", MetricKind.COUNTER, labels=("code",), source=MetricSource.WEB,
           help="HTTP requests answered, by status code. 429 and 503 mean that callers reach limits."),
    Metric("txstore_http_request_duration_seconds", MetricKind.HISTOGRAM, source=MetricSource.WEB,
           help="Time to answer an HTTP request. Compare it with the duration of transactions to see what the web"
                " server adds."),
    Metric("txstore_http_requests_waiting", MetricKind.GAUGE, source=MetricSource.WEB,
           help="HTTP requests that wait for a thread. Add a web server if it stays above 0."),
    Metric("txstore_http_connections", MetricKind.GAUGE, source=MetricSource.WEB,
           help="Open HTTP connections. Compare it with TXSTORE_WEB_CONNECTIONS."),
    Metric("txstore_database_oldest_prepared_seconds", MetricKind.GAUGE, labels=("database",), source=MetricSource.WEB,
           help="Age of the oldest prepared transaction in a registered PostgreSQL database. It holds locks and"
                " stops vacuum."),
    Metric("txstore_alerts_firing", MetricKind.GAUGE, labels=("severity",), source=MetricSource.WEB,
           help="Alerts that fire now, muted ones too. The page Alerts lists them."),
)

WORKLOAD = (
    Metric("txstore_statement_calls_per_second", MetricKind.GAUGE, labels=("fingerprint",), source=MetricSource.WEB,
           help="Calls of the 20 statements that took most time. The page Statements has the text of each"
                " fingerprint."),
    Metric("txstore_statement_rows_per_second", MetricKind.GAUGE, labels=("fingerprint",), source=MetricSource.WEB,
           help="Rows returned or changed. Divide it by the calls to find large statements."),
    Metric("txstore_statement_aborts_per_second", MetricKind.GAUGE, labels=("fingerprint",), source=MetricSource.WEB,
           help="Aborted attempts that contained the statement. It shows which statements conflict."),
    Metric("txstore_statement_busy_ratio", MetricKind.GAUGE, labels=("fingerprint",), source=MetricSource.WEB,
           help="Seconds spent in the statement per second. Optimize the highest one first."),
    Metric("txstore_statement_lock_wait_ratio", MetricKind.GAUGE, labels=("fingerprint",), source=MetricSource.WEB,
           help="Seconds spent waiting for locks per second. Compare it with the busy ratio."),
    Metric("txstore_table_accesses_per_second", MetricKind.GAUGE, labels=("table", "kind"), source=MetricSource.WEB,
           help="Reads and writes of the 20 busiest tables, counted once per shard. It shows where the load goes."),
)
# fmt: on

SECTIONS = {
    "Transactions": TRANSACTIONS,
    "Replicas": REPLICAS,
    "Journal": JOURNAL,
    "Node processes": PROCESS,
    "What the web server adds": WEB_SERVER,
    "Statements and tables in the last complete minute, from the web server": WORKLOAD,
}
METRICS = {metric.name: metric for section in SECTIONS.values() for metric in section}
