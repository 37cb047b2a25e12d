"""Notices changes of the source's schema, which logical decoding does not report.

The fingerprints come from the catalogs' raw rows. Functions such as pg_get_indexdef() would ignore the snapshot, wait
for locks, and take much longer. Object ids are left out where an object can be made again without harm, so that undoing
a change restores its fingerprint. So are the positions in a statement's text, which older servers keep in their trees.
Roles, comments and storage options are not watched.
"""

from __future__ import annotations

import re

from monitoring.server.moving.errors import SchemaChanged
from monitoring.server.moving.source.address import Connection, source_errors
from monitoring.server.moving.source.catalog import USER_SCHEMAS
from monitoring.server.moving.source.names import NAME_PATTERN
from monitoring.server.moving.source.owners import run_as_owner

_NAMED_OBJECTS = 10
_RELATIONS = f"""schemas AS ({USER_SCHEMAS}),
relations AS (
    SELECT class.oid, relkind, relowner, relacl, relreplident, relpersistence, relrowsecurity, relforcerowsecurity,
           reloptions, relfilenode, nspname || '.' || relname AS name
    FROM pg_class class JOIN schemas ON schemas.oid = relnamespace WHERE relkind NOT IN ('i', 'I'))"""

# Rows with the same description are summed up, which does not depend on their order. DIGEST is filled in below.
_DEFINITIONS = f"""
WITH {_RELATIONS},
types AS (
    SELECT type.*, nspname || '.' || typname AS name FROM pg_type type JOIN schemas ON schemas.oid = typnamespace
    WHERE typrelid = 0 AND typcategory <> 'A' OR typtype = 'd'),
definitions (description, definition) AS (
    SELECT 'the owner or grants of the database', (datdba, coalesce(datacl, acldefault('d', datdba)))::text
    FROM pg_database WHERE datname = current_database()
  UNION ALL
    SELECT 'schema ' || nspname, (nspowner, coalesce(nspacl, acldefault('n', nspowner)))::text FROM schemas
  UNION ALL
    SELECT CASE relkind WHEN 'S' THEN 'sequence ' WHEN 'v' THEN 'view ' WHEN 'm' THEN 'view ' WHEN 'c' THEN 'type '
                        ELSE 'table ' END || name,
           (CASE relkind WHEN 'r' THEN oid END, relkind, relreplident, relpersistence, relrowsecurity,
            relforcerowsecurity, CASE relkind WHEN 'v' THEN reloptions END)::text
    FROM relations
  UNION ALL
    SELECT 'the owner or grants of ' || name,
           (relowner, coalesce(relacl, acldefault(CASE relkind WHEN 'S' THEN 's' ELSE 'r' END::"char", relowner)))::text
    FROM relations
  UNION ALL
    SELECT 'the columns of ' || name,
           (SELECT coalesce(sum(hashtextextended(concat_ws(' ', attnum, attname, atttypid, atttypmod, attnotnull,
                                                           attidentity, attgenerated, attcollation, attacl), 0)), 0)
            FROM pg_attribute WHERE attrelid = relations.oid AND attnum > 0 AND NOT attisdropped)::text
    FROM relations WHERE relkind <> 'S'
  UNION ALL
    SELECT 'the columns of ' || name, (adnum, adbin)::text FROM pg_attrdef JOIN relations ON relations.oid = adrelid
  UNION ALL
    SELECT 'table ' || name, (inhparent, inhseqno)::text FROM pg_inherits JOIN relations ON relations.oid = inhrelid
  UNION ALL
    SELECT 'constraint ' || conname || ' of ' || coalesce(relations.name, types.name),
           concat_ws(' ', contype, condeferrable, condeferred, convalidated, conkey, confrelid, confkey, confupdtype,
                     confdeltype, confmatchtype, conexclop, conbin)
    FROM pg_constraint LEFT JOIN relations ON relations.oid = conrelid LEFT JOIN types ON types.oid = contypid
    WHERE relations.oid IS NOT NULL AND contype <> 'n' OR types.oid IS NOT NULL
  UNION ALL
    SELECT 'index ' || relname || ' of ' || name,
           concat_ws(' ', relam, indisunique, indisreplident, indnkeyatts, indkey, indcollation, indclass, indoption,
                     indexprs, indpred)
    FROM pg_index JOIN relations ON relations.oid = indrelid JOIN pg_class class ON class.oid = indexrelid
    WHERE indisvalid
  UNION ALL
    SELECT 'trigger ' || tgname || ' of ' || name,
           (tgfoid, tgtype, tgenabled, tgdeferrable, tginitdeferred, tgattr, tgargs, tgqual, tgoldtable,
            tgnewtable)::text
    FROM pg_trigger JOIN relations ON relations.oid = tgrelid
    WHERE NOT tgisinternal AND tgfoid NOT IN (
        SELECT pg_proc.oid FROM pg_proc JOIN pg_namespace ON pg_namespace.oid = pronamespace
        WHERE nspname ~ '{NAME_PATTERN}')
  UNION ALL
    SELECT CASE rulename WHEN '_RETURN' THEN 'view ' ELSE 'rule ' || rulename || ' of ' END || name,
           concat_ws(' ', ev_type, ev_enabled, is_instead, ev_qual, ev_action)
    FROM pg_rewrite JOIN relations ON relations.oid = ev_class
  UNION ALL
    SELECT 'policy ' || polname || ' of ' || name, (polcmd, polpermissive, polroles, polqual, polwithcheck)::text
    FROM pg_policy JOIN relations ON relations.oid = polrelid
  UNION ALL
    SELECT 'sequence ' || name, (seqtypid, seqstart, seqincrement, seqmax, seqmin, seqcache, seqcycle)::text
    FROM pg_sequence JOIN relations ON relations.oid = seqrelid
  UNION ALL
    SELECT 'function ' || nspname || '.' || proname,
           (to_jsonb(function) - 'oid' - 'proacl', coalesce(proacl, acldefault('f', proowner)))::text
    FROM pg_proc function JOIN schemas ON schemas.oid = pronamespace
    WHERE NOT EXISTS (SELECT FROM pg_depend
                      WHERE classid = 'pg_proc'::regclass AND objid = function.oid AND deptype = 'e')
  UNION ALL
    SELECT 'type ' || name, (typtype, typowner, typbasetype, typtypmod, typnotnull, typcollation, typdefaultbin,
                             coalesce(typacl, acldefault('T', typowner)))::text
    FROM types
  UNION ALL
    SELECT 'type ' || name, (enumsortorder, enumlabel)::text FROM pg_enum JOIN types ON types.oid = enumtypid
  UNION ALL
    SELECT 'collation ' || nspname || '.' || collname, collowner::text
    FROM pg_collation JOIN schemas ON schemas.oid = collnamespace
  UNION ALL
    SELECT 'operator ' || nspname || '.' || oprname, (oprleft, oprright, oprcode::oid)::text
    FROM pg_operator JOIN schemas ON schemas.oid = oprnamespace
  UNION ALL
    SELECT 'extension ' || extname, (extversion, extnamespace)::text FROM pg_extension
  UNION ALL
    SELECT 'the default privileges', (defaclrole, defaclnamespace, defaclobjtype, defaclacl)::text FROM pg_default_acl
  UNION ALL
    -- Changes are missing even if a change of the publication was undone. Its rows' versions show that.
    SELECT 'publication ' || pubname,
           (xmin, ARRAY(SELECT oid FROM pg_publication_rel WHERE prpubid = publication.oid ORDER BY oid))::text
    FROM pg_publication publication WHERE pubname ~ '{NAME_PATTERN}')
SELECT description, sum(hashtextextended(DIGEST, 0))::text FROM definitions GROUP BY description"""
_DIGEST = "regexp_replace(definition, ' :(location|stmt_location|stmt_len|relid|resorigtbl) -?[0-9]+', '', 'g')"
# The digest leaves out the ids of the relations that a view or a rule uses, so this has their names.
_USED_BY = "the relations used by "
_USED_RELATIONS = f"""
WITH {_RELATIONS}
SELECT '{_USED_BY}' || relations.name, sum(hashtextextended(used.name, refobjsubid))::text
FROM pg_rewrite rule JOIN relations ON relations.oid = ev_class
JOIN pg_depend ON classid = 'pg_rewrite'::regclass AND objid = rule.oid AND refclassid = 'pg_class'::regclass
JOIN relations used ON used.oid = refobjid GROUP BY relations.name"""
_MATERIALIZED = "materialized view "
_MATERIALIZED_VIEWS = f"WITH {_RELATIONS} SELECT '{_MATERIALIZED}' || name, '' FROM relations WHERE relkind = 'm'"
_FORMAT = "the format of the fingerprints"  # those of version 0.5.0 lack this, and have neither of the last three

