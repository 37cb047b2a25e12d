"""Works out which grants were revoked after the moment of a snapshot, and which objects got another owner.

A restore and a recovery both follow this rule.

Each object has a *history*: its versions from the snapshot until its drop. TRUNCATE and some ALTER TABLE give a table a
new id, and its history goes on there. What is revoked on a later object of the same name counts too, because that may
be an earlier restore of it.

*Invariant*: a grant stays only if the end of its object's history is known, and has it.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from txstore.protocol import schema_objects
from txstore.protocol.namespaces import first_name, namespace_of
from txstore.protocol.requests import SchemaObject
from txstore.protocol.roles import ADMIN, ORPHAN, PUBLIC, Acl, Grant
from txstore.protocol.versions import DefinitionVersion

Place = str | tuple[int, str]
"""Says where an ACL is: "" for the object, the name of a column, or the role and the kind of default privileges."""

# Without an ACL, everybody has these privileges on an object, and its owner has those.
_DEFAULTS = {
    schema_objects.DATABASE: ("TEMPORARY,CONNECT", "CREATE,TEMPORARY,CONNECT"),
    **dict.fromkeys(schema_objects.TYPES, ("USAGE", "USAGE")),
    **dict.fromkeys(schema_objects.ROUTINES, ("EXECUTE", "EXECUTE")),
}


class _Right(NamedTuple):
    """One privilege of one role, or its grant option. A `grantor` of None is the owner, whoever that is."""

    place: Place
    grantee: int
    grantor: int | None
    privilege: str
    is_option: bool


@dataclass
class _History:
    """Sums up the versions of one object: the names, owners and rights that it has ever had, and its last version."""

    first: SchemaObject
    last: SchemaObject
    seen_at: int
    names: set[tuple[str, str]]
    owners: set[int]
    rights: set[_Right]
    is_dropped: bool = False


def explicit_acl(obj: SchemaObject) -> Acl | None:
    """Returns the object's ACL. If it has none, and everybody may use it by default, this writes that default out."""
    if obj.privileges.acl is not None or obj.kind not in _DEFAULTS:
        return obj.privileges.acl
    owner = obj.privileges.owner
    of_public, of_owner = _DEFAULTS[obj.kind]
    return Grant(PUBLIC, owner, of_public), Grant(owner, owner, of_owner)


def _acls(obj: SchemaObject) -> Iterator[tuple[Place, Acl]]:
    yield "", explicit_acl(obj) or ()
    yield from obj.privileges.columns
    yield from (((role, kind), acl) for role, kind, acl in obj.privileges.defaults)


def _rights_in(obj: SchemaObject, place: Place, grant: Grant) -> list[_Right]:
    """Returns the rights of a grant. What an owner grants to itself is none."""
    owner = place[0] if isinstance(place, tuple) else obj.privileges.owner
    return [
        _Right(place, grant.grantee, None if grant.grantor == owner else grant.grantor, name, is_option)
        for names, is_option in ((grant.privileges, False), (grant.grantable, True))
        for name in names.split(",")
        if name and grant.grantee != owner
    ]


def _rights(obj: SchemaObject) -> set[_Right]:
    return {right for place, acl in _acls(obj) for grant in acl for right in _rights_in(obj, place, grant)}


def _name(obj: SchemaObject) -> tuple[str, str]:
    """Returns a name that the object also has in a restored database, whose namespace is a new one."""
    return first_name(namespace_of(obj.name)), obj.local_name


