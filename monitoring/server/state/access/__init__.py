"""Reviews each change of users, groups, tokens and registered databases, whichever interface has made it.

It works at the commit of Django's database (monitoring/server/state/base.py), on the rows before and after the
transaction (accounts.py). review.py has the steps.
"""
