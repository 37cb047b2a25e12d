"""Describes the objects of a database, with queries that the store and each version of a source answer alike.

Each object has *properties*, such as a column's type. They leave out what only tunes a PostgreSQL server, such as
storage options and statistics, and all that belongs to an extension or to the move.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from monitoring.server.moving.source.catalog import USER_RELATIONS, USER_SCHEMAS
from monitoring.server.moving.source.names import NAME_PREFIX

DATABASE = "the database"  # is its label


class Definition(NamedTuple):
    """Describes an object. It belongs to the `parent`, and its expressions may use the FROM clause `scope`."""

    parent: str
    scope: str
    properties: dict[str, Any]


def _is_own(catalog: str, oid: str) -> str:
    """Returns the condition that the object is no part of an extension, or of another object."""
    return f"""NOT EXISTS (SELECT FROM pg_depend
        WHERE classid = '{catalog}'::regclass AND objid = {oid} AND deptype IN ('e', 'i'))"""


_GRANT = "CASE grantee WHEN 0 THEN '' ELSE pg_get_userbyid(grantee) END, privilege_type, is_grantable"


def _grants(acl: str) -> str:
    return f"'privileges', (SELECT json_agg(json_build_array({_GRANT})) FROM aclexplode({acl}))"


def _rights(kind: str, owner: str, acl: str) -> str:
    defaults = f'acldefault(({kind})::"char", {owner})'
    return f"'owner', pg_get_userbyid({owner}), {_grants(f'coalesce({acl}, {defaults})')}"


def _collation(oid: str) -> str:
    return f"nullif({oid}, 0)::regcollation::text"


_WITH = f"""WITH schemas AS ({USER_SCHEMAS}),
relations AS (
    SELECT oid, relkind, relowner, relacl, reloptions, relrowsecurity, relforcerowsecurity, relispopulated, sql_name,
           CASE relkind WHEN 'S' THEN 'sequence ' WHEN 'v' THEN 'view ' WHEN 'm' THEN 'materialized view '
                        WHEN 'c' THEN 'type ' ELSE 'table ' END || sql_name AS label
    FROM ({USER_RELATIONS}) relation WHERE relkind NOT IN ('i', 'I') AND relname !~ '^txstore_'),
types AS (
    SELECT type.oid, typtype, typowner, typacl, typbasetype, typtypmod, typnotnull, typcollation, typdefaultbin,
           format('type %I.%I', nspname, typname) AS label
    FROM pg_type type JOIN schemas ON schemas.oid = typnamespace
    WHERE typtype IN ('d', 'e', 'r') AND {_is_own("pg_type", "type.oid")})"""

# Each row has an object's label, its parent's label, its scope, and its properties.
_QUERIES = f"""
SELECT '{DATABASE}', '', '', json_build_object(
    {_rights("'d'", "datdba", "datacl")}, 'comment', shobj_description(oid, 'pg_database'))
FROM pg_database WHERE datname = current_database();

SELECT 'the defaults for new objects', '', '', json_build_object('privileges', json_agg(json_build_array(
    {_GRANT}, pg_get_userbyid(defaclrole),
    concat(CASE defaclobjtype WHEN 'r' THEN 'tables' WHEN 'S' THEN 'sequences' WHEN 'f' THEN 'functions'
                              WHEN 'T' THEN 'types' WHEN 'n' THEN 'schemas' ELSE 'large objects' END,
           ' in ' || nullif(defaclnamespace, 0)::regnamespace::text))))
FROM pg_default_acl, aclexplode(defaclacl);

SELECT format('schema %I', nspname), '', '', json_build_object(
    {_rights("'n'", "nspowner", "nspacl")}, 'comment', obj_description(oid, 'pg_namespace'))
FROM schemas WHERE {_is_own("pg_namespace", "schemas.oid")};

SELECT format('extension %I', extname), '', '', json_build_object('schema', extnamespace::regnamespace::text)
FROM pg_extension;

SELECT label, '', '', json_build_object(
    {_rights("CASE relkind WHEN 'S' THEN 's' ELSE 'r' END", "relowner", "relacl")},
    'comment', obj_description(oid, 'pg_class'),
    'row security', relrowsecurity, 'forced row security', relforcerowsecurity, 'populated', relispopulated,
    'parents', ARRAY(SELECT inhparent::regclass::text FROM pg_inherits WHERE inhrelid = oid ORDER BY inhseqno),
    'options', ARRAY(SELECT option FROM unnest(reloptions) AS option WHERE relkind = 'v' ORDER BY option COLLATE "C"),
    'query', CASE WHEN relkind IN ('v', 'm') THEN rtrim(pg_get_viewdef(oid), ';') END)
FROM relations WHERE relkind NOT IN ('c', 'S');

