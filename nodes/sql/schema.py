"""Defines the catalog's entries and their changes, which `s0`, the engines and the planner share.

Every schema object is an entry of the catalog (`TableDef`), and `EntryKind` lists their kinds. Only tables, indexes and
sequences have rows. A schema change increases the catalog version, and stamps it on the entries that it changes. Ids
are taken from the same counter, so they are never reused.

A change that has to convert rows makes a new entry with a new id, and a dropped column stays as a hidden one. So the
columns of an entry only grow, and older plans can still read older snapshots. Primary key columns are NOT NULL, and
`shard_by` is a subset of them.
"""

from __future__ import annotations

from enum import IntEnum, StrEnum
from typing import Any

import msgspec

from txstore.protocol.namespaces import local_name
from txstore.protocol.quoting import quote
from txstore.protocol.requests import DatabaseAccess
from txstore.protocol.roles import NO_GRANTS, Privileges, Role
from txstore.protocol.schema_log import SourceServer

# The types that the engine compares and computes with (values/types.py).
SMALLINT = "SMALLINT"
INT = "INT"
BIGINT = "BIGINT"
NUMERIC = "NUMERIC"
REAL = "REAL"
DOUBLE = "DOUBLE PRECISION"
TEXT = "TEXT"
VARCHAR = "VARCHAR"
BOOLEAN = "BOOLEAN"
BYTEA = "BYTEA"
UUID = "UUID"
DATE = "DATE"
TIME = "TIME"
TIMESTAMP = "TIMESTAMP"
TIMESTAMPTZ = "TIMESTAMPTZ"


class EntryKind(StrEnum):
    """The kind of schema object that an entry of the catalog describes.

    The values are stored, appear in messages, and are those of the view `txstore_objects` (nodes/postgres/setup/).
    """

    TABLE = "table"  # this includes materialized views
    INDEX = "index"
    SEQUENCE = "sequence"
    FOREIGN_KEY = "foreign key"
    VIEW = "view"
    TYPE = "type"
    DOMAIN = "domain"
    SCHEMA = "schema"
    FUNCTION = "function"
    PROCEDURE = "procedure"
    AGGREGATE = "aggregate"
    TRIGGER = "trigger"
    EXTENSION = "extension"
    COLLATION = "collation"
    SEARCH_CONFIGURATION = "text search configuration"
    SEARCH_DICTIONARY = "text search dictionary"
    STATISTICS = "statistics"  # of CREATE STATISTICS; only the definition is kept
    DATABASE = "database"
    ROLE = "role"
    OTHER = "other"  # an object of PostgreSQL that the store refuses, such as a range type


ROUTINES = (EntryKind.FUNCTION, EntryKind.PROCEDURE, EntryKind.AGGREGATE)
# A statement can use these without naming them, such as the operators of an extension.
IMPLICIT_KINDS = (EntryKind.EXTENSION, EntryKind.SEARCH_CONFIGURATION, EntryKind.SEARCH_DICTIONARY)
# Each of these has a name space of its own. See `catalog.name_in_catalog`.
SUFFIXED_KINDS = (*IMPLICIT_KINDS, EntryKind.COLLATION, EntryKind.STATISTICS)
_KIND_SUFFIXES = tuple([f" ({kind})" for kind in SUFFIXED_KINDS])
SHARED_KINDS = (EntryKind.DATABASE, EntryKind.ROLE)  # these belong to the cluster, and every database sees them
OBJECT_ID_TYPES = "reg(class|type|namespace|collation|config|dictionary|proc|procedure)"  # their values name entries


class ConstraintTiming(IntEnum):
    """Says when a constraint is checked, unless SET CONSTRAINTS says otherwise.

    The values are stored. Each is the sum of `condeferrable` and `condeferred` in pg_constraint.
    """

    IMMEDIATE = 0  # it is NOT DEFERRABLE
    DEFERRABLE = 1  # it is DEFERRABLE INITIALLY IMMEDIATE
    DEFERRED = 2  # it is DEFERRABLE INITIALLY DEFERRED


SHARD_SLOTS = 1024  # a shard key is hashed to one of these, and each shard owns a range of them (shard_map.py)
CATALOG_TABLE = 1  # the id of the system table on s0 that lists all others
UNCOMMITTED = (1 << 63) - 1  # stands for the commit timestamp of a transaction that is still open


