"""Defines plans and bound statements as plain data, so that a worker process can send them to the node.

PostgreSQL analyses a text once (nodes/postgres/planning/analysis.py). A `Plan` (kinds.py) then says how the shards run
the statement themselves (pushdown.py), or which rows PostgreSQL needs to run it (gathered.py, inline.py). It has both
if an index may spare the shards a scan. Each execution binds the plan to its values (bound.py).

Plans are frozen, because all runs of a text share them. A plan refers to values by their position in its *pool*: the
parameters, the CLOCKS, and its constants. The *lock tree* has a table at its root, and below that the prefixes of its
primary key (docs/architecture/transactions.md#locks).
"""
