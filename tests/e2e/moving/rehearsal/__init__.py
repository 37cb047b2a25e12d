"""Rehearses a move of the shop with the real commands (`make move`).

testbed.py has the servers, load.py the shop's clients, scenario.py the steps and the kills, and judge.py the checks.
"""