SELECT label, '', '', json_build_object(
    {_rights("'s'", "relowner", "relacl")}, 'comment', obj_description(oid, 'pg_class'),
    'type', format_type(seqtypid, NULL), 'start', seqstart, 'increment', seqincrement, 'minimum', seqmin,
    'maximum', seqmax, 'cache', seqcache, 'cycle', seqcycle,
    'owning column', (SELECT format('%s.%I', attrelid::regclass, attname)
                      FROM pg_depend JOIN pg_attribute ON attrelid = refobjid AND attnum = refobjsubid
                      WHERE classid = 'pg_class'::regclass AND objid = seqrelid AND refclassid = classid
                        AND deptype IN ('a', 'i')))
FROM relations JOIN pg_sequence ON seqrelid = oid;

SELECT label, '', '', json_build_object(
    {_rights("'T'", "typowner", "typacl")}, 'comment', obj_description(type.oid, 'pg_type'))
FROM relations JOIN pg_type type ON typrelid = relations.oid WHERE relkind = 'c';

SELECT format('column %s.%I', sql_name, attname), label, sql_name, json_build_object(
    'position', row_number() OVER (PARTITION BY attrelid ORDER BY attnum),
    'type', format_type(atttypid, atttypmod), 'collation', {_collation("attcollation")},
    'not null', CASE WHEN EXISTS (SELECT FROM pg_constraint WHERE conrelid = attrelid AND contype = 'n'
                                  AND NOT convalidated AND conkey[1] = attnum)
                     THEN 'not valid' ELSE attnotnull::text END,
    'default', pg_get_expr(adbin, adrelid),
    'generation', CASE attgenerated WHEN 's' THEN 'stored' WHEN 'v' THEN 'virtual' END,
    'identity', CASE attidentity WHEN 'a' THEN 'always' WHEN 'd' THEN 'by default' END,
    {_grants("attacl")}, 'comment', col_description(attrelid, attnum))
FROM relations JOIN pg_attribute ON attrelid = relations.oid AND attnum > 0 AND NOT attisdropped
LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum WHERE relkind <> 'S';

SELECT format('constraint %I of %s', conname, coalesce(relations.label, types.label)),
       coalesce(relations.label, types.label),
       coalesce(sql_name, format('(SELECT NULL::%s AS value) AS domain', format_type(typbasetype, typtypmod))),
       json_build_object(
    'definition', CASE contype WHEN 'c' THEN 'CHECK' WHEN 'x' THEN 'EXCLUDE WITH ' || conexclop::regoperator[]::text
                               ELSE pg_get_constraintdef(rule.oid) END,
    'condition', pg_get_expr(conbin, conrelid), 'deferrable', condeferrable, 'deferred', condeferred,
    'validated', convalidated, 'comment', obj_description(rule.oid, 'pg_constraint'))
FROM pg_constraint rule LEFT JOIN relations ON relations.oid = conrelid LEFT JOIN types ON types.oid = contypid
WHERE contype NOT IN ('n', 't') AND coalesce(relations.oid, types.oid) IS NOT NULL;

SELECT 'index ' || indexrelid::regclass::text, label, sql_name, json_build_object(
    'table', sql_name, 'method', amname, 'unique', indisunique,
    'nulls not distinct', indisunique AND pg_get_indexdef(indexrelid) LIKE '%) NULLS NOT DISTINCT%',
    'columns', ARRAY(
        SELECT concat_ws(' ', CASE WHEN place >= indnkeyatts THEN 'INCLUDE' END, coalesce(attname, '(expression)'),
                         'COLLATE ' || {_collation("indcollation[place]")},
                         (SELECT opcname FROM pg_opclass WHERE oid = indclass[place]),
                         (ARRAY['', 'DESC NULLS LAST', 'NULLS FIRST', 'DESC'])[nullif(indoption[place], 0) + 1])
        FROM generate_series(0, indnatts - 1) AS place
        LEFT JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[place] ORDER BY place),
    'expressions', pg_get_expr(indexprs, indrelid), 'condition', pg_get_expr(indpred, indrelid),
    'comment', obj_description(indexrelid, 'pg_class'))
FROM relations JOIN pg_index ON indrelid = relations.oid JOIN pg_class class ON class.oid = indexrelid
JOIN pg_am method ON method.oid = relam WHERE indisvalid;

SELECT format('trigger %I of %s', tgname, label), label, format('%1$s AS old, %1$s AS new', sql_name),
       json_build_object(
    'definition', replace(definition, coalesce(condition, ''), '...'), 'condition', condition,
    'state', CASE tgenabled WHEN 'O' THEN 'enabled' WHEN 'D' THEN 'disabled' WHEN 'A' THEN 'always' ELSE 'replica' END,
    'comment', obj_description(trigger.oid, 'pg_trigger'))
FROM relations JOIN pg_trigger trigger ON tgrelid = relations.oid, pg_get_triggerdef(trigger.oid) AS definition,
     substring(definition COLLATE "C", ' WHEN ([(].*[)]) EXECUTE FUNCTION ') AS condition
WHERE NOT tgisinternal AND NOT starts_with(tgname, '{NAME_PREFIX}');

