"""Finds what must come back with a dropped table, and explains what cannot.

The *dependents* of a table are the objects that need it, directly or not: its triggers and foreign keys, the foreign
keys of other tables to it, views, and routines that use its row type. DROP TABLE … CASCADE removes them. A table gets
them back only under its own name. The triggers of a copy would write to living tables, and its foreign keys would block
deletes there.

*Invariant*: no object that exists is replaced, and a living table gets nothing but its foreign keys and triggers.
"""

from collections.abc import Iterator
from itertools import pairwise

from monitoring.server.backups import renaming, schema
from monitoring.server.backups.grants import Omission, SavedRoles
from txstore.protocol import lexer
from txstore.protocol.requests import SchemaObject


def describe(obj: SchemaObject) -> str:
    """Returns the words for an object in a message, such as "the view shop.totals"."""
    if obj.kind in (schema.FOREIGN_KEY, schema.TRIGGER):  # their table is the first thing that they need
        return f"the {obj.kind} {lexer.name(lexer.tokenize(obj.sql_name)[0].text)} of {obj.needs[0]}"
    return f"the {'materialized view' if schema.is_materialized(obj) else obj.kind} {obj.sql_name}"


class Dependents:
    """Compares the dependents of the `restored` objects with the cluster.

    `saved` has all objects of their database in the backup, and `existing` those that the cluster had before, by name.
    """

    def __init__(
        self,
        saved: list[SchemaObject],
        restored: list[SchemaObject],
        existing: dict[str, SchemaObject],
        roles: SavedRoles,
    ) -> None:
        self._saved = {obj.name: obj for obj in saved}
        self._existing = existing
        self._roles = roles
        self._dependents = schema.dependents(saved, restored)
        self._restored = {obj.name for obj in restored} - existing.keys()  # the others are copies under new names
        self._lost = {obj.name for obj in restored + self._dependents}
        self.missing = schema.to_create(saved, self._dependents, existing.keys() | self._restored)

    def obstacle(self, obj: SchemaObject, created: list[SchemaObject]) -> str:
        """Returns why one of the `missing` objects must not be created after the `created` ones, or else ""."""
        if obj.kind == schema.INDEX and obj.needs[0] in self._existing:
            return "building it would run code on the rows of a living table"
        if cause := self.outdated_keys(obj, has_copies=False):
            return cause
        restored = self._restored | {new.name for new in created}
        for needed in [self._saved[name] for name in obj.needs if name in self._saved and name not in restored]:
            if needed.name not in self._existing:
                return f"it needs {describe(needed)}, which is missing"
            if not self._roles.is_trusted(needed, self._existing[needed.name]):
                return f"it needs {describe(needed)}, which has another owner now"
        others = [saved for saved in self._saved.values() if saved.name not in restored]
        for named in taken_names([obj], others, self._existing, self._roles):
            return f"it uses {describe(named)}, whose name another role has taken"
        return ""

    def outdated_keys(self, obj: SchemaObject, has_copies: bool) -> str:
        """Returns why an index cannot use its saved keys, or else "". Computing new ones would run a user's code."""
        if obj.kind != schema.INDEX:
            return ""
        other = renaming.other_keys_from(obj, list(self._saved.values()), self._existing, has_copies)
        return "" if other is None else f"{describe(other)} may give it other keys than at the time of the backup"

    def omission(self, obj: SchemaObject, cause: str) -> Omission:
        # The statements find what they need by name, so they would use the object of that name which the restore has
        # refused.
        advice = "Remove that cause first, and then run"
        return Omission(f"Left out {describe(obj)}, because {cause}", self._roles.creation(obj), advice)

    def changed(self) -> Iterator[Omission]:
        """Yields an omission for each dependent that exists, but with another definition."""
        for obj in self._dependents:
            present = self._existing.get(obj.name)
            if present is None or present.script == obj.script:
                continue
            if not schema.has_own_rows(obj):
                yield self.omission(obj, "its name is in use with another definition")
            elif present.kind == obj.kind and (statements := self._lost_clauses(obj, present)):
                yield Omission(f"Left {describe(obj)} as it is, without what it had from the dropped table", statements)

    def _lost_clauses(self, saved: SchemaObject, present: SchemaObject) -> list[str]:
        """Returns the statements that give a living table the defaults, CHECKs and columns that CASCADE has removed."""
        lost_names = [renaming.short_name(self._saved[name]) for name in saved.needs if name in self._lost]
        present_clauses = _clauses(present)
        present_columns = {lexer.tokenize(clause)[0].text for clause in present_clauses}
        statements = []
        for clause in _clauses(saved):
            if clause in present_clauses or not any(name in clause for name in lost_names):
                continue
            column = lexer.tokenize(clause)[0].text
            default = _default_in(clause)
            if default and column in present_columns:
                statements.append(f"ALTER TABLE {saved.sql_name} ALTER {column} SET DEFAULT {default}")
            else:
                statements.append(f"ALTER TABLE {saved.sql_name} ADD {clause}")
        return statements