class ColumnDef(msgspec.Struct, array_like=True, frozen=True):
    """Describes a column. Values are in the engine's form.

    A new row gets `default` if `has_default`, or its transaction's time if `default_is_now`. PostgreSQL computes every
    other default from `default_sql`. Rows that are older than the column have its `missing_value`. PostgreSQL does not
    see a hidden column, which is a dropped one or the key of a table without a usable primary key.
    """

    name: str
    type: str
    not_null: bool = False
    has_default: bool = False
    default: Any = None
    default_is_now: bool = False
    before: tuple[Any] | None = None  # holds the `missing_value`, which may be NULL; None means `default`
    stored_as: str = ""  # its name in the engine, which never changes; "" means `name`
    is_hidden: bool = False
    is_generated: bool = False
    default_sql: str = ""
    is_stored: bool = False  # it is generated, and not VIRTUAL; version 0.4.0 did not record that

    @property
    def physical(self) -> str:
        """Returns the column's name in the engine."""
        return self.stored_as or self.name

    @property
    def sql(self) -> str:
        """Returns the quoted name by which the engine's SQL refers to the column."""
        return quote(self.stored_as or self.name)

    @property
    def missing_value(self) -> Any:
        """Returns the value that the column has in rows which are older than it."""
        return self.default if self.before is None else self.before[0]


class CheckDef(msgspec.Struct, array_like=True, frozen=True):
    """Holds a CHECK constraint's name, and its expression in the engine's dialect ("" if only PostgreSQL has it)."""

    name: str
    expression: str


class TokenKind(StrEnum):
    """Says what the tokens of one key of an inverted index are (gather/tokens.py). The values are stored."""

    NONE = "none"  # no search can use the key
    SCALAR = "scalar"  # the value itself, as with btree_gin
    ARRAY = "array"
    JSON = "json"
    HSTORE = "hstore"
    LEXEMES = "lexemes"
    TRIGRAMS = "trigrams"


class KeyTokens(msgspec.Struct, array_like=True, frozen=True):
    """Says that an inverted index holds this `kind` of tokens of the expression `indexed`, as CREATE INDEX has it."""

    kind: TokenKind
    indexed: str


class IndexKey(msgspec.Struct, array_like=True, frozen=True):
    """Describes one key of an index.

    PostgreSQL computes the key from a row by `expression`, as a value of `type`. `compared` is the engine's SQL by
    which a search compares it, or "" if searches cannot use it. `column` is its position in the table, or -1 if it is
    not a plain column. With a `folding`, the index holds the folded value (values/collations.py). An inverted index
    holds the `tokens` that it finds in the text of the value.
    """

    expression: str
    type: str
    compared: str = ""
    column: int = -1
    folding: str = ""
    tokens: KeyTokens | None = None


class IndexDef(msgspec.Struct, array_like=True, frozen=True, tag="index"):
    """Describes an index. It has rows only if it has `keys` (nodes/sql/gather/indexes.py).

    `columns` are the positions of all columns that it depends on. A partial index has PostgreSQL's `condition`, whose
    conjuncts in the engine's dialect are `conjuncts`. Unless it `is_lossless`, different values may have the same key,
    such as a hash. An exclusion constraint is a unique index over its equality columns that is not lossless: only rows
    with the same key can conflict, and PostgreSQL decides whether they do. An inverted index has no keys that
    could be lost or compared, only tokens. `checked_types` are those of its constant arrays and records with a domain.
    """

    keys: tuple[IndexKey, ...] = ()
    columns: tuple[int, ...] = ()
    is_unique: bool = False
    nulls_are_equal: bool = False
    is_lossless: bool = True
    timing: ConstraintTiming = ConstraintTiming.IMMEDIATE
    condition: str = ""
    conjuncts: tuple[str, ...] = ()
    is_primary: bool = False
    is_exclusion: bool = False
    checked_types: tuple[str, ...] = ()


class ForeignKeyDef(msgspec.Struct, array_like=True, frozen=True, tag="foreign key"):
    """Describes a foreign key. The `depends_on` of its entry has the child table first, and then the parent table.

    `columns` and `parent_columns` are positions in these tables. The key `has_action` if deleting or changing a parent
    does anything but NO ACTION. DISABLE TRIGGER ALL on one of the tables disables that side: its writes are not
    checked, and cause no action.
    """

    columns: tuple[int, ...]
    parent_columns: tuple[int, ...]
    is_match_full: bool
    has_action: bool
    timing: ConstraintTiming
    compared_as: tuple[str, ...] = ()  # each column's `parent` for values/foreign_keys.py; older entries lack them
    is_child_disabled: bool = False
    is_parent_disabled: bool = False


