"""Names the kinds of a `SchemaObject`, and tells how such objects belong together."""

from txstore.protocol.requests import SchemaObject

# These are kinds of objects.
TABLE = "table"
PRIMARY_KEY = "primary key"
SEQUENCE = "sequence"
FOREIGN_KEY = "foreign key"
FUNCTION = "function"
PROCEDURE = "procedure"
TRIGGER = "trigger"
INDEX = "index"
VIEW = "view"
AGGREGATE = "aggregate"
SCHEMA = "schema"
EXTENSION = "extension"
DATABASE = "database"
ROUTINES = (FUNCTION, PROCEDURE, AGGREGATE)
TYPES = ("type", "domain")
TABLE_PARTS = (INDEX, PRIMARY_KEY, FOREIGN_KEY, TRIGGER)  # these have no privileges of their own

PUBLIC_SCHEMA = "public."  # the name of that schema in the catalog
_DEFINER = "SECURITY DEFINER"


def is_part(obj: SchemaObject, table: str) -> bool:
    """Returns whether the object is an index or an identity sequence of the table."""
    if obj.kind == SEQUENCE:  # in older backups, its `needs` may list its schema before the table
        return table in obj.needs
    return obj.kind in (INDEX, PRIMARY_KEY) and obj.needs[:1] == [table]


def is_owned(part: SchemaObject, table: SchemaObject) -> bool:
    """Returns whether the object is an index of the table, or a sequence that belongs to one of its columns."""
    return is_part(part, table.name) or f"; ALTER SEQUENCE {part.sql_name} OWNED BY " in table.script


def tables_of_sequences(definitions: list[SchemaObject]) -> dict[int, SchemaObject]:
    """Maps the id of each sequence that belongs to a column to its table, whose owner it must have."""
    by_name = {obj.name: obj for obj in definitions}
    related = [(obj, by_name[name]) for obj in definitions for name in obj.needs if name in by_name]
    return {
        part.id: table
        for pair in related
        for part, table in (pair, pair[::-1])
        if (part.kind, table.kind) == (SEQUENCE, TABLE) and is_owned(part, table)
    }


def is_materialized(obj: SchemaObject) -> bool:
    """Returns whether the object is a materialized view, whose kind is that of a table."""
    return obj.script.startswith("CREATE MATERIALIZED VIEW ")


def is_definer(obj: SchemaObject) -> bool:
    """Returns whether the object is a routine that may run with the rights of its owner.

    An aggregate counts, because its owner needs EXECUTE on its functions, and its caller does not.
    """
    return obj.kind == AGGREGATE or (obj.kind in ROUTINES and _DEFINER in obj.script)


def acts_as_owner(obj: SchemaObject) -> bool:
    return obj.kind == VIEW or is_definer(obj)
