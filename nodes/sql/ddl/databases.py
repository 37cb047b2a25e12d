"""Plans the statements about databases (docs/architecture/sql.md#catalog).

A database is an entry of the catalog, and a *namespace* with which the names of its objects begin. A *marker* is an
entry that holds a namespace under a name which no client can use (txstore/protocol/namespaces.py).

    CREATE:  stage a marker ── copy the template's entries ── copy their rows ── the marker becomes the database
    DROP:    the database becomes a staged marker ── drop its entries in batches ── drop the marker

A *staged* entry belongs to a running request, and a clean-up removes it if that request fails (planner.py). Nobody can
name the entries of a namespace that has only a marker. So each statement takes effect in one small change, and the
clean-up finishes a DROP just as it undoes a CREATE.
"""

from __future__ import annotations

import re
from itertools import accumulate

import msgspec
import xxhash
from msgspec.structs import replace

from nodes.graphs import closure
from nodes.sql.access import access_for
from nodes.sql.catalog import Catalog
from nodes.sql.databases import (
    DEFAULT_LOCALE,
    all_databases,
    database_def,
    database_entry,
    find_database,
    require_database,
)
from nodes.sql.ddl.planner import (
    BATCH_ENTRIES,
    MAX_CHANGE_BYTES,
    DdlPlan,
    DdlRequest,
    VacatedDatabase,
    lock_namespace,
    planned_change,
    preempt_all,
)
from nodes.sql.prepare import RESERVED_PREFIX
from nodes.sql.privileges import ROLES_ENTRY, Roles, with_owner
from nodes.sql.schema import SHARED_KINDS, DatabaseDef, EntryKind, Locale, TableDef
from txstore.errors import BadRequest, NotSupported, TooLarge
from txstore.protocol import temporary
from txstore.protocol.database_commands import (
    ACCESS_OPTION,
    MOVE_OPTION,
    SOURCE_OPTION,
    DatabaseAction,
    DatabaseCommand,
)
from txstore.protocol.namespaces import BUILT_IN, DATABASE_PREFIX, local_name, marker_name, namespace_of, new_namespace
from txstore.protocol.requests import DatabaseAccess
from txstore.protocol.restoring import FIRST_NAME_OPTION, restore_of
from txstore.protocol.roles import ADMIN, Privileges
from txstore.protocol.schema_log import SourceServer

MAX_DATABASES = 1_000  # every embedded database lists them all
_ALTERABLE = {"owner", "is_template", "allow_connections", "connection_limit", "tablespace"}
_LOCALE = {"locale", "locale_provider", "lc_collate", "lc_ctype", "builtin_locale", "icu_locale", "icu_rules"}
_FIXED = {  # patterns for the only values that these options may have; "" refuses the option
    "connection_limit": "-1", "tablespace": "pg_default", "encoding": "utf[-_]?8|unicode|6",
    "strategy": "wal_log|file_copy", "oid": "", "collation_version": "",
}  # fmt: skip
_WIDENING = (DatabaseAccess.CLOSED, DatabaseAccess.FOLLOWED, DatabaseAccess.OPEN)  # each allows more than the last
_BOOLEANS = {"true": True, "on": True, "1": True, "false": False, "off": False, "0": False}


