"""Holds the examples of the OpenAPI document. The requests work in this order on an empty store, except for one that
needs a registered database."""

from txstore.errors import ConflictInfo, ErrorInfo, TxnOutcome

# These are two well-formed transaction ids.
TXN, WINNER = (f"tab{'a' * 32}{end}" for end in ("bcdef2", "bcdef3"))


_CREATE = "CREATE TABLE accounts (id BIGINT PRIMARY KEY, balance BIGINT NOT NULL CHECK (balance >= 0))"
_DEBIT = "UPDATE accounts SET balance = balance - $1 WHERE id = $2 AND balance >= $1"
_CREDIT = "UPDATE accounts SET balance = balance + $1 WHERE id = $2 RETURNING balance"
_FROM = {"sql": _DEBIT, "params": [10, 1], "expect_rows": 1}
_TO = {"sql": _CREDIT, "params": [10, 2], "expect_rows": 1}
_READ = {"sql": "SELECT id, balance FROM accounts WHERE id = :id", "params": {"id": 1}}
# Each dictionary maps the titles of an endpoint's examples to their request bodies.
TRANSACTIONS = {
    "create a table": {"statements": [{"sql": _CREATE}]},
    "insert": {"statements": [{"sql": "INSERT INTO accounts (id, balance) VALUES (1, 100), (2, 100)"}]},
    "transfer": {"statements": [_FROM, _TO], "timeout_ms": 10_000},
    "read": {"statements": [_READ], "read_only": True},
    "read the past": {"statements": [{"sql": "SELECT sum(balance), count(*) FROM accounts"}], "as_of": "-5s"},
    "read stale data": {"statements": [{"sql": "SELECT id, balance FROM accounts"}], "max_staleness_ms": 5_000},
    "change a PostgreSQL database too": {"statements": [{"database": "billing", **_FROM}, _TO | {"params": [10, 1]}]},
    "begin an interactive one": {"mode": "interactive"},
}
_RUN = [
    {"sql": "SELECT balance FROM accounts WHERE id = $1", "params": [1], "expect_rows": 1},
    {"sql": "UPDATE accounts SET balance = balance + 1 WHERE id = $1", "params": [1]},
]
STATEMENTS = {"read and write": {"statements": _RUN, "timeout_ms": 10_000}}
QUERIES = {"the first page": {"sql": "SELECT id, balance FROM accounts ORDER BY id", "page_rows": 1_000}}
SAVEPOINTS = {"a name": {"name": "before_the_fees"}}
TOKENS = {"for an hour": {"lifetime_s": 3_600}}

# The examples of errors follow.
RETRY_HINT = "try again with the age that is told: then it is older than all that begin later"
PROBLEMS = [
    ErrorInfo("bad_request", 'relation "nowhere" does not exist', sqlstate="42P01", statement=0),
    ErrorInfo("not_supported", "FULL JOIN is not supported", sqlstate="0A000"),
    ErrorInfo("unauthenticated", "The token is wrong, revoked or expired, or its user is not active."),
    ErrorInfo("forbidden", "The user bob may not write: that requires the group writers."),
    ErrorInfo("not_found", "no such transaction: the id was issued by another cluster"),
    ErrorInfo("method_not_allowed", 'Method "DELETE" not allowed.'),
    ErrorInfo(
        "conflict",
        f"aborted at s2: the older transaction {WINNER} needs the row (id) = (2) of accounts, which this one had "
        f"locked; it did not happen: {RETRY_HINT}",
        sqlstate="40001",
        retryable=True,
        transaction=TXN,
        statement=1,
        conflict=ConflictInfo(WINNER, "accounts", [2], 12, "wounded", RETRY_HINT),
    ),
    ErrorInfo(
        "constraint",
        'duplicate key value violates unique constraint "accounts_pkey"',
        sqlstate="23505",
        transaction=TXN,
        statement=0,
    ),
    ErrorInfo("expectation_failed", "0 rows, expected 1", sqlstate="02000", transaction=TXN, statement=0),
    ErrorInfo("aborted", "the transaction was fenced", sqlstate="40000", transaction=TXN),
    ErrorInfo(
        "lock_not_available",
        'could not obtain lock on row in relation "accounts"',
        sqlstate="55P03",
        transaction=TXN,
        statement=0,
        conflict=ConflictInfo(
            WINNER,
            "accounts",
            [],
            0,
            "not_available",
            "try again when the other transaction has ended, or without NOWAIT",
        ),
    ),
    ErrorInfo("lock_lost", "the lease of the lock 'report' has expired or was released", sqlstate="55000"),
    ErrorInfo(
        "snapshot_too_old",
        "the snapshot at 115640483 is too old: history is kept from 115640999 on; read at a later time",
        sqlstate="72000",
        statement=0,
    ),
    ErrorInfo("too_large", "The request has 10000 statements; the limit is 1000.", sqlstate="54000"),
    ErrorInfo("key_reused", "the key belongs to another request", sqlstate="22023", transaction=TXN),
    ErrorInfo("unsupported_media_type", 'Unsupported media type "text/plain" in request.'),
    ErrorInfo(
        "too_many_requests", "The caller has used up its requests. The next one is allowed in 2 s.", retryable=True
    ),
    ErrorInfo("internal", "The server failed; its log says how.", outcome=TxnOutcome.UNKNOWN),
    ErrorInfo("unavailable", "no node answers: 127.0.0.1:7101: Connection refused", sqlstate="57P03", retryable=True),
    ErrorInfo(
        "disk_full",
        "there is no room on n1, n2 (n1: the disk of /var/lib/txstore has 480 MiB free); nothing happened",
        sqlstate="53100",
        retryable=True,
    ),
    ErrorInfo(
        "outcome_unknown",
        "the node gave no answer in time; its status could not be learnt",
        sqlstate="08007",
        outcome=TxnOutcome.UNKNOWN,
        transaction=TXN,
    ),
]

LOCKS = {"a lock for 30 seconds": {"name": "nightly-report", "ttl_ms": 30_000, "holder": "worker 7"}}
SERVICES = {
    "it reports by itself": {"address": "10.0.0.7:8080", "ttl_s": 30},
    "it is probed": {"address": "10.0.0.7:8080", "check": "http", "path": "/healthz"},
}
