"""Checks whether a history is strictly serializable, using only the clients' requests and results.

`check(history)` names each anomaly, with the cycle of transactions that proves it. The names
are Adya's (1999, chapter 4). The session and real-time variants, and the method of inferring dependencies from unique
values, follow Kingsbury and Alvaro ("Elle", VLDB 2020).

    history        defines transactions and their operations
    dependencies   infers the edges from lists, registers, sets, real time and sessions, and has `check`
    graph          finds and names the cycles

`monitoring/selfcheck/session.py` and `tests/sim` record histories. This package imports neither Django nor the store.
"""