class SequenceDef(msgspec.Struct, array_like=True, frozen=True, tag="sequence"):
    """Describes a sequence. Its row is created on first use, and until then `first` and `is_called` are its
    `SequenceState` (sequences.py). `cache` has no effect.
    """

    first: int
    increment: int
    min_value: int
    max_value: int
    cache: int
    is_called: bool = False


class RolesDef(msgspec.Struct, array_like=True, frozen=True, tag="roles"):
    """Holds all roles of the cluster, which share one entry (privileges.py)."""

    roles: tuple[Role, ...]


class SequenceState(msgspec.Struct, array_like=True, frozen=True):
    """Says how far a sequence has come. Unless it `is_called`, `last_value` is also its next value."""

    last_value: int
    is_called: bool


class Locale(msgspec.Struct, array_like=True, frozen=True):
    """Holds the locale of a database. The fields have the names of the options of CREATE DATABASE."""

    locale_provider: str = "libc"
    lc_collate: str = "C"
    lc_ctype: str = "C"
    builtin_locale: str = ""
    icu_locale: str = ""
    icu_rules: str = ""

    @property
    def columns(self) -> dict[str, str | None]:
        """Returns the locale as values of the columns of pg_database."""
        return {
            "datlocprovider": self.locale_provider.removeprefix("lib")[0],
            "datcollate": self.lc_collate,
            "datctype": self.lc_ctype,
            "datlocale": self.builtin_locale or self.icu_locale or None,
            "daticurules": self.icu_rules or None,
        }


class DatabaseDef(msgspec.Struct, array_like=True, frozen=True, tag="database"):
    """Describes a database. The names of its objects begin with its `namespace` (txstore/protocol/namespaces.py).

    `settings` has the pairs of name and value from ALTER DATABASE … SET. `renames` counts how often it has been
    renamed, or has got a stricter `access`; each time, a marker has made its plans stale. `access` and `move` are as in
    `DatabaseInfo`. They are not in the entry's script, so no backup has them.
    """

    namespace: str = ""
    locale: Locale = Locale()
    is_template: bool = False
    allows_connections: bool = True
    settings: tuple[tuple[str, str], ...] = ()
    comment: str = ""
    renames: int = 0
    reads_committed: bool = False  # READ COMMITTED is the default of its SQL sessions, as in all databases since 0.5.0
    access: DatabaseAccess = DatabaseAccess.OPEN
    move: str = ""
    role_settings: tuple[tuple[int, str, str], ...] = ()  # from ALTER ROLE … IN DATABASE: a role's id, name and value
    source: SourceServer | None = None  # the server that follows it after a move


class MaterializedViewDef(msgspec.Struct, array_like=True, frozen=True, tag="materialized view"):
    """Marks a table that only its query fills."""

    is_populated: bool


class OnCommit(StrEnum):
    """Says what the end of a transaction does to a temporary table. The values are stored."""

    PRESERVE_ROWS = ""  # as for any other table, so the entry has no `OnCommitDef`
    DELETE_ROWS = "delete rows"
    DROP = "drop"


class OnCommitDef(msgspec.Struct, array_like=True, frozen=True, tag="on commit"):
    """Marks a temporary table whose transactions end with this `action`: DROP or DELETE_ROWS."""

    action: OnCommit


class TableOrigin(msgspec.Struct, array_like=True, frozen=True):
    """Holds the id of the table that a copy or a TRUNCATE has replaced, so that a change feed can continue across that.

    If all rows have kept their values, `columns` has the old position of each column, or -1 for a new one. Otherwise it
    is None. An origin is about one step and the rows that were there, and `Ancestry` about all copies and all old rows.
    """

    table: int
    columns: tuple[int, ...] | None = None


class ColumnAncestry(msgspec.Struct, array_like=True, frozen=True):
    """Identifies a column across the copies of its table, and says what ADD COLUMN has given the rows of that time.

    `identity` is the id of the table to which it was added, and its position there. The rows have all got the one
    value in `constant`. If that is None, `default_sql` has computed their values, or "" says that nobody knows how.
    """

    identity: tuple[int, int]
    constant: tuple[Any] | None
    default_sql: str = ""


class Ancestry(msgspec.Struct, array_like=True, frozen=True):
    """Says that the copies since the `table` with this id have converted no column, and have kept the primary key. So
    an undo can bring back a row of any of them. `columns` has one item for each column that the last copy began with.

    `TableOrigin` cannot tell that, because it describes only the rows that were there to be copied.
    """

    table: int
    columns: tuple[ColumnAncestry, ...]


