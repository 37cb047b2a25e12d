"""Defines plans and bound statements as plain data, so that a worker process can send them to the node.

PostgreSQL analyses a text once (nodes/postgres/planning/analysis.py), which gives a `Plan` of its kind (kinds.py). That
of a query or a write says how the shards run it themselves (pushdown.py), or which rows PostgreSQL needs to run it
(gathered.py, inline.py). Each execution binds the plan to its values (bound.py).

Plans are frozen, because all runs of a text share them. A plan refers to values by their position in its *pool*: the
parameters, the CLOCKS, and its constants. The *lock tree* has a table at its root, and below that the prefixes of its
primary key (docs/architecture/transactions.md#locks).
"""
