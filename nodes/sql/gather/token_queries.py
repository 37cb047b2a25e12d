"""Works out which tokens a row needs to satisfy a `TokenCondition`, once the values of its operands are known.

The result is written in the query syntax of SQLite's FTS5, such as `"ared" AND ("bcat" OR "bdog" *)`. Throughout this
module, None stands for a condition that needs no token, as a negation does.

*Invariant*: every row that satisfies the condition has the tokens that its queries ask for.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import ceil

import msgspec

from nodes.sql.gather import tokens
from nodes.sql.plans.gathered import TokenCondition, TokenOperator
from txstore.protocol.requests import TRIGRAM_THRESHOLDS

MAX_REQUIRED = 64  # a search asks only for this many of the tokens that a row needs
MAX_ALTERNATIVES = 2_000  # a condition with more tokens to choose from restricts nothing
MAX_NESTING = 20  # of a TSQUERY; FTS5 limits that of its queries
MAX_UNITED = 16  # queries in a `QueryUnion`
MAX_UNIONS = 4
MAX_PATTERN_PIECES = 100
MAX_CHEAP_TOKENS = 16

NOTHING = '"__"'  # no row has this token
_THRESHOLDS = {
    TokenOperator.SIMILAR: "pg_trgm.similarity_threshold",
    TokenOperator.WORD_SIMILAR: "pg_trgm.word_similarity_threshold",
    TokenOperator.STRICT_WORD_SIMILAR: "pg_trgm.strict_word_similarity_threshold",
}
_ROUNDING = 1e-5  # PostgreSQL computes a similarity in single precision
_TSQUERY_PART = re.compile(rf"{tokens.LEXEME}(:\*)?|[()|!]")  # AND and the phrases need no part of their own
_LIKE_PART = re.compile(r"\\(.)|([%_])|(.)", re.S)
# The lower case of these letters depends on their neighbours, or has two characters.
_IRREGULAR_CASES = "\u03a3\u03c2\u03c3\u0130\u0307"

Trigrams = Callable[[list[str]], list[str]]
"""Returns the text of the result of `show_trgm` for each of some texts."""


class TokenQuery(msgspec.Struct, array_like=True):
    """Asks an index for the entries that match at least `minimum` of the `expressions`. `index` is a position in
    `IndexedTable.indexes`.
    """

    index: int
    expressions: list[str]
    minimum: int = 1

    @property
    def is_plain(self) -> bool:
        return len(self.expressions) == 1

    @property
    def is_cheap(self) -> bool:
        """Returns whether each posting that FTS5 reads gives a result. Nothing can interrupt it between two results, so
        an event loop may run only such a query.
        """
        words = self.expressions[0].split(" ", 2 * MAX_CHEAP_TOKENS)
        return self.is_plain and len(words) < 2 * MAX_CHEAP_TOKENS and set(words[1::2]) <= {"OR"}


QueryUnion = list[TokenQuery]
"""Each wanted row is found by one of these queries at least."""


class QueryBuilder:
    """Makes the queries for conditions whose operands have these texts. `settings` are those of the session."""

    def __init__(self, operands: Sequence[str | None], settings: Mapping[str, str], trigrams: Trigrams) -> None:
        self._operands = operands
        self._settings = settings
        self._trigrams = trigrams

    def unions(self, condition: TokenCondition) -> list[QueryUnion]:
        """Returns ways to search, each of which finds all wanted rows. There are several if the tokens that a row needs
        are in several indexes.
        """
        if condition.operator == TokenOperator.AND:
            return _intersected([union for part in condition.parts for union in self.unions(part)])
        if condition.operator == TokenOperator.OR:
            branches = [self.unions(part) for part in condition.parts]
            united = _united([query for branch in branches for query in branch[0]]) if all(branches) else []
            return [united] if 0 < len(united) <= MAX_UNITED else []
        operand, *guards = self._operands[condition.operand : condition.operand + 1 + 2 * condition.guards]
        if guards[::2] != guards[1::2]:
            return []
        mark = tokens.KEY_MARKS[condition.key]
        if operand is not None and condition.operator in _THRESHOLDS:
            return self._similar(condition, mark, operand)
        expression = NOTHING if operand is None else self._expression(condition.operator, mark, operand)
        return [] if expression is None else [[TokenQuery(condition.index, [expression])]]

    def _expression(self, operator: TokenOperator, mark: str, operand: str) -> str | None:
        match operator:
            case TokenOperator.CONTAINS:
                return _all_of(_words(mark, tokens.of_array(operand))) if operand != "{}" else None
            case TokenOperator.OVERLAPS:
                return _any_of(_words(mark, tokens.of_array(operand))) if operand != "{}" else NOTHING
            case TokenOperator.WITHIN:
                return _any_of(_words(mark, [tokens.EMPTY_ARRAY, *tokens.of_array(operand)]))
            case TokenOperator.CONTAINS_JSON:
                return _all_of(_words(mark, tokens.of_json_values(operand)) or _words(mark, tokens.of_json(operand)))
            case TokenOperator.HAS_ANY_KEY:
                return _any_of(_words(mark, tokens.of_json_values(operand)))
            case TokenOperator.HAS_ALL_KEYS:
                (null,) = tokens.of_json_values("null")  # the operator skips a NULL
                return _all_of(_words(mark, [token for token in tokens.of_json_values(operand) if token != null]))
            case TokenOperator.MATCHES:
                return _of_tsquery(mark, operand)
            case _:
                return _all_of(_words(mark, self._of_pattern(operand, operator == TokenOperator.ILIKE)))

    def _of_pattern(self, pattern: str, ignores_case: bool) -> list[str]:
        """Returns trigrams that every text has which matches a pattern of LIKE.

        pg_trgm pads each word with spaces, and only it knows what a word is. Beside a wildcard, a word may end or go
        on. So only those trigrams count that a piece has whatever its neighbours are.
        """
        pieces = _pieces_of(pattern, _IRREGULAR_CASES if ignores_case else "")
        texts = [
            f"{neighbour if number else ''}{piece}{neighbour if number < len(pieces) - 1 else ''}"
            for number, piece in enumerate(pieces[:MAX_PATTERN_PIECES])
            for neighbour in (("", "qq", "zz") if piece else ())
        ]
        trigrams = [set(tokens.of_trigrams(array)) for array in self._trigrams(texts)] if texts else []
        return sorted(
            {token for at in range(0, len(trigrams), 3) for token in set.intersection(*trigrams[at : at + 3])}
        )

    def _similar(self, condition: TokenCondition, mark: str, text: str) -> list[QueryUnion]:
        """No similarity exceeds the share of the text's trigrams that the row has too."""
        name = _THRESHOLDS[condition.operator]
        threshold = float(self._settings.get(name, TRIGRAM_THRESHOLDS[name]))
        (array,) = self._trigrams([text])
        words = _words(mark, tokens.of_trigrams(array))
        minimum = ceil((threshold - _ROUNDING) * len(words))
        return [[TokenQuery(condition.index, words, minimum)]] if minimum > 0 and len(words) <= MAX_ALTERNATIVES else []