class TableDef(msgspec.Struct, array_like=True, frozen=True, cache_hash=True):
    """Describes an entry of the catalog, which may be any kind of schema object.

    `name` is unique, and has the schema in front unless that is `public`. Statements mention the entry as `short_name`.
    `script` creates it in PostgreSQL as `sql_name`, after the entries that it `depends_on`. `detail` has what only its
    `kind` needs. `version` is the catalog version of its last change, and `shape` is part of its `physical` name.

    `primary_key` and `shard_by` hold positions in `columns`, in key order. The rows are complete from the version
    `complete_at` on. An entry with a `job_id` is *staged*: it is still being filled for a schema change, and only that
    change knows it. A table gets a new `id` when it is emptied or copied, and then `first_id` is its original id, and
    `origin` names its predecessor. A copy that converts nothing also has an `ancestry`. `gaps` lists unused columns in
    a shard's SQLite table, so only that shard's own definition has any (nodes/storage/sqlite/layout.py).
    `defined_in` is the version since which only its privileges have changed, or 0 if its last change did more.
    An entry `is_old` if a version before 0.6.0 has described it, and it was not converted since (nodes/conversion/).
    An index `has_old_keys` from that conversion of its text until it is built again.
    """

    id: int
    name: str
    version: int
    shape: int
    columns: tuple[ColumnDef, ...]
    primary_key: tuple[int, ...]
    shard_by: tuple[int, ...]
    checks: tuple[CheckDef, ...] = ()
    kind: EntryKind = EntryKind.TABLE
    short_name: str = ""
    sql_name: str = ""
    script: str = ""
    depends_on: tuple[str, ...] = ()
    detail: (
        IndexDef | ForeignKeyDef | SequenceDef | MaterializedViewDef | OnCommitDef | DatabaseDef | RolesDef | None
    ) = None
    key_name: str = ""  # the constraint that a duplicate key violates
    complete_at: int = 0
    job_id: str = ""
    origin: TableOrigin | None = None
    first_id: int = 0
    gaps: tuple[int, ...] = ()
    privileges: Privileges = NO_GRANTS
    ancestry: Ancestry | None = None
    defined_in: int = 0
    is_old: bool = True
    has_old_keys: bool = False

    def __hash__(self) -> int:
        """Hashes only the id and the version, which is fast, and works even if the default of a column cannot be
        hashed.
        """
        return hash((self.id, self.version))

    def fits(self, version: int) -> bool:
        """Returns whether a plan for this version of the entry still works, because at most its privileges differ."""
        return version == self.version or 0 < self.defined_in <= version < self.version

    @property
    def physical(self) -> str:
        """Returns the engine's name for the table of current rows. Old versions are in `physical + "__history"`."""
        return f"t{self.id}_{self.shape}"

    @property
    def local_name(self) -> str:
        """Returns the name without the namespace of its database, for messages."""
        return local_name(self.name)

    @property
    def visible(self) -> list[int]:
        """Returns the positions of the columns that PostgreSQL has, in its order."""
        return [position for position, column in enumerate(self.columns) if not column.is_hidden]

    @property
    def ancestor(self) -> int:
        """Returns the id of the oldest table whose rows would still fit this one (`Ancestry`)."""
        return self.id if self.ancestry is None else self.ancestry.table

    def ancestry_of(self, position: int) -> ColumnAncestry:
        """Returns the ancestry of a column, which may also have been added in place."""
        if self.ancestry is not None and position < len(self.ancestry.columns):
            return self.ancestry.columns[position]
        return ColumnAncestry((self.id, position), (self.columns[position].missing_value,))

    @property
    def loaded_columns(self) -> list[int]:
        """Returns the positions of the columns whose values are sent when rows are loaded into PostgreSQL.

        It leaves out the generated columns, if PostgreSQL can compute these again without the code of a user.
        """
        keeps_generated = self.calls_routine
        columns = self.columns
        return [
            position
            for position in self.visible
            if not columns[position].is_generated or (keeps_generated and columns[position].is_stored)
        ]

    @property
    def is_materialized_view(self) -> bool:
        return isinstance(self.detail, MaterializedViewDef)

    @property
    def on_commit(self) -> OnCommit:
        """Returns the ON COMMIT clause of a temporary table, and PRESERVE_ROWS for any other entry."""
        return self.detail.action if isinstance(self.detail, OnCommitDef) else OnCommit.PRESERVE_ROWS

    @property
    def is_stored_index(self) -> bool:
        """Returns whether this is an index with rows of its own. The index of the key that orders a table has none."""
        return isinstance(self.detail, IndexDef) and bool(self.detail.keys)

    @property
    def is_inverted(self) -> bool:
        """Returns whether this is an index whose entries hold tokens. It asks the columns, because the staged index of
        a copy has no `detail`.
        """
        return self.columns[-1].name == "tokens" and self.kind == EntryKind.INDEX

    @property
    def calls_routine(self) -> bool:
        """Returns whether an expression of this entry may call a routine of a user.

        A routine's name ends with its arguments in parentheses. The only other names that end so have one of
        _KIND_SUFFIXES.
        """
        return any(name.endswith(")") and not name.endswith(_KIND_SUFFIXES) for name in self.depends_on)

    @property
    def is_searched_by_pointer(self) -> bool:
        """Returns whether this is an index whose entries are deleted by their rows' keys, although its own primary key
        does not begin with these (nodes/sql/gather/indexes.py).
        """
        has_entries = self.kind == EntryKind.INDEX and len(self.primary_key) > 1
        return has_entries and self.calls_routine and not self.is_inverted

    @property
    def may_have_orphans(self) -> bool:
        """Returns whether this foreign key is NOT VALID, so that some children may lack their parent.

        It only searches the script for these words. If a name or a comment has them, that causes needless checks, but
        no harm.
        """
        return " NOT VALID" in self.script

    @property
    def unbounded_key(self) -> list[int]:
        """Returns the positions of the key's columns whose values may be too long for an index of PostgreSQL."""
        return [position for position in self.primary_key if self.columns[position].type in (TEXT, VARCHAR, BYTEA)]

    @property
    def has_hidden_key(self) -> bool:
        """Returns whether the rows are stored under a generated key, because the table has no usable primary key."""
        return self.columns[self.primary_key[0]].is_hidden


