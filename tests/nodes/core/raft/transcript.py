"""Runs Raft's golden scripts. Each file shows one behaviour as a transcript of the protocol.

A command is a line that starts with `> `, and its output follows it. Lines that start with `#` are comments. `play`
returns the script with its current output, so a script passes if playing it changes nothing.

    > nodes 3                       creates n1, n2 and n3 (always the first command)
    > log n2 term=5 vote=n1 1 1 4   restarts n2 from a journal with entries of the terms 1 1 4 in the slots 1 2 3
    > campaign n1                   ends n1's election timeout, which is otherwise random
    > lost n2 n1                    reports to n2 that its connection to n1 broke
    > tick n1 [3] | tick all [3]    only ticks
    > run [3]                       ticks all nodes and settles, each time; prints changes of roles and terms
    > settle [n1 n2]                drains, syncs and delivers until these nodes, or all, are idle; prints nothing
    > trace [n1 n2]                 does the same, and prints each arriving message except heartbeats
    > drain n1 | sync n1 [1]        drains once | syncs all batches, or this many
    > deliver n1 n2 [1] | drop ...  delivers or drops all messages from n1 to n2, or this many
    > send n1 n2 append term=3 prev=2/1 entries=3/2,4/3 commit=2       delivers a handmade message at once
    > cut n1 | cut n1 n2 | heal     isolates n1 | cuts one direction | restores all links
    > crash n1 | restart n1         loses unsynced state | restarts from the disk
    > store n1 | compact n1 4       syncs the store | compacts the log up to slot 4
    > install n3 4 n1 | lagging n1 installs n1's store as of slot 4 on n3 | prints the peers that need a snapshot
    > propose n1 x y | confirm n1 7 | transfer n1 [n2]
    > show [n1 ..] | log n1         prints the nodes' states | prints n1's entries
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from nodes.core.entry import Entry
from nodes.core.raft import messages
from nodes.core.raft.messages import Heartbeat, HeartbeatReply
from nodes.core.raft.replica import RaftReplica
from nodes.core.replicated_log import NotLeader
from tests.nodes.core.raft.cluster import Cluster, Node
from txstore.protocol.ids import node_name


def play(script: str) -> str:
    """Returns the script with the current output of its commands."""
    runner = ScriptRunner()
    lines: list[str] = []
    printed = False
    for line in script.splitlines():
        if line.startswith("> "):
            lines += [line, *runner.do(line[2:])]
            printed = True
        elif not line or line.startswith("#"):
            lines.append(line)
            printed = False
        else:
            assert printed, f"neither a command nor a comment: {line}"
    return "\n".join(lines) + "\n"


def show_entry(entry: Entry) -> str:
    data = f":{entry.data.decode()}" if entry.data else ""
    return f"{entry.slot}/{entry.epoch}{data}"


def show_entries(entries: Iterable[Entry]) -> str:
    return ",".join(map(show_entry, entries)) or "none"


def show_message(message: Any) -> str:
    """Formats a message like `Append term=2 prev=3/1 entries=4/2:x commit=3`."""
    fields = {name: getattr(message, name) for name in message.__struct_fields__}
    if "prev_slot" in fields and "prev_epoch" in fields:
        fields["prev"] = f"{fields.pop('prev_slot')}/{fields.pop('prev_epoch')}"
    for name in ("last", "hint"):
        if f"{name}_slot" in fields:
            fields[name] = f"{fields.pop(f'{name}_slot')}/{fields.pop(f'{name}_epoch')}"
    if "entries" in fields:
        fields["entries"] = show_entries(fields.pop("entries"))
    for name in ("granted", "transfer"):
        if name in fields:
            fields[name] = "yes" if fields[name] else "no"
    for name in ("clock_ms", "deliverable_slot"):
        fields.pop(name, None)
    if fields.pop("wants_entries", False):
        fields["wants_entries"] = "yes"
    if missing := fields.pop("missing", None):
        fields["missing"] = show_entries(missing.entries)
    if "vote" in fields:
        fields["vote"] = show_node(fields["vote"] or None)
    tokens = " ".join(f"{name}={value}" for name, value in fields.items())
    return f"{type(message).__name__} {tokens}"


def show_node(node: int | None) -> str:
    return node_name(node) if node else "none"


def show_state(node: Node) -> str:
    replica = node.replica
    role = type(replica.role).__name__.lower() if node.is_up else "down"
    return (
        f"{node_name(node.name)} {role} term={replica.term} vote={show_node(replica.vote)}"
        f" leader={show_node(replica.leader)} last={replica.last_slot} durable={replica.log.durable_slot}"
        f" commit={replica.commit_index} applied={replica.delivered_slot}"
    )


def parse_node(token: str) -> int:
    assert token[0] == "n", f"a node is written n1, not {token}"
    return int(token[1:])


def parse_entries(tokens: str) -> list[Entry]:
    entries = []
    for token in tokens.split(",") if tokens != "none" else []:
        place, _, data = token.partition(":")
        slot, epoch = map(int, place.split("/"))
        entries.append(Entry(slot, epoch, data.encode()))
    return entries


def parse_message(kind: str, tokens: list[str]) -> Any:
    """Parses the output of `show_message`. The message's name may be in lower case."""
    fields: dict[str, Any] = {}
    for token in tokens:
        name, value = token.split("=")
        if name in ("prev", "last", "hint"):
            slot, epoch = value.split("/")
            fields |= {f"{name}_slot": int(slot), f"{name}_epoch": int(epoch)}
        elif name == "entries":
            fields[name] = parse_entries(value)
        elif name in ("granted", "transfer"):
            fields[name] = value == "yes"
        else:
            fields[name] = int(value)
    types = {name.lower(): found for name, found in vars(messages).items() if isinstance(found, type)}
    return types[kind.lower()](**fields)


