"""Converts the definitions in a backup that an earlier version has stored (nodes/conversion/)."""

from __future__ import annotations

from msgspec.structs import replace
from psycopg.sql import Identifier

from monitoring.server.backups import schema
from nodes.conversion.converter import KINDS_WITH_EXPRESSIONS, Converter
from nodes.conversion.objects import Unconvertible
from txstore.protocol.versions import DefinitionVersion

FIRST_COPY_ID = 1 << 40  # no object has such an id, not even a later one of the same cluster


def converted(catalog: dict[int, DefinitionVersion]) -> dict[int, DefinitionVersion]:
    """Returns the definitions by their ids, without any old one."""
    old = [obj for version in catalog.values() if (obj := version.object).is_old and obj.kind in KINDS_WITH_EXPRESSIONS]
    if not old:
        return catalog
    converter = Converter([version.object for version in catalog.values()])
    result = dict(catalog)
    for obj in old:
        try:
            new = converter.convert(obj)
        except Unconvertible as error:
            # PostgreSQL refuses this script and quotes the reason, so the restore treats it like any invalid one.
            new = replace(obj, script=f"{Identifier(str(error)).as_string()} {obj.script}")
        # An overload may have computed the saved keys of an index, so the restore computes them again.
        has_wrong_keys = obj.kind == schema.INDEX and new.script != obj.script
        result[obj.id] = replace(catalog[obj.id], object=new, columns=[] if has_wrong_keys else catalog[obj.id].columns)
    for id, copy in enumerate(converter.copies.values(), FIRST_COPY_ID):
        result[id] = replace(catalog[copy.id], object=replace(copy, id=id))
    return result
