"""Decides what the code of users may do in the embedded PostgreSQL (docs/architecture/sql.md#functions-and-triggers).

*Code* means the users' functions, procedures, triggers and DO blocks. With `debug_print_parse`, PostgreSQL *reports*
each statement before running it: a notice has its tree, and the *stack* of calls (the CONTEXT field, innermost first).
So the statement that would switch these reports off is reported too. Code can add lines to its stack, by line breaks
in a name or in the text of a statement, but it cannot remove any. connection.py passes the reports to a `Sandbox`.

*Invariant*: after a forbidden statement the connection is closed without a commit, and nothing that it sent is used.
No exception handler can prevent that. Until then the code goes on, but PostgreSQL gives it no other role
(setup/30-roles.sql).
"""

from __future__ import annotations

import re

FIRST_USER_ID = 16384  # PostgreSQL's own objects have lower ids

# These are the titles of reports.
PARSED = "parse tree:"
PLANNED = "plan:"

_INVALID_TIME = "TX012"  # see setup/10-base.sql
REFUSAL = "TX005"  # the SQLSTATE of the notice from `txstore_refuse` (setup/10-base.sql)
WATCH_SQL = "SET client_min_messages = log; SET debug_print_parse = on"

# These three match the lines of a stack.
_PLPGSQL_FRAME = re.compile(r"^PL/pgSQL function (?!txstore_\w+\()", re.M)
_SQL_FRAME = re.compile(r'^SQL function "(?!txstore_).{1,63}?" (?:statement|during startup)', re.M | re.S)
_ROUTINE = re.compile(
    r'^(?=(?:PL/pgSQL function (?:\w+\.|(?:"[^"]*")+\.)?|SQL function )(?:"([^"]{0,63})|(\w+)))', re.M
)
# These are the calls around the DDL of code (setup/44-dynamic.sql).
_RECORDING = re.compile(
    r"SELECT WHERE pg_catalog\.txstore_record\((?:E?'(?:[^']|'')*+'(?:, )?){2}\); ?"
    r"| ?\n;SELECT FROM pg_catalog\.generate_series\(1, pg_catalog\.txstore_checkpoint\(\)\)"
)
# These match parts of a tree.
_UTILITY = re.compile(r"\{QUERY [^{]*:utilityStmt \{(\w+)")
_RELATION = re.compile(r" :relid (\d+) ")
# This finds pg_authid, and the catalogs with samples of the loaded rows. The system's views read them as the role 10.
_HIDDEN = re.compile(r"\{RTEPERMISSIONINFO :relid (1260|2619|2840|3429|3430) [^}]*? :checkAsUser (?!10 )")
_CALLED = re.compile(r" :funcexpr \{FUNCEXPR :funcid (\d+) ")
_WRITE = re.compile(r" :resultRelation [1-9]| :funcid (1574|1576|1765) ")  # also nextval and setval
_KEYWORD = re.compile(r"\{SQLVALUEFUNCTION :op ([0-8]|12|13) ")  # the clock, SESSION_USER and CURRENT_CATALOG
_DEFINES_ROUTINE = ("CREATEFUNCTIONSTMT", "ALTERFUNCTIONSTMT")
_SETTING = re.compile(r"\{VARIABLESETSTMT :kind \d+ :name (\S+)")
_HARMLESS_SETTING = re.compile(
    r"<>|search_path|timezone|(date|interval)style|work_mem|jit|row_security|enable_\w+|(lock|statement)_timeout"
    r"|\w+_(cost|collapse_limit)|effective_cache_size|geqo(_threshold)?|(plpgsql|pg_trgm)\.\w+"
    r"|application_name|synchronous_commit|check_function_bodies|cursor_tuple_fraction|\w+_io_concurrency"
    r"|default_(text_search_config|statistics_target|transaction_\w+)|idle_(in_transaction_)?session_timeout",
    re.I,
)
_RESERVED_NAME = re.compile(r' (?::funcname|:defnames) \((?:"(?:[^ \\]|\\.)*" ){0,2}"txstore_')
# A *utility statement* is any that is not a query, such as DDL or SET. These ones are refused with their own advice.
_NAMES = {
    "VARIABLESETSTMT": "this SET or RESET in a function or a DO block: send it by itself before the statement",
    "CONSTRAINTSSETSTMT": "this SET CONSTRAINTS in a function or a DO block: send it as a statement of its own",
}


def user_frames(stack: str) -> int:
    """Returns the number of users' routines in a stack. Forged lines can make it too high, but never too low."""
    return len(_PLPGSQL_FRAME.findall(stack)) + len(_SQL_FRAME.findall(stack))


