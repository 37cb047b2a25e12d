"""Passes on the effects of a statement's last run: to its transaction, and to its SQL session (decision 023).

An SQL session that commits by itself also sends the notifications, in order with those of its NOTIFY. The gateway sends
all others, as the last write of their transaction.
"""

from __future__ import annotations

import msgspec

from nodes.gateway.execution.access import LockingAccess, ShardAccess, SnapshotAccess
from nodes.gateway.execution.multi_step import run_internal_txn
from nodes.gateway.execution.schema_changes import SchemaChanger
from nodes.gateway.execution.services import Services
from nodes.sql.plan import BoundStatement, GatherStatement
from nodes.sql.schema import DELETE_ROWS
from txstore.errors import BadRequest, ConstraintViolation, StoreError
from txstore.protocol import notifications
from txstore.protocol.effects import EFFECTS, NEXTVAL, NOTIFY, SETVAL, Effect, compacted
from txstore.protocol.requests import Result, Statement

_split = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_NOTICES = Result.__struct_fields__.index("notices")
_EFFECTS = Result.__struct_fields__.index("effects")


def earlier_effects(access: ShardAccess) -> list[Effect]:
    """Returns what the statement must know of those before it in its transaction."""
    kept = access.effects if isinstance(access, (LockingAccess, SnapshotAccess)) else []
    return [each for each in kept if each.kind != NOTIFY]


def record_effects(
    access: ShardAccess, gathered: GatherStatement, effects: list[Effect], result: msgspec.Raw
) -> msgspec.Raw:
    """Returns the encoded Result with the effects that are left to the session. Raises BadRequest or TooLarge."""
    notifies = any(each.kind == NOTIFY for each in effects)
    if isinstance(access, LockingAccess) and not (gathered.session and access.returns_effects):
        access.effects = compacted(access.effects + effects)
        if notifies:
            notifications.check_size(sum([notifications.bytes_of(name, text) for name, text in _notified(access)]))
            access.sender = msgspec.json.decode(gathered.session or "{}").get("pid", 0), gathered.plan.context.database
            effects = [each for each in effects if each.kind != NOTIFY]
    elif notifies and not gathered.session:
        raise BadRequest("cannot execute pg_notify in a read-only transaction", sqlstate="25006")
    elif isinstance(access, SnapshotAccess):
        access.effects = compacted(access.effects + effects)
    return extended(result, [], effects) if gathered.session else result


def extended(result: Result | msgspec.Raw, notices: list[dict[str, str]], effects: list[Effect]) -> msgspec.Raw:
    """Appends to these fields of a Result, without decoding its rows."""
    fields = _split(msgspec.msgpack.encode(result))
    for at, added in ((_NOTICES, notices), (_EFFECTS, effects)):
        fields[at] = msgspec.Raw(msgspec.msgpack.encode(msgspec.msgpack.decode(fields[at]) + added))
    return msgspec.Raw(msgspec.msgpack.encode(fields))


def has_last_writes(gateway: Services, access: LockingAccess) -> bool:
    """Returns whether the gateway may have to write something before the commit."""
    return bool(access.events or _notified(access) or emptying_statements(gateway, access))


def add_sequence_effects(error: StoreError, bounds: list[BoundStatement]) -> None:
    """The shards check constraints after the evaluation, whose values of sequences still count for `currval`."""
    effects = [it for each in bounds if each.gathered and each.gathered.session for it in each.effects]
    if isinstance(error, ConstraintViolation) and (drawn := [it for it in effects if it.kind in (NEXTVAL, SETVAL)]):
        error.info.detail = {EFFECTS: compacted(drawn), **error.info.detail}


async def notifying_statements(gateway: Services, access: LockingAccess, deadline: int) -> list[Statement]:
    """Returns the statements that send the transaction's notifications. Their slots are not those of the sessions."""
    if not (sent := _notified(access)):
        return []

    async def create_table(own: LockingAccess) -> None:
        changer = SchemaChanger(gateway, [Statement(notifications.CREATE_TABLE, is_internal=True)], 0, deadline, 0)
        await changer.run(await changer.plan(), own)

    if gateway.catalog.table(notifications.TABLE) is None:
        await run_internal_txn(gateway, 0, deadline, create_table, access.session.priority)
    pid, database = access.sender
    return notifications.notify_statements(-1 - gateway.host.rng.randrange(notifications.SLOTS), pid, database, sent)


def emptying_statements(gateway: Services, access: LockingAccess) -> list[Statement]:
    """Returns the statement for ON COMMIT DELETE ROWS, if such a table may have rows."""
    private = access.catalog
    context = access.temp_context
    if context is None:
        return []
    tables = [gateway.catalog.table_of(id) if private is None else private.table_of(id) for _, id in access.written]
    tables += [] if private is None else private.own_entries
    names = sorted({each.sql_name for each in tables if each is not None and each.on_commit == DELETE_ROWS})
    others = ", ".join([f"d{at} AS (DELETE FROM {name})" for at, name in enumerate(names[1:])])
    return [Statement(f"{others and 'WITH '}{others} DELETE FROM {name}", context=context) for name in names[:1]]


def _notified(access: LockingAccess) -> list[tuple[str, str]]:
    return [(each.name, each.value or "") for each in access.effects if each.kind == NOTIFY]
