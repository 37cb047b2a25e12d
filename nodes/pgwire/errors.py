"""Converts the store's errors to the fields of PostgreSQL's ErrorResponse, and defines those that end a connection.

Each field has a letter, such as S for the severity, C for the sqlstate, M for the message, D for the detail and H for
the hint. The source is the chapter "Error and Notice Message Fields" of PostgreSQL's manual.
"""

from txstore import errors
from txstore.errors import TxnOutcome
from txstore.protocol import ids

SERIALIZATION_FAILURE = "40001"
QUERY_CANCELED = "57014"
DEADLOCK_DETECTED = "40P01"
# This maps the keys of an error's `detail` to the letters of the fields.
_FIELDS = {
    "more": "D", "hint": "H", "position": "P", "table": "t", "column": "c", "constraint": "n", "where": "W",
    "routine": "R", "schema": "s", "type": "d",
}  # fmt: skip


class ClientDisconnected(Exception):
    """The client has gone."""


class FatalError(Exception):
    """Ends the connection, after its `fields` were sent to the client.

    The default sqlstate is that of a violation of the protocol.
    """

    def __init__(self, message: str, sqlstate: str = "08P01", hint: str = "") -> None:
        super().__init__(message)
        self.fields = {"S": "FATAL", "V": "FATAL", "C": sqlstate, "M": message, "H": hint}


def sql_error(sqlstate: str, message: str, hint: str = "") -> errors.BadRequest:
    return errors.BadRequest(message, sqlstate=sqlstate, detail={"hint": hint})


def not_in_block(command: str) -> errors.BadRequest:
    """Returns the error of a command that must be a transaction of its own."""
    return sql_error("25001", f"{command} cannot run inside a transaction block")


def cancelled() -> errors.BadRequest:
    """Returns the error of a statement that was cancelled."""
    return sql_error(QUERY_CANCELED, "canceling statement due to user request")


def timed_out() -> errors.BadRequest:
    """Returns the error of a statement that has exceeded its `statement_timeout`."""
    detail = {errors.IS_STATEMENT_TIMEOUT: True}
    return errors.BadRequest("canceling statement due to statement timeout", sqlstate=QUERY_CANCELED, detail=detail)


def error_fields(error: errors.StoreError) -> dict[str, str]:
    """Returns the fields of the ErrorResponse for an error, by their letters.

    An error after which the transaction can simply run again becomes a serialization failure (40001), which
    applications know to retry. A deadlock keeps its own sqlstate, and a cancel or a wait for a lock that has timed out
    gets 57014.
    """
    info = error.info
    # The two defaults are undefined_object and internal_error.
    sqlstate = info.sqlstate or ("42704" if isinstance(error, errors.NotFound) else "XX000")
    fields = {"S": "ERROR", "V": "ERROR", "C": sqlstate, "M": info.message}
    fields |= {letter: str(info.detail[name]) for name, letter in _FIELDS.items() if name in info.detail}
    # The transaction may have committed, so the client is told how to avoid running it twice.
    if info.outcome != TxnOutcome.DID_NOT_HAPPEN and info.transaction:
        fields["D"] = f"The id of the transaction is {info.transaction}."
    if info.outcome == TxnOutcome.HAPPENED:
        fields["H"] = "Do not run the transaction again. If you need its result, read the data."
    elif info.outcome == TxnOutcome.UNKNOWN and info.transaction:
        fields["H"] = f"Run it again only if SELECT txstore.fence('{info.transaction}') says that it is aborted."
        if ids.is_key(info.transaction):
            fields["H"] = "Send it again under the same idempotency key."
    elif sqlstate == QUERY_CANCELED or (info.conflict is not None and info.conflict.cause == errors.LOCK_TIMED_OUT):
        fields["C"] = QUERY_CANCELED
    elif _may_retry(error):
        # The advice for a conflict moves from the end of the message to the detail.
        advice = info.conflict.help if info.conflict else ""
        fields["M"] = info.message.removesuffix(f": {advice}")
        hint = "The transaction did not happen, and may succeed if it runs again."
        fields |= {"C": sqlstate if sqlstate == DEADLOCK_DETECTED else SERIALIZATION_FAILURE, "D": advice, "H": hint}
    return fields


def notice_fields(severity: str, sqlstate: str, message: str, details: dict[str, str]) -> dict[str, str]:
    """Returns the fields of a NoticeResponse, by their letters. `details` has the same keys as an error's `detail`."""
    fields = {"S": severity, "V": severity, "C": sqlstate, "M": message}
    return fields | {letter: details[name] for name, letter in _FIELDS.items() if name in details}


def _may_retry(error: errors.StoreError) -> bool:
    """Returns whether the transaction certainly did not happen, and may succeed if it runs again.

    A user who has reached a limit must first end other work, and a full disk needs room. So these errors keep their own
    sqlstates.
    """
    # 25P01 means that the transaction was lost together with its node.
    is_lost = isinstance(error, errors.TransactionAborted) and error.info.sqlstate == "25P01"
    is_transient = error.info.retryable or is_lost or isinstance(error, errors.Unavailable)
    return (
        is_transient
        and error.info.outcome == TxnOutcome.DID_NOT_HAPPEN
        and not isinstance(error, errors.TooManyRequests | errors.DiskFull)
    )