# ALTER COLUMN ... TYPE ... USING can change all values and keep the type, and the stream has nothing of it. It leaves
# a new file and a new version of the column's row. Either of the two alone is harmless, as after TRUNCATE.
_VALUES_OF = "the stored values of "
_STORAGE = f"""
WITH {_RELATIONS}
SELECT '{_VALUES_OF}' || name,
       concat_ws(' ', oid, relfilenode, (SELECT coalesce(sum(hashtextextended(xmin::text, attnum)), 0)
                                         FROM pg_attribute
                                         WHERE attrelid = relations.oid AND attnum > 0 AND NOT attisdropped))
FROM relations WHERE relkind = 'r'"""
# VACUUM FULL leaves both too if a column was added with a default. But it keeps the rows' versions, which ALTER TABLE
# does not. So a row that is older than the fingerprints proves that the values have stayed.
_TAKEN_AT = "the oldest transaction that was running"
_OLDEST_TRANSACTION = f"SELECT '{_TAKEN_AT}', pg_snapshot_xmin(pg_current_snapshot())::xid::text"
_HAS_KEPT_ITS_ROWS = """SELECT NOT EXISTS (SELECT FROM ONLY {table})
    OR EXISTS (SELECT FROM ONLY {table} WHERE age(xmin) > age('{xid}'::xid))"""