def _pieces_of(pattern: str, irregular: str) -> list[str]:
    """Returns the literal pieces before, between and after the wildcards of a pattern, or [] if it is invalid. The
    `irregular` characters count as wildcards too.
    """
    pieces: list[list[str]] = [[]]
    for part in _LIKE_PART.finditer(pattern):
        escaped, wildcard, plain = part.groups()
        if plain == "\\":
            return []
        if wildcard or (escaped or plain) in irregular:
            pieces.append([])
        else:
            pieces[-1].append(escaped or plain)
    return list(map("".join, pieces))


def _of_tsquery(mark: str, query: str) -> str | None:
    """Translates the text of a TSQUERY. A phrase needs all its lexemes, and a weight changes nothing."""
    # Each open parenthesis has whether it is negated, and its branches so far, each with the operands of an AND.
    groups: list[tuple[bool, list[list[str | None]]]] = [(False, [[]])]
    is_negated = False
    for count, part in enumerate(_TSQUERY_PART.finditer(query)):
        if count > 2 * MAX_ALTERNATIVES or len(groups) > MAX_NESTING:
            return None
        if part[0] == "|":
            groups[-1][1].append([])
        elif part[0] == "(":
            groups.append((is_negated, [[]]))
        elif part[0] == ")":
            was_negated, branches = groups.pop()
            groups[-1][1][-1].append(None if was_negated else _any_of(list(map(_all_of, branches))))
        elif part[0] != "!":
            word = f'"{mark}{tokens.of_word(part[1])}"'
            groups[-1][1][-1].append(None if is_negated else f"{word} *" if part[2] else word)
        is_negated = part[0] == "!"
    return _any_of(list(map(_all_of, groups[0][1]))) if query else NOTHING


def _words(mark: str, unmarked: Iterable[str]) -> list[str]:
    return [f'"{mark}{token}"' for token in dict.fromkeys(unmarked)]


def _all_of(expressions: Sequence[str | None]) -> str | None:
    required = list(filter(None, expressions))[:MAX_REQUIRED]
    return _joined("AND", required) if required else None


def _any_of(expressions: Sequence[str | None]) -> str | None:
    if None in expressions or len(expressions) > MAX_ALTERNATIVES:
        return None
    return _joined("OR", list(filter(None, expressions))) if expressions else NOTHING


def _joined(operator: str, expressions: list[str]) -> str:
    return expressions[0] if len(expressions) == 1 else f"({f' {operator} '.join(expressions)})"


def _intersected(unions: list[QueryUnion]) -> list[QueryUnion]:
    """Takes ways to search that all hold, and merges those that one query of an index can answer together."""
    required: dict[int, list[str]] = {}  # by index
    others: list[QueryUnion] = []
    for union in unions:
        if len(union) == 1 and union[0].is_plain:
            required.setdefault(union[0].index, []).extend(union[0].expressions)
        else:
            others.append(union)
    merged = {index: _joined("AND", expressions[:MAX_REQUIRED]) for index, expressions in required.items()}
    for query in [query for union in others for query in union if query.index in merged]:
        query.expressions = [_joined("AND", [expression, merged[query.index]]) for expression in query.expressions]
    included = {union[0].index for union in others if len(union) == 1}
    return [*[[TokenQuery(index, [merged[index]])] for index in merged if index not in included], *others][:MAX_UNIONS]


def _united(queries: QueryUnion) -> QueryUnion:
    """Merges the queries of a union that one query of an index can answer together."""
    by_index: dict[int, list[str]] = {}
    for query in queries:
        if query.is_plain:
            by_index.setdefault(query.index, []).extend(query.expressions)
    merged = [TokenQuery(index, [_joined("OR", expressions)]) for index, expressions in by_index.items()]
    return [*merged, *[query for query in queries if not query.is_plain]]
