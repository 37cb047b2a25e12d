"""Rewrites the definitions that 0.4.0 has accepted, and that could run other code than they name. A node does that
once, after the upgrade (nodes/gateway/execution/ddl/conversion.py), and a restore does it for an old backup.

| module | what it does |
|---|---|
| `converter.py` | applies the edits of the next two to a definition |
| `calls.py` | keeps an overload from taking over a call |
| `constants.py` | keeps a constant from running the CHECK of a domain |
| `objects.py` | finds the objects by their names |

A definition that cannot be made safe is `Unconvertible`, and nobody loads it. The texts are those that PostgreSQL has
printed, and all positions in them count bytes.
"""
