"""Stops all writes at the source, and lets them go on again.

Each table gets a trigger that reads the view `fence` before a statement writes. The triggers are added one by one while
the view says "lifted", which stops nobody. One statement then replaces the view. Each transaction that has written
holds a lock on the view, so that statement waits for exactly those, and new writers queue behind it. Locking the tables
instead would deadlock again and again with an application that writes to them in different orders.

*Invariant*: once `raise_write_fence` has returned, a write commits only if its session has logged in as the mover's
role or a member of it, and has set `txstore.mover`. Triggers and the definitions of views ignore snapshots, so this
also holds for transactions that began earlier.

The write fence does not stop `nextval`. It stops DDL only if the mover is a superuser, because that needs an event
trigger. A subscription fires no statement's trigger, so each table also gets a trigger for rows, which fires only for
replicas. An enabled subscription would then fail for ever, so the write fence is not raised while the database has one.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from monitoring.server.moving.errors import Blocked, WriteFenceBlocked
from monitoring.server.moving.source.address import Connection, source_errors
from monitoring.server.moving.source.catalog import USER_RELATIONS
from monitoring.server.moving.source.locks import change_schema

# This exceeds the usual deadlock_timeout, after which PostgreSQL lets a queued writer pass that an earlier one needs.
_LONGEST_WAIT_S = 2.0
_LIFT_TIMEOUT_S = 60.0

_VIEW = "CREATE OR REPLACE VIEW {name}.fence AS SELECT {is_raised} AS is_raised"
# The functions have their owner's rights, because the application's roles have none in the schema.
_FUNCTION = """
CREATE OR REPLACE FUNCTION {name}.{function}() RETURNS {kind}
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF current_setting('txstore.mover', true) IS DISTINCT FROM '{name}'
            OR NOT pg_has_role(session_user, current_user, 'MEMBER') THEN
        {body}
    END IF;
    {ending}
END $$"""
_KEEP_ROW = "IF TG_OP = 'DELETE' THEN RETURN OLD; END IF; RETURN NEW;"
_REFUSE = """IF (SELECT is_raised FROM {name}.fence) THEN
            RAISE read_only_sql_transaction USING
                MESSAGE = 'this database has moved to txstore, so it is read-only here',
                HINT = 'Connect to txstore instead.';
        END IF;"""
_REFUSE_DDL = """IF TG_EVENT = 'sql_drop' THEN
            PERFORM FROM pg_event_trigger_dropped_objects()
            WHERE original AND NOT is_temporary AND coalesce(schema_name, object_name, '') <> '{name}';
        ELSE
            PERFORM FROM pg_event_trigger_ddl_commands()
            WHERE coalesce(schema_name, '') NOT IN ('pg_temp', '{name}');
        END IF;
        IF FOUND THEN {refuse} END IF;"""
_EVENT_TRIGGER = """DROP EVENT TRIGGER IF EXISTS {name}_{event};
    CREATE EVENT TRIGGER {name}_{event} ON {event} EXECUTE FUNCTION {name}.refuse_ddl();
    ALTER EVENT TRIGGER {name}_{event} ENABLE ALWAYS"""
# A statement fires only the triggers of the table that it names, so partitioned tables need their own. An ordinary
# trigger would not fire under session_replication_role = replica.
_ADD_TRIGGER = """CREATE TRIGGER {name} BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON {table}
    FOR EACH STATEMENT EXECUTE FUNCTION {name}.refuse_write();
    ALTER TABLE ONLY {table} ENABLE ALWAYS TRIGGER {name}"""
_ADD_ROW_TRIGGER = """CREATE TRIGGER {name}_rows BEFORE INSERT OR UPDATE OR DELETE ON {table}
    FOR EACH ROW EXECUTE FUNCTION {name}.refuse_write();
    ALTER TABLE ONLY {table} ENABLE REPLICA TRIGGER {name}_rows"""
_DROP_TRIGGERS = "DROP TRIGGER IF EXISTS {name} ON {table}; DROP TRIGGER IF EXISTS {name}_rows ON {table}"
# This returns the tables that lack one of their triggers, whether each has rows of its own, and whether it has any.
_OPEN_TABLES = f"""SELECT sql_name, relkind = 'r', count(tgname) > 0 FROM ({USER_RELATIONS}) relation
    LEFT JOIN pg_trigger ON tgrelid = relation.oid AND tgname IN ('{{name}}', '{{name}}_rows')
    WHERE relkind IN ('r', 'p') GROUP BY sql_name, relkind
    HAVING string_agg(tgenabled::text, '' ORDER BY tgname) IS DISTINCT FROM CASE relkind WHEN 'r' THEN 'AR' ELSE 'A' END
    ORDER BY 1"""
_FENCED_TABLES = "SELECT DISTINCT tgrelid::regclass::text FROM pg_trigger WHERE tgname = ANY(%s) ORDER BY 1"
_ENABLED_SUBSCRIPTIONS = """
SELECT quote_ident(subname) FROM pg_subscription JOIN pg_database ON pg_database.oid = subdbid
WHERE subenabled AND datname = current_database() ORDER BY 1"""


@source_errors()
def prepare_write_fence(conn: Connection, name: str, timeout_s: float) -> None:
    """Adds the triggers that are missing, while the application goes on. Raises WriteFenceBlocked as
    `raise_write_fence` does."""
    _refuse_subscriptions(conn)
    with _giving_up():
        if not _has_view(conn, name):
            change_schema(conn, name, [], _helper_objects(conn, name), timeout_s)
        for table, sql in _missing_triggers(conn, name):
            change_schema(conn, name, [table], sql, timeout_s, _LONGEST_WAIT_S)


def extend_write_fence(conn: Connection, name: str) -> None:
    """Extends the write fence to the tables that the open transaction has created, or whose triggers it has switched.
    It must pass the fence itself.
    """
    for _, sql in _missing_triggers(conn, name):
        conn.execute(sql)


def _missing_triggers(conn: Connection, name: str) -> Iterator[tuple[str, str]]:
    """Yields each table that the write fence does not cover, with the statements that change this."""
    for table, has_rows, has_triggers in conn.execute(_OPEN_TABLES.replace("{name}", name)).fetchall():
        steps = [_DROP_TRIGGERS] if has_triggers else []
        steps += [_ADD_TRIGGER, _ADD_ROW_TRIGGER] if has_rows else [_ADD_TRIGGER]
        yield table, "; ".join(steps).format(name=name, table=table)


def raise_write_fence(conn: Connection, name: str, timeout_s: float) -> None:
    """Prepares the write fence, and returns once the writers in flight have ended and all later ones are refused.

    Raises WriteFenceBlocked if it has waited about `timeout_s` for one lock, or if a subscription is enabled. Then the
    application goes on writing.
    """
    prepare_write_fence(conn, name, timeout_s)
    if not is_raised(conn, name):
        with _giving_up():
            _replace_view(conn, name, True, timeout_s)


@source_errors()
def lift_write_fence(conn: Connection, name: str) -> None:
    """Lets the application write again. It locks no table, so it waits for no reader. The triggers stay."""
    if is_raised(conn, name):
        _replace_view(conn, name, False, _LIFT_TIMEOUT_S)


@source_errors()
def is_raised(conn: Connection, name: str) -> bool:
    return _has_view(conn, name) and conn.execute(f"SELECT is_raised FROM {name}.fence").fetchone() == (True,)


@source_errors()
def drop_triggers(conn: Connection, name: str, timeout_s: float) -> None:
    """Drops the tables' triggers one by one, since each needs an exclusive lock. Raises Blocked."""
    for (table,) in conn.execute(_FENCED_TABLES, [[name, f"{name}_rows"]]).fetchall():
        change_schema(conn, name, [table], _DROP_TRIGGERS.format(name=name, table=table), timeout_s)


