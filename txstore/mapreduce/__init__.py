"""Runs MapReduce over one snapshot on Celery workers, with one task for each shard (docs/how-to/mapreduce.md).

| file | decides |
|---|---|
| `jobs.py` | what the caller does: it sends the tasks, sends them again, and reduces their results |
| `tasks.py` | what a worker does with one shard |
| `table.py` | how both sides keep a task in the store |

*Invariant*: Celery's message has only a job, a shard and the length of a lease. The functions that a worker imports are
named in a reserved table, so only a program whose credential has the right `mapreduce` can choose them.
"""
