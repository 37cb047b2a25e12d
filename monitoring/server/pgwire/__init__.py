"""The SQL server takes connections of PostgreSQL's protocol, and relays each to its session in a node.

It does TLS and the log-in, and after that only passes bytes on (docs/architecture/servers.md#sql-server).

| module | what it does |
|---|---|
| `server.py` | accepts connections, and answers the calls of their sessions |
| `startup.py`, `channel.py` | negotiate TLS, and authenticate clients |
| `admission.py` | limits the connections that have not logged in |
| `links.py` | keeps a link to each node, and chooses one for a new session |
| `relay.py` | passes on the bytes of one client |
| `users.py`, `roles.py` | read and change Django's users |
| `revocation.py` | ends the sessions of users whose access was taken away |
| `activity.py`, `admin_client.py` | list, cancel and end connections |
"""