def routines_in(stack: str) -> set[str]:
    """Returns the names of the routines in a stack, including forged ones. Each is cut off at a double quote."""
    return {quoted or plain for quoted, plain in _ROUTINE.findall(stack)}


def as_written(stack: str) -> str:
    """Returns a stack for a user, without the calls that we have added to its DDL."""
    return _RECORDING.sub("", stack)


def is_raised_by(function: str, stack: str) -> bool:
    """Returns whether a message comes from this function of ours. Code cannot forge the first line of a stack."""
    return stack.startswith(f"PL/pgSQL function {function}(")


def is_raised_by_store(stack: str) -> bool:
    """Returns whether a message comes from any function of ours."""
    return re.match(r"PL/pgSQL function txstore_\w+\(", stack) is not None


def utility_of(tree: str) -> str:
    """Returns the kind of a utility statement, or "" for a query."""
    return match[1] if (match := _UTILITY.match(tree)) else ""


def relations_in(tree: str) -> list[str]:
    """Returns the ids of the users' tables, views and sequences in a tree."""
    return [id for id in _RELATION.findall(tree) if int(id) >= FIRST_USER_ID]


def refused_keyword(tree: str) -> str:
    """Returns the refusal of a keyword that would describe the embedded server, or "" if the tree has none."""
    feature = "a keyword such as CURRENT_TIMESTAMP at this place in code: use a function such as now()"
    return feature if _KEYWORD.search(tree) else ""


class Sandbox:
    """Judges the reports about users' code. Its methods return the name of the feature that they refuse, or "".

    This class lets code only compute, as it must in an index, in a generated column and during a schema change, because
    nobody gathers rows for it there. The subclasses in routines/ allow more.
    """

    def __init__(self) -> None:
        self.has_invalid_time = False  # an input function has raised an error, other than for pg_input_is_valid

    def on_tree(self, title: str, tree: str, stack: str) -> str:
        """Judges the tree of a statement that is about to run. `title` is PARSED or PLANNED."""
        # PostgreSQL lets pg_read_all_data read them. A plan also shows those behind a view, or in a stored body.
        if stack and _HIDDEN.search(tree) and user_frames(stack):
            return "this use of the system's table pg_statistic or pg_authid in a function or a DO block"
        if title != PARSED:
            return ""
        utility = utility_of(tree)
        if refusal := _refused_definition(utility, tree):
            return refusal
        # The statement is ours or the client's own, and not part of any code.
        if not stack or not user_frames(stack):
            return ""
        # The only utility statement that code may always run is a CALL of a user's procedure.
        if utility and not (utility == "CALLSTMT" and min(map(int, _CALLED.findall(tree)), default=0) >= FIRST_USER_ID):
            return self._on_utility(utility, stack)
        return refused_keyword(tree) or self._on_query(tree, stack)

    def on_refusal(self, feature: str, stack: str) -> str:
        """Judges the notice that a function of ours is about to refuse `feature` with an error. Within code, a handler
        could catch that error, and wrong values could be stored.
        """
        return feature if user_frames(stack) else ""

    def on_message(self, fields: dict[str, str]) -> None:
        """Receives the fields of every other message that is no error."""
        if fields["sqlstate"] == _INVALID_TIME:
            self.has_invalid_time |= "\nPL/pgSQL function pg_input_" not in fields.get("where", "")

    def _on_utility(self, utility: str, stack: str) -> str:
        """Judges a utility statement within code. `utility` is the type of its node."""
        statement = as_written(stack).partition("\nPL/pgSQL function ")[0]
        return _NAMES.get(utility) or f"this command in a function or a DO block ({statement:.200}): send it by itself"

    def _on_query(self, tree: str, stack: str) -> str:
        """Judges a query within code, which may neither use a relation nor write."""
        if not relations_in(tree) and not _WRITE.search(tree):
            return ""
        return (
            "a function that uses tables or sequences in an index, a generated column or a schema change:"
            " add a CHECK as NOT VALID, or fill a column with UPDATE"
        )


def _refused_definition(utility: str, tree: str) -> str:
    """Returns what is forbidden in a statement that defines a routine, or "": an unsafe SET clause, or one of our
    names.
    """
    if utility in _DEFINES_ROUTINE:
        for name in _SETTING.findall(tree):
            if not _HARMLESS_SETTING.fullmatch(name):
                return f"the setting {name} in a SET clause of a function"
    is_renamed = utility == "RENAMESTMT" and "{OBJECTWITHARGS " in tree and " :newname txstore_" in tree
    if is_renamed or (utility in ("CREATEFUNCTIONSTMT", "DEFINESTMT") and _RESERVED_NAME.search(tree)):
        return "a function whose name begins with txstore_"
    return ""