SELECT format('policy %I of %s', polname, label), label, sql_name, json_build_object(
    'command', polcmd, 'permissive', polpermissive, 'roles', polroles::regrole[]::text,
    'condition', pg_get_expr(polqual, polrelid), 'check', pg_get_expr(polwithcheck, polrelid))
FROM relations JOIN pg_policy ON polrelid = relations.oid;

SELECT format('rule %I of %s', rulename, label), label, '', json_build_object('definition', pg_get_ruledef(rule.oid))
FROM relations JOIN pg_rewrite rule ON ev_class = relations.oid WHERE rulename <> '_RETURN';

SELECT label, '', '', json_build_object(
    {_rights("'T'", "typowner", "typacl")}, 'comment', obj_description(oid, 'pg_type'),
    'base type', format_type(nullif(typbasetype, 0), typtypmod), 'not null', typnotnull,
    'collation', {_collation("typcollation")}, 'default', pg_get_expr(typdefaultbin, 0),
    'labels', ARRAY(SELECT enumlabel FROM pg_enum WHERE enumtypid = types.oid ORDER BY enumsortorder))
FROM types;

SELECT format('function %I.%I(%s)', nspname, proname, oidvectortypes(proargtypes)), '', '', json_build_object(
    {_rights("'f'", "proowner", "proacl")}, 'comment', obj_description(routine.oid, 'pg_proc'),
    'kind', prokind, 'language', (SELECT lanname FROM pg_language WHERE oid = prolang),
    'arguments', concat_ws(' ', proargnames, proargmodes, proallargtypes::regtype[]),
    'default', pg_get_expr(proargdefaults, 0), 'result', pg_get_function_result(routine.oid),
    'volatility', CASE provolatile WHEN 'i' THEN 'immutable' WHEN 's' THEN 'stable' ELSE 'volatile' END,
    'strict', proisstrict, 'security definer', prosecdef, 'settings', proconfig,
    'body', prosrc, 'SQL definition', CASE prosrc WHEN '' THEN pg_get_functiondef(routine.oid) END,
    'aggregate', (SELECT concat_ws(' ', aggtransfn, aggfinalfn, aggtranstype::regtype, agginitval)
                  FROM pg_aggregate WHERE aggfnoid = routine.oid))
FROM pg_proc routine JOIN schemas ON schemas.oid = pronamespace
WHERE proname !~ '^txstore_' AND {_is_own("pg_proc", "routine.oid")};

SELECT format('collation %I.%I', nspname, collname), '', '', json_build_object(
    'owner', pg_get_userbyid(collowner), 'comment', obj_description(own.oid, 'pg_collation'),
    'provider', collprovider, 'deterministic', collisdeterministic,
    'locale', CASE collprovider WHEN 'c' THEN collcollate || ' ' || collctype END,
    'language tag', coalesce(to_jsonb(own) ->> 'colllocale', to_jsonb(own) ->> 'colliculocale'),
    'rules', to_jsonb(own) ->> 'collicurules')
FROM pg_collation own JOIN schemas ON schemas.oid = collnamespace WHERE {_is_own("pg_collation", "own.oid")};

SELECT 'operator ' || own.oid::regoperator::text, '', '', json_build_object(
    'owner', pg_get_userbyid(oprowner), 'function', oprcode::regprocedure::text)
FROM pg_operator own JOIN schemas ON schemas.oid = oprnamespace WHERE {_is_own("pg_operator", "own.oid")};

SELECT 'text search configuration ' || own.oid::regconfig::text, '', '', json_build_object(
    'owner', pg_get_userbyid(cfgowner),
    'mapping', ARRAY(SELECT maptokentype || ' ' || mapdict::regdictionary::text FROM pg_ts_config_map
                     WHERE mapcfg = own.oid ORDER BY maptokentype, mapseqno))
FROM pg_ts_config own JOIN schemas ON schemas.oid = cfgnamespace WHERE {_is_own("pg_ts_config", "own.oid")};

SELECT 'text search dictionary ' || own.oid::regdictionary::text, '', '', json_build_object(
    'owner', pg_get_userbyid(dictowner), 'options', dictinitoption)
FROM pg_ts_dict own JOIN schemas ON schemas.oid = dictnamespace WHERE {_is_own("pg_ts_dict", "own.oid")}
""".split(";\n\n")


def read_definitions(run: Callable[[str], Iterable[Sequence[Any]]]) -> dict[str, Definition]:
    """Returns the objects by their labels, such as "index public.names". `run` needs an empty search path.

    Each of the "privileges" is a list with the grantee, which is "" for PUBLIC, the privilege and the grant option.
    A default privilege also has the creating role, and the kind of its objects.
    """
    selection = "SELECT label, parent, scope, properties::text FROM ({}) AS found (label, parent, scope, properties)"
    return {
        label: Definition(parent, scope, json.loads(properties))
        for query in _QUERIES
        for label, parent, scope, properties in run(f"{_WITH} {selection.format(query)}")
    }
