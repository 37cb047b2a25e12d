"""Lets the script of a mutant run a test of the logs alone (tests/nodes/core/contract/)."""

from __future__ import annotations

from importlib import import_module
from inspect import signature

from nodes.core.paxos.replica import PaxosReplica
from nodes.core.raft.replica import RaftReplica


def run(module: str, name: str) -> None:
    """Runs the test once, or with each core if it takes one."""
    test = getattr(import_module(f"tests.nodes.core.contract.{module}"), name)
    if signature(test).parameters:
        test(RaftReplica)
        test(PaxosReplica)
    else:
        test()
