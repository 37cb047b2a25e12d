"""The shop is a workload of gathered statements, constraints, sequences and schema changes with backfills.

`model.py` has its statements and their serial meaning, `traffic.py` draws its requests, and `checks.py` has the checks
that comparing the answers with a serial execution does not make.
"""

from tests.sim.shop import probes

__all__ = ["probes"]
