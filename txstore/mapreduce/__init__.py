"""Runs MapReduce over one snapshot on Celery workers, with one task for each shard (docs/how-to/mapreduce.md).

| file | decides |
|---|---|
| `jobs.py` | what the caller does: it sends the tasks, sends them again, and reduces their results |
| `tasks.py` | what a worker does with one shard |
| `table.py` | how both sides keep a task in the store |

*Invariant*: a message names only a job and a shard. The functions that a worker imports come from a reserved table, so
only a program with the right `mapreduce` can choose them.
"""
