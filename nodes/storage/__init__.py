"""Keeps a node's data on its disk. The journal (journal.py) has the log records of all groups, and each replica has a
store (stores.py, sqlite/) with the state that results from applying its log.
"""