@contextmanager
def _giving_up() -> Iterator[None]:
    try:
        yield
    except Blocked as error:
        raise WriteFenceBlocked(f"the writes at the source were not stopped, because {error}") from None


def _refuse_subscriptions(conn: Connection) -> None:
    if subscriptions := [subscription for (subscription,) in conn.execute(_ENABLED_SUBSCRIPTIONS)]:
        raise WriteFenceBlocked(
            "the writes at the source were not stopped, because these subscriptions bring rows that the store would "
            f"never get: {', '.join(subscriptions)}. Run ALTER SUBSCRIPTION … DISABLE there, and try again"
        )


def _has_view(conn: Connection, name: str) -> bool:
    return conn.execute("SELECT to_regclass(%s) IS NOT NULL", [f"{name}.fence"]).fetchone() == (True,)


def _replace_view(conn: Connection, name: str, is_raised: bool, timeout_s: float) -> None:
    sql = _VIEW.format(name=name, is_raised=is_raised)
    change_schema(conn, name, [f"{name}.fence"], sql, timeout_s, _LONGEST_WAIT_S)


def _helper_objects(conn: Connection, name: str) -> str:
    """Returns the statements that make a lifted write fence, without the tables' triggers."""
    refuse = _REFUSE.format(name=name)
    steps = [
        f"CREATE SCHEMA IF NOT EXISTS {name}",
        _VIEW.format(name=name, is_raised=False),
        _FUNCTION.format(name=name, function="refuse_write", kind="trigger", body=refuse, ending=_KEEP_ROW),
    ]
    if conn.info.parameter_status("is_superuser") == "on":
        body = _REFUSE_DDL.format(name=name, refuse=refuse)
        steps.append(_FUNCTION.format(name=name, function="refuse_ddl", kind="event_trigger", body=body, ending=""))
        steps.extend(_EVENT_TRIGGER.format(name=name, event=event) for event in ("ddl_command_end", "sql_drop"))
    return "; ".join(steps)
