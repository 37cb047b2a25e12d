"""Lets registered PostgreSQL databases take part in transactions over REST (docs/architecture/12-other-databases.md).

Start reading at `transaction.py`, which follows a request through the other modules.
"""
