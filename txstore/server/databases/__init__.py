"""Lets registered PostgreSQL databases take part in transactions over REST (docs/architecture/12-other-databases.md).

A database is *registered* when an admin has entered its address and account in the admin pages. Start reading at
`transaction.py`, which follows a request through the other modules.
"""