class TableLifetime(msgspec.Struct, frozen=True):
    """Holds an entry's last definition, and the timestamps of its creation and its drop. `end` is 0 while it lives."""

    table: TableDef
    begin: int
    end: int


SYSTEM_TABLE = TableDef(
    id=CATALOG_TABLE,
    name="txstore_tables",
    version=1,
    shape=1,
    columns=(
        ColumnDef("name", TEXT, not_null=True),
        ColumnDef("id", BIGINT, not_null=True),
        ColumnDef("version", BIGINT, not_null=True),
        ColumnDef("definition", TEXT, not_null=True),
    ),
    primary_key=(0,),
    shard_by=(0,),
)


class Change(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """Describes a schema change, which leads to the catalog `version`.

    Drops the entries with the ids in `dropped`, and then creates or replaces the entries in `put`.
    """

    version: int
    put: tuple[TableDef, ...] = ()
    dropped: tuple[int, ...] = ()

    @property
    def ids(self) -> list[int]:
        """Returns the ids of all entries that it drops, creates or replaces."""
        return [*self.dropped, *[entry.id for entry in self.put]]

    @property
    def is_of_privileges(self) -> bool:
        """Returns whether it changes only owners and grants. Others can go on using its entries meanwhile."""
        return bool(self.put) and not self.dropped and all(entry.defined_in for entry in self.put)

    @property
    def locked_ids(self) -> list[int]:
        """Returns the ids that it keeps to itself while it is spilled: its entries, or only their definitions."""
        return list(map(definition_id, self.ids)) if self.is_of_privileges else self.ids


def definition_id(entry: int) -> int:
    """Returns the id under which the definition of an entry is locked apart from its rows. Only schema changes want
    that lock.
    """
    return -entry


def entry_id(locked: int) -> int:
    """Returns the id of the entry that a `Lock.table` stands for, which may be a `definition_id`."""
    return abs(locked)


class CatalogLayer(msgspec.Struct, array_like=True, frozen=True):
    """Holds a transaction's uncommitted schema changes, which a worker lays over the committed catalog. Its `version`
    identifies it among all layers.

    Each of its `entries` is encoded by itself, so that after another change, the gateway and the workers need to encode
    and decode only the new ones.
    """

    version: int = 0
    entries: tuple[bytes, ...] = ()
    dropped: tuple[int, ...] = ()  # the ids of committed entries


NO_LAYER = CatalogLayer()
