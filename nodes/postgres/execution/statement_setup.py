"""Builds the commands between the filling of an evaluation's tables and the client's text (evaluation.py)."""

from __future__ import annotations

from nodes.postgres import loader
from nodes.postgres.catalog import public_schema
from nodes.postgres.catalog.bodies import written_body
from nodes.postgres.catalog.privileges import as_json
from nodes.postgres.client.prepared import Command, script_of
from nodes.postgres.execution.nested_loops import NO_NESTED_LOOPS
from nodes.postgres.execution.program import BODY_COLUMNS, Program
from nodes.postgres.execution.sequences import set_sequences_commands
from nodes.postgres.execution.transaction import RunTransaction
from nodes.postgres.planning import time_input
from nodes.postgres.session import effects
from nodes.postgres.session.context import enter_sql
from nodes.sql.schema import ROUTINES
from nodes.sql.text import uses_name
from txstore.errors import NotSupported
from txstore.protocol.quoting import quote_literal

MAX_GENERIC_ARRAY_CHARACTERS = 500
_PLAN_FOR_VALUES = Command("SET LOCAL plan_cache_mode = force_custom_plan")


def script(txn: RunTransaction, program: Program) -> str:
    """Returns all of them as a script. A pipeline has `commands`, and then those of `entering_sql`."""
    plan = txn.plan
    work = txn.work
    script = [script_of(commands(txn, program)), _bodies_sql(txn, program)]
    # The sizes in pg_class would reveal the loaded rows. `database` is "" for a worker's ordinary database.
    if not txn.database.connection.database and program.may_read_catalogs():
        txn.database.vacuum.count_dead_entries(1 + len(plan.tables))
        script += ["CALL txstore_hide_sizes()"]
    if estimates := effects.estimates_sql(work.gathered):
        txn.database.vacuum.count_dead_entries(len(txn.database.entries.by_name))
        script += estimates
    return "; ".join([*script, entering_sql(txn)])


def commands(txn: RunTransaction, program: Program, has_large_tables: bool = False) -> list[Command]:
    """Returns the commands that give this run its sequences, its clock, its session and its random values, if it
    can notice them.

    All runs of a statement get the same random values and times. The results of random() give its seed away, so
    that comes from another part of the key than the other values. See
    docs/architecture/sql.md#functions-and-triggers. In large tables, the best plan depends on the values.
    """
    plan = txn.plan
    work = txn.work
    is_custom = txn.is_pipeline and not plan.runs_code and (has_large_tables or not _may_use_generic_plan(txn))
    if plan.ignores_session and txn.is_pipeline and not plan.runs_code:
        return [_PLAN_FOR_VALUES] if is_custom else []
    session = effects.session_after(work.gathered.session, work.earlier_effects, txn.database.entries)
    now_us = work.gathered.values[-1]  # the transaction's time follows the parameters
    seed = str(int.from_bytes(work.random_key[:8]) / 2**64)
    may_repeat = plan.runs_code or plan.resolves_conflicts or plan.has_effects
    values = (
        *loader.clock_texts(now_us, work.gathered.statement_us),
        session,
        seed,
        str(work.is_dry_run),
        "force_custom_plan" if is_custom else "auto",
        f"\\x{work.random_key[8:].hex()}" if may_repeat else None,
        ",".join(map(str, work.clock_readings)),
    )
    setup = program.setup_commands()
    setup += set_sequences_commands(txn.sequences, work.seq_states) if plan.sequences else []
    setup.append(Command("CALL pg_catalog.txstore_begin_statement($1, $2, $3, $4, $5, $6, $7, $8)", values))
    setup += map(Command, effects.cluster_rows_sql(plan, work.gathered.cluster_rows))
    if txn.replaces_time_input:
        setup.append(Command(time_input.REPLACE_SQL))
        txn.database.vacuum.count_dead_entries(1)
    return setup


def _may_use_generic_plan(txn: RunTransaction) -> bool:
    """Returns whether a plan for any values suits this run. It would search a long array anew for each row."""
    return txn.plan.may_be_generic and not any(
        value is None or (type.endswith("[]") and len(value) > MAX_GENERIC_ARRAY_CHARACTERS)
        for type, value in txn.typed_texts
    )


def entering_sql(txn: RunTransaction, may_run_code: bool = True) -> str:
    """Returns the last statements before the client's text, which depend only on the plan and the catalog."""
    plan = txn.plan
    script = ["CALL txstore_show_temporary()"] if plan.reads_catalogs and not plan.sequences else []
    if plan.context.temp_schema and plan.runs_code:
        script += [f"CALL txstore_search_temp_schema({quote_literal(plan.context.temp_schema)})"]
    script += [] if plan.tables else [public_schema.hiding_sql(txn.database)]
    # A nested loop could run the LIMIT again for each outer row, and get other rows each time.
    script += [NO_NESTED_LOOPS] if plan.skip_locked_scans else []
    script += ["SET LOCAL enable_seqscan = off"] if txn.work.avoids_full_scans else []
    script += [loader.avoid_indexes_sql(txn.database.entries, [stored.table for stored in plan.tables])]
    return "; ".join([*script, enter_sql(txn.database, plan.times, may_run_code)])


def may_read_bodies(txn: RunTransaction, program: Program) -> bool:
    return txn.database.entries.has_code and any(uses_name(sql, BODY_COLUMNS) for sql in program.texts())


def _bodies_sql(txn: RunTransaction, program: Program) -> str:
    """Returns the statement that shows a query the bodies of routines as they were written, or else ""."""
    database = txn.database
    if not may_read_bodies(txn, program):
        return ""
    entries = {id: database.entry_of(id) for id, obj in database.objects.by_id().items() if obj.kind in ROUTINES}
    bodies = {id: body for id, entry in entries.items() if entry and (body := written_body(entry.script))}
    if bodies and txn.plan.runs_code:
        raise NotSupported("prosrc or routine_definition in or beside code: use pg_get_functiondef")
    database.vacuum.count_dead_entries(len(bodies))
    return "" if database.connection.database else f"CALL txstore_show_bodies({as_json(bodies)})"
