"""Carries out schema changes (docs/architecture/sql.md#schema-changes). nodes/sql/ddl/ plans them.

Every change belongs to a transaction. Outside a block, that is a transaction of one statement.

| module | what it does |
|---|---|
| `online.py` | builds an index, or copies a database, in short transactions before the change takes its locks |
| `changer.py` | makes one change: it plans, locks, runs the backfills, and spills the result |
| `backfills.py`, `template_copy.py` | go through the existing rows |
| `schema_txn.py` | keeps a transaction's changes and their versions, and gives `s0` their net effect |

../transactional_ddl.py runs a client's statements with these.
"""
