"""Runs the golden scripts in `tests/nodes/core/paxos/scripts/`. Each command (`> ...`) is followed by its output.

    > cluster 1 2 3                                names the members, and starts nothing
    > disk n1 AcceptRecord ballot=1.1 entries=1@1.1=v1      makes a record durable before the start
    > start [n1 ...]                               builds these replicas, or all, from their disks
    > elect n1 [with n2 ...]                       ends n1's timeout, and delivers among the named nodes only
    > campaign n1                                  ends n1's timeout, and delivers nothing
    > propose n1 v1 [v2 ...] | confirm n1 7 | tick n1 [5] | transfer n1 n2 | lost n2 n1
    > deliver [n1->n2] [Type]                      delivers all matching messages in order, including new ones
    > one / last / again / drop [n1->n2] [Type]    delivers the first / the newest / a duplicate, or drops all
    > inject n1->n2 Accept ballot=3.1 chosen=0 entries=1@3.1=v1       delivers a handmade message
    > stall n1 | sync n1 | crash n1 | show n1      stalls the disk | syncs it | loses unsynced state | prints the state
    > store n1 | compact n1 4 | copy n1->n3        syncs the store | compacts the log | installs n1's store on n3

A ballot is number.node, an entry slot@epoch=data, a proposal ballot>entry. `->` is sent at once, `=>` after the sync.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from nodes.core.entry import Entry
from nodes.core.paxos import messages
from nodes.core.paxos.ballots import CHOSEN, ballot_of, node_of
from nodes.core.paxos.messages import Proposal
from nodes.core.paxos.replica import PaxosReplica
from nodes.core.replicated_log import LogEffects, NotLeader, Timing
from tests.nodes.core.contract.log_cluster import Envelope, LogCluster

BALLOTS = ("ballot", "promised")
HIDDEN = ("attempt", "clock_ms", "deliverable_slot")  # these fields depend on chance and time, or repeat another one


def show_ballot(ballot: int) -> str:
    if ballot == CHOSEN:
        return "chosen"
    return f"{ballot >> 8}.{node_of(ballot)}" if ballot else "0"


def read_ballot(text: str) -> int:
    number, _, node = text.partition(".")
    return ballot_of(int(number), int(node or 0))


def show_entry(entry: Entry) -> str:
    return f"{entry.slot}@{show_ballot(entry.epoch)}={entry.data.decode()}"


def read_entry(text: str) -> Entry:
    place, _, data = text.partition("=")
    slot, _, epoch = place.partition("@")
    return Entry(int(slot), read_ballot(epoch), data.encode())


def show_value(name: str, value: Any) -> str:
    if name in BALLOTS:
        return show_ballot(value)
    if name == "entries":
        return ",".join(map(show_entry, value)) or "-"
    if name == "proposals":
        return ",".join(f"{show_ballot(each.ballot)}>{show_entry(each.entry)}" for each in value) or "-"
    return str(value)


def show(message: Any) -> str:
    fields = [name for name in message.__struct_fields__ if name not in HIDDEN]
    fields = [name for name in fields if name != "trimmed" or message.trimmed]
    shown = [f"{name}={show_value(name, getattr(message, name))}" for name in fields]
    return " ".join([type(message).__name__, *shown])


def read(tokens: list[str]) -> Any:
    """Parses the output of `show`."""
    values: dict[str, Any] = {}
    for token in tokens[1:]:
        name, _, text = token.partition("=")
        parts = [part for part in text.split(",") if part != "-"]
        if name in BALLOTS:
            values[name] = read_ballot(text)
        elif name == "entries":
            values[name] = [read_entry(part) for part in parts]
        elif name == "proposals":
            pairs = [part.partition(">") for part in parts]
            values[name] = [Proposal(read_ballot(ballot), read_entry(entry)) for ballot, _, entry in pairs]
        else:
            values[name] = int(text)
    return getattr(messages, tokens[0])(**values)


class Transcript:
    """Runs one script. `lines` holds the output of the last command."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.cluster: LogCluster

    def run(self, script: str) -> str:
        """Returns the script with its current output."""
        out: list[str] = []
        for line in script.splitlines():
            if line.startswith("> "):
                self.lines = []
                tokens = line[2:].split()
                command: Callable[..., None] = getattr(self, "do_" + tokens[0])
                command(*tokens[1:])
                out += [line, *self.lines, ""]
            elif line.startswith("#"):
                out.append(line)
        return "\n".join(out).rstrip() + "\n"

    # -- setup
    def do_cluster(self, *members: str) -> None:
        nodes = tuple(map(int, members))
        self.cluster = LogCluster(PaxosReplica, nodes, timing=Timing(max_batch_bytes=80), preferred=None, started=False)
        self.cluster.effects_hook = self.on_effects

    def do_disk(self, node: str, *record: str) -> None:
        self.cluster.members[node_id(node)].journal.append(msgspec.msgpack.encode(read(list(record))))

    def do_start(self, *nodes: str) -> None:
        for node in [node_id(each) for each in nodes] or self.cluster.nodes:
            self.cluster.start(node)

    def do_crash(self, node: str) -> None:
        self.cluster.crash(node_id(node))
        self.cluster.members[node_id(node)].is_disk_stalled = False

    def do_stall(self, node: str) -> None:
        self.cluster.stall_disk(node_id(node))

    def do_sync(self, node: str) -> None:
        self.cluster.release_disk(node_id(node))

    # -- the store
    def do_store(self, node: str) -> None:
        self.cluster.store(node_id(node))

    def do_compact(self, node: str, slot: str) -> None:
        self.cluster.compact(node_id(node), int(slot))

    def do_copy(self, link: str) -> None:
        sender, to = map(node_id, link.split("->"))
        installed = self.cluster.install(to, self.cluster.copy(sender))
        self.lines.append(f"n{to} {'takes over the store of' if installed else 'needs no store of'} n{sender}")

    def do_lagging(self, node: str) -> None:
        names = [f"n{peer}" for peer in self.cluster[node_id(node)].lagging_peers()]
        self.lines.append(f"{node} has lagging peers {' '.join(names)}" if names else f"{node} has no lagging peers")

    # -- requests
    def do_propose(self, node: str, *values: str) -> None:
        try:
            self.cluster.propose_many(node_id(node), [value.encode() for value in values])
        except NotLeader as refusal:
            self.lines.append(f"{node} refuses: {refusal}")

    def do_confirm(self, node: str, *tokens: str) -> None:
        self.cluster.read_index(node_id(node), *map(int, tokens))

    def do_transfer(self, node: str, to: str) -> None:
        self.cluster[node_id(node)].transfer(node_id(to))
        self.cluster.pump(node_id(node))

    def do_lost(self, node: str, peer: str) -> None:
        self.cluster[node_id(node)].on_peer_lost(node_id(peer))
        self.cluster.pump(node_id(node))

    # -- time
    def do_tick(self, node: str, count: str = "1") -> None:
        for _ in range(int(count)):
            self.cluster.tick(node_id(node))

    def do_campaign(self, node: str) -> None:
        before = len(self.lines)
        for _ in range(Timing().election_max):
            if len(self.lines) > before:
                return
            self.do_tick(node)

    def do_elect(self, node: str, *others: str) -> None:
        self.do_campaign(node)
        among = {node_id(each) for each in (node, *others) if each != "with"}
        while waiting := [each for each in self.cluster.queue if {each.sender, each.to} <= among]:
            self.cluster.deliver(self.cluster.queue.index(waiting[0]))
        self.cluster.queue.clear()

    # -- the network
    def matching(self, *tokens: str) -> list[Envelope]:
        links = [tuple(map(node_id, token.split("->"))) for token in tokens if "->" in token]
        types = [token for token in tokens if "->" not in token]
        return [
            each
            for each in self.cluster.queue
            if (not links or (each.sender, each.to) in links) and (not types or type(each.message).__name__ in types)
        ]

    def deliver(self, envelope: Envelope) -> None:
        index = next(index for index, each in enumerate(self.cluster.queue) if each is envelope)
        self.cluster.deliver(index)

    def do_deliver(self, *tokens: str) -> None:
        while waiting := self.matching(*tokens):
            self.deliver(waiting[0])

    def do_one(self, *tokens: str) -> None:
        self.deliver(self.matching(*tokens)[0])

    def do_last(self, *tokens: str) -> None:
        self.deliver(self.matching(*tokens)[-1])

    def do_again(self, *tokens: str) -> None:
        envelope = self.matching(*tokens)[0]
        self.cluster.queue.append(Envelope(envelope.sender, envelope.to, envelope.message))
        self.deliver(envelope)

    def do_drop(self, *tokens: str) -> None:
        for envelope in self.matching(*tokens):
            self.cluster.queue = [each for each in self.cluster.queue if each is not envelope]
            self.lines.append(f"lost: {link_name(envelope)} {show(envelope.message)}")

    def do_inject(self, link: str, *message: str) -> None:
        sender, to = map(node_id, link.split("->"))
        self.cluster.queue.append(Envelope(sender, to, read(list(message))))
        self.cluster.deliver(-1)

    # -- output
    def do_show(self, node: str) -> None:
        core = self.cluster[node_id(node)]
        role = "leads" if core.is_leader else f"follows n{core.leader}" if core.leader else "has no leader"
        self.lines.append(
            f"{node} {role}, epoch {show_ballot(core.epoch)}, chosen {core.chosen_slot} of {core.last_slot}"
        )

    def on_effects(self, node: int, effects: LogEffects) -> None:
        self.lines += [f"n{node} writes {show(record)}" for record in effects.records]
        self.lines += [f"n{node} -> n{to} {show(message)}" for to, message in effects.sends]
        self.lines += [f"n{node} => n{to} {show(message)}" for to, message in effects.sends_after_sync]
        self.lines += [f"n{node} applies {show_entry(entry)}" for entry in effects.entries]
        self.lines += [
            f"n{node} read {token} {'confirmed' if confirmed else 'refused'}" for token, confirmed in effects.reads
        ]


def node_id(node: str) -> int:
    return int(node.removeprefix("n"))


def link_name(envelope: Envelope) -> str:
    return f"n{envelope.sender}->n{envelope.to}"