class GrantHistories:
    """Compares the `saved` definitions of a snapshot with the `later` ones.

    Its methods take saved objects, and know them by their ids. The later versions may have gaps, but they list all
    objects that existed at the timestamp `listed_at`.
    """

    def __init__(self, saved: list[SchemaObject], later: list[DefinitionVersion], listed_at: int = 0) -> None:
        self._listed_at = listed_at
        self._parts = defaultdict[str, list[SchemaObject]](list)
        for obj in saved:
            if obj.kind in (schema_objects.INDEX, schema_objects.TRIGGER):
                self._parts[obj.needs[0]].append(obj)
        self._routines = {obj.name for obj in saved if obj.kind in schema_objects.ROUTINES}
        self._tables = schema_objects.tables_of_sequences(saved)
        self._histories = {obj.id: _History(obj, obj, 0, {_name(obj)}, set(), _rights(obj)) for obj in saved}
        self._successors_by_name = defaultdict[tuple[str, str], list[_History]](list)
        self._follow(later)

    def _follow(self, later: list[DefinitionVersion]) -> None:
        """Extends the histories by the later versions, and begins those of later objects."""
        saved_ids = set(self._histories)
        dropped = dict[tuple[int, str, int], _History]()  # by timestamp, name and owner
        for version in sorted(later, key=lambda version: (version.ts, not version.is_dropped)):
            obj = version.object
            if (
                version.is_staged and obj.kind != schema_objects.DATABASE
            ):  # a dropped database stays staged while it is purged
                continue
            key = version.ts, obj.name, obj.privileges.owner
            if (history := self._histories.get(obj.id) or dropped.get(key)) is None:
                history = _History(obj, obj, 0, set(), set(), set())
            # A restored object has its id from a hidden database, and so gets its name later.
            if history.first.id not in saved_ids and _name(obj) not in history.names:
                self._successors_by_name[_name(obj)].append(history)
            self._histories[obj.id] = history
            history.last = obj
            history.seen_at = version.ts
            history.is_dropped = version.is_dropped
            history.names.add(_name(obj))
            history.owners.add(obj.privileges.owner)
            history.rights |= _rights(obj)
            if version.is_dropped:
                dropped[key] = history

    def _history(self, saved: SchemaObject) -> _History:
        """Returns the object's own history. A built-in database that was never altered has no versions."""
        return self._histories.get(saved.id) or _History(saved, saved, self._listed_at, set(), set(), _rights(saved))

    def _histories_of(self, saved: SchemaObject) -> list[_History]:
        """Returns the object's own history, and then those of later objects with the same name."""
        own = self._history(saved)
        return [own, *(history for name in sorted(own.names) for history in self._successors_by_name.get(name, ()))]

    def is_known(self, saved: SchemaObject) -> bool:
        """Returns False if the object has disappeared within a gap, so that anything may have been revoked before."""
        history = self._history(saved)
        return history.is_dropped or history.seen_at >= self._listed_at

    def split(
        self, saved: SchemaObject, place: Place, grant: Grant, is_known: bool
    ) -> tuple[Grant | None, Grant | None]:
        """Returns the part of a grant that was not revoked, and the rest. Unless that `is_known`, all may have been."""
        rights = _rights_in(saved, place, grant)
        if is_known:
            histories = self._histories_of(saved)
            revoked = set[_Right]().union(*(history.rights - _rights(history.last) for history in histories))
        else:
            # An ordinary routine or a type reveals nothing, and whoever uses the restored tables may need it.
            is_harmless = saved.kind in (
                *schema_objects.TYPES,
                *schema_objects.ROUTINES,
            ) and not schema_objects.is_definer(saved)
            revoked = set() if is_harmless and saved.privileges.acl is None else set(rights)
        if revoked.isdisjoint(rights):
            return grant, None
        return (
            _grant_of(grant, [right for right in rights if right not in revoked]),
            _grant_of(grant, [right for right in rights if right in revoked]),
        )

    def last_owner(self, saved: SchemaObject) -> int:
        """Returns the role to which the object was last handed over, or else its saved owner."""
        return self._history(saved).last.privileges.owner

    def owner(self, saved: SchemaObject) -> int:
        """Returns the owner for a restored object, which is never one that has lost it since.

        It is `txstore_orphan` if the new owner would get code that it has not accepted, or if the last owner has lost a
        later object with the same name.
        """
        if table := self._tables.get(saved.id):
            return self.owner(table)
        history, *successors = self._histories_of(saved)
        original = history.first
        owner = history.last.privileges.owner
        if owner != ADMIN and any(owner in later.owners - {later.last.privileges.owner} for later in successors):
            return ORPHAN
        if owner == original.privileges.owner:
            return owner
        needs = {name for obj in (original, *self._parts.get(original.name, ())) for name in obj.needs}
        is_code = original.kind in (schema_objects.VIEW, *schema_objects.ROUTINES) or schema_objects.is_materialized(
            original
        )
        return ORPHAN if needs & self._routines or (is_code and original.script != history.last.script) else owner


def _grant_of(grant: Grant, rights: list[_Right]) -> Grant | None:
    """Returns the grant with only these of its rights, or None without any."""
    privileges = ",".join(dict.fromkeys(right.privilege for right in rights))
    options = ",".join(right.privilege for right in rights if right.is_option)
    return replace(grant, privileges=privileges, grantable=options) if rights else None