class ScriptRunner:
    """Runs the commands of one script on its own cluster."""

    def __init__(self) -> None:
        self.cluster = Cluster(1)

    def do(self, command: str) -> list[str]:
        """Runs one command and returns its output."""
        name, *tokens = command.split()
        action: Callable[[list[str]], list[str] | None] = getattr(self, f"do_{name}")
        return action(tokens) or []

    def names(self, tokens: list[str]) -> list[int]:
        return list(self.cluster.members) if tokens in ([], ["all"]) else [parse_node(token) for token in tokens]

    def do_nodes(self, tokens: list[str]) -> None:
        preferred = parse_node(tokens[2]) if tokens[1:2] == ["preferred"] else 0
        self.cluster = Cluster(int(tokens[0]), preferred=preferred)

    def do_log(self, tokens: list[str]) -> list[str]:
        node = self.cluster.nodes[parse_node(tokens[0])]
        if len(tokens) == 1:
            return [show_entries(node.replica.log.between(node.replica.first_slot, node.replica.last_slot))]
        options = dict(token.split("=") for token in tokens[1:] if "=" in token)
        epochs = [int(token) for token in tokens[1:] if "=" not in token]
        vote = parse_node(options["vote"]) if "vote" in options else 0
        records: list[Any] = [messages.HardState(int(options.get("term", epochs[-1] if epochs else 0)), vote)]
        if epochs:
            records.append(messages.LogSuffix([Entry(slot, epoch, b"") for slot, epoch in enumerate(epochs, 1)]))
        node.disk.write(records)
        self.cluster.restart(node.name)
        return []

    def do_campaign(self, tokens: list[str]) -> None:
        for name in self.names(tokens):
            replica = self.cluster.nodes[name].replica
            replica.election_at = replica.now
            self.cluster.tick(name)

    def do_lost(self, tokens: list[str]) -> None:
        self.replica(tokens[0]).on_peer_lost(parse_node(tokens[1]))

    def do_tick(self, tokens: list[str]) -> None:
        for _ in range(int(tokens[1]) if len(tokens) > 1 else 1):
            for name in self.names(tokens[:1]):
                self.cluster.tick(name)

    def do_run(self, tokens: list[str]) -> list[str]:
        lines: list[str] = []
        for _ in range(int(tokens[0]) if tokens else 1):
            before = self.roles()
            self.cluster.run(1)
            after = self.roles()
            lines += [now for was, now in zip(before, after, strict=True) if was != now]
        return lines

    def roles(self) -> list[str]:
        return [" ".join(show_state(node).split()[:3]) for node in self.cluster.nodes.values()]

    def do_settle(self, tokens: list[str]) -> None:
        self.cluster.settle(self.names(tokens))

    def do_trace(self, tokens: list[str]) -> list[str]:
        return [
            f"{node_name(sender)} -> {node_name(receiver)} {show_message(message)}"
            for sender, receiver, message in self.cluster.settle(self.names(tokens))
            if not isinstance(message, Heartbeat | HeartbeatReply)
        ]

    def do_drain(self, tokens: list[str]) -> list[str]:
        effects = self.cluster.drain(parse_node(tokens[0]))
        lines = [f"record {show_message(record)}" for record in effects.records]
        lines += [f"send to {node_name(to)}: {show_message(message)}" for to, message in effects.sends]
        lines += [
            f"send after sync to {node_name(to)}: {show_message(message)}" for to, message in effects.sends_after_sync
        ]
        if effects.entries:
            lines.append(f"apply {show_entries(effects.entries)}")
        return lines + [show_read(*read) for read in effects.reads]

    def do_sync(self, tokens: list[str]) -> None:
        self.cluster.sync(parse_node(tokens[0]), int(tokens[1]) if len(tokens) > 1 else 1 << 30)

    def do_deliver(self, tokens: list[str]) -> list[str]:
        link = parse_node(tokens[0]), parse_node(tokens[1])
        count = int(tokens[2]) if len(tokens) > 2 else len(self.cluster.links.get(link, ()))
        return [f"{tokens[0]} -> {tokens[1]} {show_message(self.cluster.deliver(*link))}" for _ in range(count)]

    def do_drop(self, tokens: list[str]) -> None:
        queue = self.cluster.links[parse_node(tokens[0]), parse_node(tokens[1])]
        for _ in range(int(tokens[2]) if len(tokens) > 2 else len(queue)):
            queue.popleft()

    def do_send(self, tokens: list[str]) -> None:
        message = parse_message(tokens[2], tokens[3:])
        self.cluster.invariants.has_injected_messages = True
        self.cluster.inject(parse_node(tokens[0]), parse_node(tokens[1]), message)

    def do_cut(self, tokens: list[str]) -> None:
        cut = self.cluster.cut
        if len(tokens) == 2:
            cut[parse_node(tokens[0]), parse_node(tokens[1])] = True
            return
        isolated = parse_node(tokens[0])
        for peer in self.cluster.members:
            cut[isolated, peer] = cut[peer, isolated] = True

    def do_heal(self, tokens: list[str]) -> None:
        self.cluster.cut.clear()

    def do_crash(self, tokens: list[str]) -> None:
        for name in self.names(tokens):
            self.cluster.crash(name)

    def do_restart(self, tokens: list[str]) -> None:
        for name in self.names(tokens):
            self.cluster.restart(name)

    def do_store(self, tokens: list[str]) -> None:
        for name in self.names(tokens):
            self.cluster.store(name)

    def do_compact(self, tokens: list[str]) -> None:
        node = self.cluster.nodes[parse_node(tokens[0])]
        assert int(tokens[1]) <= node.stored, "the store must be durable first"
        node.replica.compact(int(tokens[1]))

    def do_install(self, tokens: list[str]) -> list[str]:
        installed = self.cluster.install(parse_node(tokens[0]), int(tokens[1]), self.replica(tokens[2]).epoch)
        return [] if installed else [f"{tokens[0]} has as much"]

    def do_lagging(self, tokens: list[str]) -> list[str]:
        return [" ".join(map(node_name, self.replica(tokens[0]).lagging_peers())) or "none"]

    def do_propose(self, tokens: list[str]) -> list[str]:
        try:
            slots = [self.cluster.propose(parse_node(tokens[0]), token.encode()) for token in tokens[1:]]
        except NotLeader as error:
            return [f"refused: {error}"]
        return [f"slot {slot}" for slot in slots]

    def do_confirm(self, tokens: list[str]) -> None:
        for token in tokens[1:]:
            self.cluster.read_index(parse_node(tokens[0]), int(token))

    def do_transfer(self, tokens: list[str]) -> None:
        self.replica(tokens[0]).transfer(parse_node(tokens[1]) if len(tokens) > 1 else None)

    def do_reads(self, tokens: list[str]) -> list[str]:
        return [show_read(*read) for read in self.cluster.nodes[parse_node(tokens[0])].reads]

    def do_show(self, tokens: list[str]) -> list[str]:
        return [show_state(self.cluster.nodes[name]) for name in self.names(tokens)]

    def replica(self, token: str) -> RaftReplica:
        return self.cluster.nodes[parse_node(token)].replica


def show_read(token: int, confirmed: bool) -> str:
    return f"read {token} {'confirmed' if confirmed else 'failed'}"
