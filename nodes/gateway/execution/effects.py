"""Passes on the effects of a statement's last run: to its transaction, and to its SQL session.

An *effect* is something that a statement does besides changing rows, such as pg_notify, set_config, nextval or taking
an advisory lock (txstore/protocol/effects.py). PostgreSQL only reports these, because its runs are rolled back.

Notifications are rows in a table. If an SQL session holds the transaction open, it sends those of pg_notify itself, in
order with those of its NOTIFY. In any other transaction that writes, the gateway adds them as a *last write*, just
before the commit. The other last write empties the temporary tables that have ON COMMIT DELETE ROWS.
See docs/architecture/sql.md#effects.
"""

from __future__ import annotations

import msgspec

from nodes.gateway.execution.access import LockingAccess
from nodes.gateway.execution.ddl.changer import commit_internal_change, ddl_request
from nodes.gateway.execution.services import Services
from nodes.sql.run_state import RunState
from nodes.sql.schema import OnCommit
from txstore.errors import ConstraintViolation, StoreError
from txstore.protocol import notifications
from txstore.protocol.effects import EFFECTS, Effect, EffectKind, compacted
from txstore.protocol.requests import Result, Statement

# A Result is encoded as an array. These split it into its encoded fields, and give the positions of two of them.
_split = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_NOTICES = Result.__struct_fields__.index("notices")
_EFFECTS = Result.__struct_fields__.index("effects")


def extended(
    result: Result | msgspec.Raw, notices: list[dict[str, str]], effects: list[Effect]
) -> Result | msgspec.Raw:
    """Returns the Result with more notices and effects."""
    if isinstance(result, Result):
        return msgspec.structs.replace(result, notices=result.notices + notices, effects=result.effects + effects)
    return extended_raw(result, notices, effects)


def extended_raw(result: msgspec.Raw, notices: list[dict[str, str]], effects: list[Effect]) -> msgspec.Raw:
    """Works like `extended` for an encoded Result, whose rows it does not decode."""
    fields = _split(result)
    for position, added in ((_NOTICES, notices), (_EFFECTS, effects)):
        fields[position] = msgspec.Raw(msgspec.msgpack.encode(msgspec.msgpack.decode(fields[position]) + added))
    return msgspec.Raw(msgspec.msgpack.encode(fields))


def has_last_writes(gateway: Services, access: LockingAccess) -> bool:
    """Returns whether the gateway may have to write before the commit: for deferred triggers, notifications, or ON
    COMMIT DELETE ROWS.
    """
    return bool(access.events or access.notified or emptying_statements(gateway, access))


def add_sequence_effects(error: StoreError, states: list[RunState]) -> None:
    """Adds the statements' nextval and setval to a ConstraintViolation, for their SQL session.

    The shards check constraints after the evaluation, whose values of sequences still count for `currval`.
    """
    effects = [
        effect for state in states if state.bound.gathered and state.bound.gathered.session for effect in state.effects
    ]
    if isinstance(error, ConstraintViolation) and (
        drawn := [effect for effect in effects if effect.kind in (EffectKind.NEXTVAL, EffectKind.SETVAL)]
    ):
        error.info.detail = {EFFECTS: compacted(drawn), **error.info.detail}


async def notifying_statements(gateway: Services, access: LockingAccess, deadline: int) -> list[Statement]:
    """Returns the statements that send the transaction's notifications. It creates their table if that is missing."""
    if not (sent := access.notified):
        return []
    if gateway.catalog.table(notifications.TABLE) is None:
        create = Statement(notifications.CREATE_TABLE, is_internal=True)
        request = ddl_request(gateway, [create], 0, deadline, is_alone=True)
        await commit_internal_change(gateway, request, deadline, access.session.priority)
    pid, database = access.sender
    # The slot is the key of the row that has the notifications. It is negative, because sessions use the others.
    slot = -1 - gateway.host.rng.randrange(notifications.SLOTS)
    return notifications.notify_statements(slot, pid, database, sent)


def emptying_statements(gateway: Services, access: LockingAccess) -> list[Statement]:
    """Returns one statement that empties all tables with ON COMMIT DELETE ROWS that may have rows, or [] if there are
    none.

    For the tables a, b and c, that is `WITH d0 AS (DELETE FROM b), d1 AS (DELETE FROM c) DELETE FROM a`.
    """
    private = access.catalog
    context = access.temp_context
    if context is None:
        return []
    tables = [gateway.catalog.table_of(id) if private is None else private.table_of(id) for _, id in access.written]
    tables += [] if private is None else private.own_entries
    names = sorted(
        {table.sql_name for table in tables if table is not None and table.on_commit == OnCommit.DELETE_ROWS}
    )
    others = ", ".join([f"d{number} AS (DELETE FROM {name})" for number, name in enumerate(names[1:])])
    return [Statement(f"{others and 'WITH '}{others} DELETE FROM {name}", context=context) for name in names[:1]]
