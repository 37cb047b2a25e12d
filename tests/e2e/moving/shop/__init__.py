"""The Django shop that `make move` moves. Its clients are processes of their own, because they have their own settings.

Each transaction of a client first counts the next *step* in that client's till, and the step decides what else it does
(plan.py). So the committed steps determine every row, and a side that lacks a commit hands out the same step again.
"""
