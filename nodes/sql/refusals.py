"""Builds the errors for PostgreSQL syntax that this store lacks. Each names the feature, with a workaround if one
exists. A feature that is not listed here is reported under sqlglot's name for it."""

from __future__ import annotations

from sqlglot import exp

from nodes.errors import NotSupported
from nodes.sql.names import written

_NAMES: dict[type[exp.Expr], str] = {
    exp.Placeholder: "%s and %(name)s: write parameters as $1, ? or :name",
    exp.Subquery: "a subquery",
    exp.Exists: "EXISTS and a subquery",
    exp.Window: "OVER: window functions",
    exp.Interval: "INTERVAL: compute times in the client, and pass them as parameters",
    exp.Tuple: "a row as a value",
    exp.ILike: "ILIKE: write lower(…) LIKE …",
    exp.UniqueColumnConstraint: "UNIQUE: only the primary key is unique",
    exp.ForeignKey: "FOREIGN KEY",
    exp.Reference: "REFERENCES: foreign keys",
    exp.CollateColumnConstraint: "COLLATE: text is compared bytewise",
    exp.ComputedColumnConstraint: "GENERATED",
    exp.GeneratedAsIdentityColumnConstraint: "IDENTITY: have the client choose the key, such as a UUID",
}

_ARGUMENTS: dict[tuple[type[exp.Expr], str], str] = {
    (exp.Table, "db"): "a schema: write the name of the table alone",
    (exp.In, "query"): "IN with a subquery",
    (exp.Insert, "conflict"): "ON CONFLICT",
    (exp.Update, "from_"): "UPDATE with FROM",
    (exp.Delete, "using"): "DELETE with USING",
}

_KEYS, _TEXT, _TIME = "have the client choose the key, such as a UUID", "write TEXT", "write TIMESTAMPTZ"
_TYPES: dict[exp.DType, str] = {
    exp.DType.VARCHAR: "write TEXT, and a CHECK if its length matters",
    exp.DType.CHAR: "write TEXT, and a CHECK if its length matters",
    exp.DType.DECIMAL: "a precision cannot be stated",
    exp.DType.SMALLINT: "write INT",
    exp.DType.SERIAL: _KEYS,
    exp.DType.BIGSERIAL: _KEYS,
    exp.DType.SMALLSERIAL: _KEYS,
    exp.DType.FLOAT: "write DOUBLE PRECISION",
    exp.DType.DATE: _TIME,
    exp.DType.TIMESTAMP: _TIME,
    exp.DType.JSON: _TEXT,
    exp.DType.JSONB: _TEXT,
}


def refused_type(node: exp.DataType) -> NotSupported:
    """Returns the error for an unsupported type, or for a type with modifiers."""
    name = str(node.args.get("kind") or (node.this.value if isinstance(node.this, exp.DType) else node.this))
    instead = _TYPES.get(node.this)
    return NotSupported(f"the type {name:.60}" + (f": {instead}" if instead else ""))


def refusal(node: exp.Expr, argument: str = "") -> NotSupported:
    """Returns the error for an unsupported node, or for an unsupported `argument` of a node."""
    kind = type(node)
    if argument:
        known = _ARGUMENTS.get((kind, argument))
        return NotSupported(known or f"{argument.strip('_').upper()} in {kind.__name__.upper()}")
    if kind in _NAMES:
        return NotSupported(_NAMES[kind])
    if isinstance(node, exp.Func):
        return NotSupported(f"the function {written(node).partition('(')[0].lower()}")
    return NotSupported(kind.__name__.upper())
