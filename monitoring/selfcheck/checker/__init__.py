"""Checks whether a history is strictly serializable, using only the clients' requests and results.

`check(history)` returns a `Verdict` that names each anomaly, with the cycle of transactions that proves it. The names
are Adya's (1999, chapter 4). The session and real-time variants, and the method of inferring dependencies from unique
values, follow Kingsbury and Alvaro ("Elle", VLDB 2020).

    history                   defines transactions and their operations
    lists, registers, sets    infer dependencies from each kind of data
    intervals                 infers them from real time and sessions
    graph, cycles             find and name the cycles
    check                     combines all of these

`monitoring/selfcheck/session.py` and `tests/sim` record histories. This package imports neither Django nor the store.
"""

from monitoring.selfcheck.checker.check import Verdict, check

__all__ = ["Verdict", "check"]
