"""Defines what every node reports to the balancer on the leader of `s0`."""

from __future__ import annotations

import msgspec

from nodes.core.locality import Locality


class LeaderReport(msgspec.Struct, array_like=True, frozen=True):
    """Describes a group that the reporting node leads in `epoch`.

    - `slot` is the log slot of the group's newest members. They may not be chosen unless the group `is_stable`.
    - `load` counts requests per second. It `is_divisible` by a split unless most of it goes to one key or to all keys.
    - A shard `is_expired` if it has split and need not be kept any longer.
    - `phase` is the step of a running split.
    - `copied_bytes` of `total_bytes` is the progress of the copies of its store that the leader is sending.
    """

    epoch: int
    slot: int
    is_stable: bool
    load: int
    is_divisible: bool
    is_expired: bool
    phase: str
    copied_bytes: int
    total_bytes: int


class NodeReport(msgspec.Struct, array_like=True, frozen=True, tag=248):
    """Describes a node's place, its disk and its replicas. Each node sends it to the balancer every few seconds.

    `stores` has the used bytes of each running replica that has a store, and `leads` describes the groups that the node
    leads. The node can use `spare_bytes` more before it refuses writes. It knows the membership up to `membership_slot`
    of `s0`. While it `has_clients`, its removal would abort their work. Its disk is filling if it can spare
    less than `cushion_bytes`. It has no room for a copy of its stores of the groups in `uncopyable`.
    """

    sent_at: tuple[int, int]  # (count of the node's starts, tick)
    locality: Locality
    free_bytes: int
    spare_bytes: int
    membership_slot: int
    stores: dict[str, int]
    leads: dict[str, LeaderReport]
    has_clients: bool = False
    cushion_bytes: int = 0
    uncopyable: tuple[str, ...] = ()
