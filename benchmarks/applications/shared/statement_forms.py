"""Decides which of Django's statements are distinct. Their values are still placeholders here."""

import re

_COMMENT = re.compile(r"/\*.*?\*/", re.DOTALL)
_REPEATED = re.compile(r"(%s|\((?:%s, )*%s\))(?:, \1)+")


def form_of(sql: str) -> str:
    """Leaves out comments, numbers such as an OFFSET, and the lengths of lists."""
    sql = re.sub(r"\b\d+\b", "%s", _COMMENT.sub("", sql))
    return " ".join(_REPEATED.sub(r"\1", _REPEATED.sub(r"\1", sql)).split())


def has_table(sql: str) -> bool:
    """Returns whether the statement reads or writes rows. A query without FROM, such as for a lock, does not."""
    return bool(re.match(r"(?is)[\s(]*(INSERT|UPDATE|DELETE|WITH|SELECT\b.*\bFROM)\b", _COMMENT.sub("", sql)))