def taken_names(
    restored: list[SchemaObject], saved: list[SchemaObject], existing: dict[str, SchemaObject], roles: SavedRoles
) -> list[SchemaObject]:
    """Returns the `saved` objects that the `restored` ones would use, but whose names another role has taken.

    That role would choose the values of a sequence, the code behind a function or a view, or where rows go. What only
    the body of a routine names counts too, even if that name now stands for an object of another kind.
    """
    own = {obj.name for obj in restored}
    needed = {name for obj in restored for name in obj.needs} - own
    # A routine's script has its own name too, which stands for no other object.
    bodies = [(renaming.short_name(obj), schema.words_of(obj)) for obj in restored if obj.kind in schema.ROUTINES]
    taken = [
        obj
        for obj in saved
        if obj.name in existing and obj.kind not in (schema.SCHEMA, schema.EXTENSION, *schema.TABLE_PARTS)
        if not (roles.is_trusted(obj, existing[obj.name]) or roles.is_original(obj, existing[obj.name]))
    ]
    return [
        obj
        for obj in taken
        if obj.name in needed
        or any(schema.is_named(obj, words) and renaming.short_name(obj) != name for name, words in bodies)
    ]


def _default_in(clause: str) -> str:
    """Returns the default in the definition of a column, with its parentheses, or "" if it has none.

    It goes by tokens, because a name or a string may contain any text.
    """
    depth = 0
    start = 0
    for previous, token in pairwise(lexer.tokenize(clause)):
        if not depth and (previous.text, token.text) == ("default", "("):
            start = token.start
        depth += (token.text == "(") - (token.text == ")")
        if start and not depth:
            return clause[start : token.end]
    return ""


def _clauses(table: SchemaObject) -> list[str]:
    """Returns the definitions of the columns and the CHECKs in a table's CREATE statement."""
    create = schema.statements(table.script)[0]
    clauses = []
    depth = 0
    start = 0
    for token in lexer.tokenize(create):
        if depth == 1 and token.text in (",", ")"):
            clauses.append(create[start : token.start].strip())
        depth += (token.text == "(") - (token.text == ")")
        if depth == 1 and token.text in ("(", ","):
            start = token.end
    return list(filter(None, clauses))


def left_out_of_copy(saved: list[SchemaObject], table: str, restored: list[SchemaObject]) -> list[Omission]:
    """Names what a copy of the table under another name lacks. `restored` has the copy and what was created for it."""
    own = [obj for obj in saved if obj.kind in (schema.FOREIGN_KEY, schema.TRIGGER) and obj.needs[0] == table]
    granted = [obj for obj in restored if obj.privileges.grants or schema.is_definer(obj)]
    names = [describe(obj) for obj in own] + [f"the grants on {describe(obj)}" for obj in granted]
    reason = "A copy under another name must not affect living tables, or be open to others, so it lacks"
    omissions = [Omission(f"{reason} {', '.join(names)}", [])] if names else []
    others = [describe(obj) for obj in saved if table in obj.needs and not (obj in own or schema.is_part(obj, table))]
    if others:
        omissions.append(Omission(f"These referred to {table}, and do not refer to the copy: {', '.join(others)}", []))
    return omissions