class DatabasePlanner:
    """Plans one statement that creates, alters or drops a database.

    `entries` has those of all databases. The methods raise the error for the client.
    """

    def __init__(self, request: DdlRequest, command: DatabaseCommand, entries: Catalog) -> None:
        self._request = request
        self._command = command
        self._entries = entries
        self._roles = Roles(entries.table(ROLES_ENTRY))
        self._role = request.context.role_id

    def plan(self) -> DdlPlan:
        """Returns the next change for the statement. A CREATE with a template is planned several times
        (`needs_staging`).
        """
        command = self._command
        if command.action in (DatabaseAction.CREATE, DatabaseAction.DROP) and not self._request.is_alone:
            message = f"{command.action.upper()} DATABASE cannot run inside a transaction block"
            raise BadRequest(message, sqlstate="25001")
        if command.action == DatabaseAction.CREATE:
            return self._create()
        if command.action == DatabaseAction.DROP and command.options["if exists"] and self._find(command.name) is None:
            return self._change([])
        old = self._find(command.name) or require_database(self._entries.table, command.name)
        if command.role:
            return self._change([database_entry(command.name, self._with_role_setting(database_def(old)), old)])
        self._require_member(old.privileges.owner, f"must be owner of database {command.name}")
        if "owner" in command.options:
            self._require_createdb("change owner of")
            old = replace(old, privileges=with_owner(old.privileges, self._new_owner()))
        if command.action in (DatabaseAction.DROP, DatabaseAction.RENAME):
            self._refuse_restricted(old)
        if command.action == DatabaseAction.DROP:
            return self._vacating(self._drop(old))
        if ACCESS_OPTION in command.options and self._request.context.is_mover:
            return self._set_access(old, _access(command.options))
        if SOURCE_OPTION in command.options and self._request.context.is_mover:
            return self._set_source(old, msgspec.json.decode(command.options[SOURCE_OPTION], type=SourceServer))
        if "unicode" in command.options and self._request.is_restore:
            return self._set_locale(old, DEFAULT_LOCALE if _boolean(command.options, "unicode", False) else Locale())
        if command.action == DatabaseAction.RENAME:
            return self._vacating(self._rename(old, command.value or ""))
        return self._change([database_entry(command.name, self._altered(database_def(old)), old)])

    def _require_member(self, role: int, message: str) -> None:
        """Raises BadRequest with this message unless the statement's role has the privileges of `role`."""
        if not self._roles.is_member(self._role, role):
            raise BadRequest(message, sqlstate="42501")

    def _require_createdb(self, action: str) -> None:
        if self._role not in self._roles.by_id or not self._roles.by_id[self._role].may_create_databases:
            self._require_member(ADMIN, f"permission denied to {action} database")

    def _new_owner(self) -> int:
        """Returns the role that OWNER names, or else the statement's own. Raises BadRequest."""
        owner = self._roles.named(name := self._command.options.get("owner", "current_user"), self._request.context)
        self._require_member(owner, f'must be able to SET ROLE "{name}"')
        return owner

    def _find(self, name: str) -> TableDef | None:
        return find_database(self._entries.table, name, finds_hidden=self._request.is_restore)

    def _change(self, put: list[TableDef], needs_staging: bool = False) -> DdlPlan:
        planned = planned_change(self._request, self._entries, put, [])
        return DdlPlan(planned, [entry.name for entry in put], needs_staging, stages_online=needs_staging)

    def _with_role_setting(self, old: DatabaseDef) -> DatabaseDef:
        """Returns the definition after ALTER ROLE … IN DATABASE. An ordinary role may change only its own settings."""
        command = self._command
        context = self._request.context
        role = int(command.role) if self._request.is_restore else self._roles.named(command.role, context)
        if role != self._role or role != context.session_role_id:
            self._require_member(ADMIN, "permission denied to alter role")
        # RESET has the value None, and RESET ALL names no setting.
        kept = [
            (id, name, text) for id, name, text in old.role_settings if id != role or command.setting not in ("", name)
        ]
        added = [] if command.value is None else [(role, command.setting, command.value)]
        return replace(old, role_settings=(*kept, *added))

    def _altered(self, old: DatabaseDef) -> DatabaseDef:
        """Returns the definition after COMMENT, SET, RESET, or an ALTER of options."""
        command = self._command
        if command.action == DatabaseAction.COMMENT:
            return replace(old, comment=command.value or "")
        if command.action == DatabaseAction.SET:
            if self._request.is_restore and not command.setting:  # the saved settings of the roles follow too
                old = replace(old, role_settings=())
            # RESET has the value None, and RESET ALL names no setting.
            values = {**dict(old.settings), command.setting: command.value} if command.setting else {}
            return replace(old, settings=tuple([(name, text) for name, text in values.items() if text is not None]))
        options = dict(command.options)
        # A restored script has READ_COMMITTED beside this option if the database had it. Scripts of 0.4.0 never do.
        if self._request.is_restore and "allow_connections" in options:
            old = replace(old, reads_committed=options.pop("read_committed", "") == "true")
        new = _with_options(old, options, _ALTERABLE)
        if command.name == "template0" and new.allows_connections:
            raise NotSupported("connections to template0: change template1, or a template of your own")
        if command.name == self._request.context.database and not new.allows_connections:
            raise BadRequest("cannot disallow connections for current database", sqlstate="22023")
        if not old.namespace and not new.allows_connections:
            raise NotSupported(f"ALLOW_CONNECTIONS false for {command.name}, which has the store's own tables")
        return new

    def _set_locale(self, old: TableDef, locale: Locale) -> DdlPlan:
        """Plans to change the locale of an existing database, which only a new cluster and a restore do.

        Only the store's own tables may exist, which mean the same under both locales (docs/architecture/sql.md#values).
        """
        detail = database_def(old)
        if detail.locale == locale:
            return self._change([])
        for entry in self._entries.by_name.values():
            is_own = entry.kind in (*SHARED_KINDS, EntryKind.SCHEMA) or entry.name.startswith(RESERVED_PREFIX)
            if namespace_of(entry.name) == detail.namespace and not is_own:
                message = f"the database {old.short_name} has another locale, and already has the {entry.kind}"
                raise BadRequest(f"{message} {entry.local_name}; it stays as it is", sqlstate="55000")
        # A new cluster gets the default locale and READ COMMITTED here. A restore sets its own isolation level later.
        detail = replace(detail, locale=locale, reads_committed=locale == DEFAULT_LOCALE)
        plan = self._change([database_entry(old.short_name, detail, old)])
        lock_namespace(plan.planned, detail.namespace)
        return plan

    def _refuse_restricted(self, database: TableDef) -> None:
        if access_for(database, self._request.context) != DatabaseAccess.OPEN:
            message = f'the database "{database.short_name}" is being moved, so it cannot be dropped or renamed'
            advice = "End the move with `txstore move abandon` or `txstore move finish`"
            raise BadRequest(f"{message}; nothing was changed. {advice}", sqlstate="55006")

    def _set_access(self, old: TableDef, access: DatabaseAccess) -> DdlPlan:
        """Plans to change what users may do in a database (nodes/sql/access.py).

        No transaction that was planned under a wider access may commit after this change. The change locks all objects
        of the database, so those that have begun to use one end before it. Its marker makes the plans of all others
        stale, as after a rename. A node draws from a sequence outside of the statement's transaction, and then checks
        only the sequence's version. So each sequence gets a new one.
        """
        if old.short_name in BUILT_IN:
            raise NotSupported(f"a move into the built-in database {old.short_name}: choose another name")
        before = database_def(old)
        after = replace(before, access=access)
        if access == DatabaseAccess.OPEN:
            after = replace(after, move="", source=None)
        if _WIDENING.index(access) >= _WIDENING.index(before.access):
            return self._change([database_entry(old.short_name, after, old)])
        objects = _contents(self._entries, before.namespace)
        entry = database_entry(old.short_name, replace(after, renames=before.renames + 1), old)
        sequences = [obj for obj in objects if obj.kind == EntryKind.SEQUENCE]
        plan = self._change([entry, _lasting_marker(old), *sequences])
        lock_namespace(plan.planned, before.namespace)  # a new object may belong to none of the existing ones
        preempt_all(plan.planned, objects, self._roles)
        return plan

    def _set_source(self, old: TableDef, source: SourceServer) -> DdlPlan:
        detail = database_def(old)
        if detail.source == source or detail.access == DatabaseAccess.OPEN:
            return self._change([])
        return self._change([database_entry(old.short_name, replace(detail, source=source), old)])

    def _vacating(self, plan: DdlPlan) -> DdlPlan:
        """Makes a plan wait for the sessions in its database. A mover ends them, because it has closed that."""
        is_forced = bool(self._command.options.get("force")) or self._request.context.is_mover
        return replace(plan, vacated=VacatedDatabase(self._command.name, is_forced, self._request.context))

    def _drop(self, old: TableDef) -> DdlPlan:
        if database_def(old).is_template and not restore_of(old.short_name):
            raise BadRequest("cannot drop a template database", sqlstate="42809")
        if old.short_name == self._request.context.database:
            raise BadRequest("cannot drop the currently open database", sqlstate="55006")
        if old.short_name in BUILT_IN:
            raise NotSupported(f"dropping the built-in database {old.short_name}: drop its schemas")
        return replace(self._change([_marker(old, self._request.job_id)]), needs_clean_up=True)

    def _rename(self, old: TableDef, name: str) -> DdlPlan:
        self._require_createdb("rename")
        self._refuse_existing(name)
        if restore_of(old.short_name):
            self._require_room()
        if old.short_name == self._request.context.database:
            raise NotSupported("current database cannot be renamed")
        if old.short_name in BUILT_IN:
            raise NotSupported(f"renaming the built-in database {old.short_name}: use it as a TEMPLATE")
        detail = replace(database_def(old), renames=database_def(old).renames + 1)
        # The new marker makes the plans stale that were made under the old name (`Catalog.absent_names`).
        return self._change([database_entry(name, detail, old), _lasting_marker(old)])

    def _refuse_existing(self, name: str) -> None:
        if restore_of(name) and not self._request.is_restore:
            raise BadRequest(f'the name "{name}" is reserved for restores', sqlstate="42939")
        if self._find(name) is not None:
            raise BadRequest(f'database "{name}" already exists', sqlstate="42P04")
        if (older := self._entries.table(DATABASE_PREFIX + name)) is not None:
            raise NotSupported(f'the database "{name}" beside the {older.kind} "{older.name}": choose another name')

    def _require_room(self) -> None:
        if len(all_databases(self._entries.by_name.values())) >= MAX_DATABASES:
            raise TooLarge(f"a cluster has at most {MAX_DATABASES} databases: drop one, or use schemas")

    def _create(self) -> DdlPlan:
        """Plans the next stage of CREATE DATABASE.

        The request's marker, if it has one, shows that the copy has begun.
        """
        name = self._command.name
        options = self._command.options
        entries = self._entries
        if (template := self._find(options.get("template", "template1"))) is None:
            raise BadRequest(f'template database "{options["template"]}" does not exist', sqlstate="3D000")
        self._require_createdb("create")
        if not database_def(template).is_template:
            self._require_member(
                template.privileges.owner, f'permission denied to copy database "{template.short_name}"'
            )
        namespace = new_namespace(options.get(FIRST_NAME_OPTION, name), self._request.last_used(entries) + 1)
        detail = DatabaseDef(namespace, _locale(template, options), reads_committed=True)
        known = {"template", *_ALTERABLE, *_LOCALE, *_FIXED}
        if self._request.is_restore:
            known.add(FIRST_NAME_OPTION)
        if self._request.context.is_mover:
            known |= {ACCESS_OPTION, MOVE_OPTION}
            detail = replace(detail, access=_access(options), move=options.get(MOVE_OPTION, ""))
        new = database_entry(name, _with_options(detail, options, known))
        new = replace(new, privileges=Privileges(self._new_owner(), defaults=template.privileges.defaults))
        self._refuse_existing(name)
        if not restore_of(name):
            self._require_room()
        sources = _contents(entries, database_def(template).namespace)
        # The marker keeps this digest as its script, so that later stages notice a change of the template.
        digest = xxhash.xxh3_128_hexdigest(repr([(entry.id, entry.version) for entry in sources]).encode())
        marker = next((entry for entry in entries.by_name.values() if entry.job_id == self._request.job_id), None)
        if marker is None and not sources:
            return self._change([new])
        if marker is None:
            return self._change([replace(_marker(new, self._request.job_id), script=digest)], needs_staging=True)
        if marker.script != digest:  # the template has changed, or a clean-up has begun and replaced the digest
            raise template_changed()
        return self._fill(marker, sources)

    def _fill(self, marker: TableDef, sources: list[TableDef]) -> DdlPlan:
        """Plans to copy the next batch of the template's entries. Once all exist, it plans to copy the rows and name
        the database.
        """
        entries = self._entries
        namespace = database_def(marker).namespace
        names = {source.name: namespace + local_name(source.name) for source in sources}
        if missing := [source for source in sources if entries.table(names[source.name]) is None][:BATCH_ENTRIES]:
            clones = [_clone(source, names) for source in missing]
            sizes = accumulate([len(msgspec.msgpack.encode(clone)) for clone in clones])
            fitting = sum([size <= MAX_CHANGE_BYTES // 2 for size in sizes])
            batch = self._change(clones[: fitting or 1], needs_staging=True)
            # A clean-up may drop the marker meanwhile, and nobody would ever drop a batch that came after it.
            lock_namespace(batch.planned, namespace)
            return batch
        plan = self._change([database_entry(self._command.name, database_def(marker), marker)])
        stored = [
            source
            for source in sources
            if source.kind in (EntryKind.TABLE, EntryKind.SEQUENCE) or source.is_stored_index
        ]
        plan.copies = [(source.id, entries.by_name[names[source.name]].id) for source in stored]
        return plan


def template_changed() -> BadRequest:
    message = "the source database is being accessed by other users, or its copy was interrupted"
    return BadRequest(f"{message}; no database was created. Try again", sqlstate="55006")


def _marker(database: TableDef, job_id: str) -> TableDef:
    """Returns the marker for the database's current number of renames. With a `job_id`, it is staged."""
    name = marker_name(database_def(database).namespace, database_def(database).renames)
    return replace(database, name=name, short_name=name, script="", job_id=job_id)


def _lasting_marker(database: TableDef) -> TableDef:
    """Returns the new entry that makes the plans stale which were made for this version of the database."""
    return replace(_marker(database, ""), id=0, privileges=Privileges())


def _contents(entries: Catalog, namespace: str) -> list[TableDef]:
    """Returns the entries that a copy of this database gets, ordered by id.

    It leaves out what belongs to the store, to a session, or to a running schema change.
    """
    members = [entry for entry in entries.by_name.values() if namespace_of(entry.name) == namespace]
    excluded = [
        entry
        for entry in members
        if entry.job_id or entry.name.startswith(RESERVED_PREFIX) or temporary.schema_of(entry.name)
    ]
    skipped = {entry.id for entry in closure(excluded, entries.dependents)}
    copied = [entry for entry in members if entry.id not in skipped and entry.kind not in SHARED_KINDS]
    return sorted(copied, key=lambda entry: entry.id)


def _clone(entry: TableDef, names: dict[str, str]) -> TableDef:
    """Returns a new entry like this one. `names` maps the names in the template to those in the new database."""
    depends_on = tuple([names.get(name, name) for name in entry.depends_on])
    renamed = replace(entry, name=names[entry.name], depends_on=depends_on)
    return replace(renamed, id=0, complete_at=0, origin=None, first_id=0, ancestry=None)


def _with_options(old: DatabaseDef, options: dict[str, str], known: set[str]) -> DatabaseDef:
    """Applies the options of CREATE or ALTER DATABASE.

    Raises BadRequest for one that is not `known`, or not supported.
    """
    for option, value in options.items():
        if option not in known:
            raise BadRequest(f'option "{option}" not recognized', sqlstate="42601")
        if option in _FIXED and not re.fullmatch(_FIXED[option], value, re.I):
            raise NotSupported(f"a database with {option.upper()} {value[:80]}: leave out this option")
    return replace(
        old,
        is_template=_boolean(options, "is_template", old.is_template),
        allows_connections=_boolean(options, "allow_connections", old.allows_connections),
    )


def _access(options: dict[str, str]) -> DatabaseAccess:
    value = options.get(ACCESS_OPTION, DatabaseAccess.OPEN)
    if value not in _WIDENING:
        raise BadRequest(f"unrecognized access: {value[:80]}", sqlstate="22023")
    return DatabaseAccess(value)


def _boolean(options: dict[str, str], option: str, default: bool) -> bool:
    if (value := _BOOLEANS.get(options.get(option, str(default)).lower())) is None:
        raise BadRequest(f"{option} requires a Boolean value", sqlstate="42601")
    return value


def _locale(template: TableDef, options: dict[str, str]) -> Locale:
    """Returns the locale of a new database, from its options and its template. Raises BadRequest.

    A locale without a provider means the C library's, as it does in most installations of PostgreSQL.
    """
    old = database_def(template).locale
    common = options.get("locale", "")
    names_libc = old.locale_provider == "builtin" and options.keys() & {"locale", "lc_collate", "lc_ctype"}
    provider = options.get("locale_provider", "libc" if names_libc else old.locale_provider).lower()
    if provider not in ("builtin", "icu", "libc"):
        raise BadRequest(f"unrecognized locale provider: {provider[:80]}", sqlstate="42P17")
    for option in options.keys() & {"builtin_locale", "icu_locale", "icu_rules"}:
        if not option.startswith(provider):
            raise BadRequest(f"{option.upper()} cannot be specified with the provider {provider}", sqlstate="42P17")
    new = Locale(
        provider,
        options.get("lc_collate", common or old.lc_collate),
        options.get("lc_ctype", common or old.lc_ctype),
        options.get("builtin_locale", common or old.builtin_locale).replace("UTF8", "UTF-8")
        if provider == "builtin"
        else "",
        options.get("icu_locale", common or old.icu_locale) if provider == "icu" else "",
        options.get("icu_rules", old.icu_rules) if provider == "icu" else "",
    )
    if provider != "libc" and not (new.builtin_locale or new.icu_locale):
        raise BadRequest(f"LOCALE or {provider.upper()}_LOCALE must be specified", sqlstate="22023")
    if new != old and template.short_name != "template0":
        message = "new locale is incompatible with the locale of the template database"
        raise BadRequest(message, sqlstate="22023", detail={"hint": "Use template0 as template."})
    return new