@source_errors()
def fingerprints(conn: Connection) -> dict[str, str]:
    """Returns the fingerprints by the objects' descriptions, for `check_schema`. `conn` may read from a snapshot."""
    parts = [_DEFINITIONS.replace("DIGEST", _DIGEST), _USED_RELATIONS, _MATERIALIZED_VIEWS, f"SELECT '{_FORMAT}', '2'"]
    return _read(conn, parts)


def _read(conn: Connection, parts: list[str]) -> dict[str, str]:
    query = " UNION ALL ".join(f"({part})" for part in [*parts, _STORAGE, _OLDEST_TRANSACTION])
    return dict(conn.execute(query).fetchall())


@source_errors()
def check_schema(conn: Connection, expected: dict[str, str], is_final: bool = False) -> None:
    """Raises SchemaChanged unless the source's schema is the one that had the `expected` fingerprints.

    A job may rebuild a materialized view in several transactions. So these count only if the check `is_final`.
    """
    actual = fingerprints(conn) if _FORMAT in expected else _read(conn, [_DEFINITIONS.replace("DIGEST", "definition")])
    unequal = {description for description, _ in expected.items() ^ actual.items()} - {_TAKEN_AT}
    if unequal and not is_final:
        views = [name.removeprefix(_MATERIALIZED) for name in expected | actual if name.startswith(_MATERIALIZED)]
        unequal -= {description for description in unequal for view in views if _is_about(description, view)}
    differences = [
        difference
        for description in sorted(unequal)
        if (difference := _difference(conn, description, expected, actual))
    ]
    if not differences:
        return
    if len(differences) > _NAMED_OBJECTS:
        differences[_NAMED_OBJECTS:] = [f"and {len(differences) - _NAMED_OBJECTS} more"]
    raise SchemaChanged(
        f"the source's schema has changed since it was copied ({'; '.join(differences)}): "
        "undo that change, or run `txstore move abandon` and start again"
    )


def _is_about(description: str, view: str) -> bool:
    return bool(re.fullmatch(rf"(.*view|.* of|.* by) {re.escape(view)}", description, re.S))


def _difference(conn: Connection, description: str, expected: dict[str, str], actual: dict[str, str]) -> str:
    """Describes how an unequal fingerprint differs. Returns an empty text if that does not matter."""
    if description not in expected or description not in actual:
        if description.startswith(("the columns of ", "the owner or grants of ", _VALUES_OF, _USED_BY, _MATERIALIZED)):
            return ""  # the object itself is named
        return f"added: {description}" if description in actual else f"dropped: {description}"
    if not description.startswith(_VALUES_OF):
        return f"changed: {description}"
    _, expected_file, expected_columns = expected[description].split()
    oid, actual_file, actual_columns = actual[description].split()
    if expected_file == actual_file or expected_columns == actual_columns:
        return ""
    [(table,)] = conn.execute("SELECT identity FROM pg_identify_object('pg_class'::regclass, %s, 0)", [oid]).fetchall()
    query = _HAS_KEPT_ITS_ROWS.format(table=table, xid=expected[_TAKEN_AT])
    [(has_kept_its_rows,)] = run_as_owner(conn, int(oid), query=query)
    return "" if has_kept_its_rows else f"rewritten: {description}"
