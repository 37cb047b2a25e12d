"""Draws the shop's requests and interactive transactions. They come in bursts on few rows, so that they conflict."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest.mock import patch
from uuid import UUID

from nodes.gateway.execution import gathering
from nodes.gateway.execution.ddl import backfills
from tests.sim.env.timeline import MS
from tests.sim.faults import FAULT_PHASE
from tests.sim.shop import checks
from tests.sim.shop.model import SCHEMA
from tests.sim.workloads.operations import READS, Steps
from tests.sim.workloads.sessions import SessionClient

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

SEEDS = range(2, 1 << 62, 3)  # these have a shop beside the faults of their profile, in which many requests fail
BUSY_SEEDS = range(1_000_000_000, 1 << 62)  # these have the profile "shop", with few faults and many more requests
NOTE_SEEDS = range(2_000, BUSY_SEEDS[0], 4)  # these add many interactive transactions with deferred checks
OWNERS = 4
ORDERS = 6
STOCK = 8
KINDS = 30
MAILS = "abcde"
PAGE_ROWS = 2
NOTE_CLIENTS = 60
INDEXES = (["UNIQUE", "stock_once"], ["UNIQUE", "stock_once"], *(["", f"stock_{number}"] for number in range(6)))

Step = tuple[str, list[Any]]


class ShopMix:
    """Each of the `kinds` returns requests that begin together."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.kinds = {
            self.unique_conflicts: 3, self.orphans: 4, self.deferred: 2, self.skew: 2, self.totals: 3, self.views: 1,
            self.sequences: 2, self.backfills: 5, self.mixed: 3,
        }  # fmt: skip

    def draw(self) -> list[Steps]:
        return self.rng.choices(list(self.kinds), list(self.kinds.values()))[0]()

    def unique_conflicts(self) -> list[Steps]:
        mail = self.rng.choice(MAILS)
        return [[self._write_mail(mail)] for _ in range(3)]

    def _write_mail(self, mail: str) -> Step:
        return self.rng.choice(("add_owner", "try_add_owner", "upsert_owner", "upsert_owner", "set_mail")), [
            self.rng.randrange(OWNERS + 2),
            mail,
        ]

    def orphans(self) -> list[Steps]:
        """An owner leaves while orders come, and returns."""
        rng = self.rng
        owner = self.rng.randrange(OWNERS)
        orders: list[Steps] = [
            [(rng.choice(("order", "order", "move_order", "save_order")), [rng.randrange(ORDERS + 4), owner])]
            for _ in range(3)
        ]
        return [[("delete_owner", [owner])], *orders, [("try_add_owner", [owner, rng.choice(MAILS)])]]

    def deferred(self) -> list[Steps]:
        """A note may come before its order, and go after it."""
        rng = self.rng
        id = self.rng.randrange(ORDERS + 4)
        inserts: Steps = [("note", [id, id]), ("order", [id, rng.randrange(OWNERS)])]
        deletes: Steps = [("remove", ["orders", id]), ("remove", ["notes", id])]
        return [inserts[: rng.randint(1, 2)], deletes[: rng.randint(1, 2)]]

    def skew(self) -> list[Steps]:
        """Each request searches an index where the other one adds an entry."""
        one, other = self.rng.sample(range(OWNERS), 2)
        return [
            [("orders_of", [a]), ("order", [self.rng.randrange(10, 999), b])] for a, b in ((one, other), (other, one))
        ]

    def totals(self) -> list[Steps]:
        return [[self._spend()], [self._join()], [self._spend()], [self._join()], [self._join()]]

    def _spend(self) -> Step:
        return "spend", [self.rng.randrange(ORDERS)]

    def _join(self) -> Step:
        return ("totals", []) if self.rng.random() < 0.5 else ("total", [self.rng.choice(MAILS)])

    def views(self) -> list[Steps]:
        return [[("replace_view", [self.rng.randrange(100)])], *([("perks", [])] for _ in range(4))]

    def sequences(self) -> list[Steps]:
        """Requests share a sequence's transaction only if three of them meet at one node."""
        return [[self._nextval()] for _ in range(4)] if self.rng.random() < 0.5 else [[("ticket", [])]] * 9

    def _nextval(self) -> Step:
        return ("ticket", []) if self.rng.random() < 0.4 else ("next_values", [self.rng.randint(1, 3)])

    def backfills(self) -> list[Steps]:
        rng = self.rng
        index: Step = ("index", rng.choice(INDEXES))
        rewrite: Step = ("rewrite", [rng.choice(("INT", "BIGINT"))])
        change = rng.choice((index, index, index, index, rewrite, rewrite, ("drop_index", index[1][1:])))
        return [[change], *([self._stock_step()] for _ in range(8))]

    def _stock_step(self) -> Step:
        id = self.rng.randrange(STOCK + 2)
        kind = self.rng.randrange(KINDS)
        update: Step = ("set_kind", [id, kind])
        others: Steps = [("stock", [id, kind]), ("remove", ["stock", id]), ("kind", [id]), ("restock", [kind])]
        return self.rng.choice((update, update, update, *others))

    def mixed(self) -> list[Steps]:
        return [[self.step() for _ in range(self.rng.randint(1, 3))]]

    def step(self) -> Step:
        rng = self.rng
        others: Steps = [("by_mail", [rng.choice(MAILS)]), ("perks", []), self._stock_step(), self._nextval()]
        kind = rng.choice(
            (self.unique_conflicts, self.orphans, self.deferred, self.skew, self.totals, lambda: [others])
        )
        return rng.choice(rng.choice(kind()))


class ShopClient(SessionClient):
    def _step(self) -> Step:
        return ShopMix(self.rng).step()


class NoteClient(SessionClient):
    """Adds notes, while others remove their orders and bring them back."""

    def _step(self) -> Step:
        rng = self.rng
        order = self.rng.randrange(ORDERS + 1)
        note: Step = ("note", [rng.randrange(20, 999), order])
        return rng.choices((note, ("remove", ["orders", order]), ("order", [order, 0])), (8, 2, 1))[0]

    def _large_step(self, number: int) -> Step:
        return self._step()


class Shop:
    """Runs the shop beside the bank, in some runs."""

    def __init__(self, simulation: Simulation, seed: int) -> None:
        self.simulation = simulation
        self.rng = simulation.schedule.rng
        self.is_enabled = seed in SEEDS or seed in NOTE_SEEDS or simulation.profile == "shop"

    @contextmanager
    def small_pages(self) -> Iterator[None]:
        with patch.object(gathering, "PAGE_ROWS", PAGE_ROWS), patch.object(backfills, "PAGE_ROWS", PAGE_ROWS):
            yield

    def set_up(self) -> None:
        if self.is_enabled:
            rows: Steps = [("add_owner", [id, MAILS[id]]) for id in range(OWNERS)]
            rows += [("order", [id, id % OWNERS]) for id in range(ORDERS)]
            self.simulation.until_committed([("schema", [sql]) for sql in SCHEMA])
            self.simulation.until_committed(rows + [("stock", [id, id]) for id in range(STOCK)])

    def plan(self, within: int) -> None:
        rng = self.rng
        at = self.simulation.schedule.at
        bursts, within = (60, FAULT_PHASE) if self.simulation.profile == "shop" else (rng.randint(6, 12), within // 2)
        for _ in range(bursts if self.is_enabled else 0):
            burst = rng.randint(0, within)
            spread = rng.choice((1, 5, 40, 100))
            for steps in ShopMix(rng).draw():
                at(burst + rng.randint(0, spread * MS), "request of the shop", partial(self._request, steps))
            if rng.random() < 0.2:
                at(max(0, burst - 20 * MS), "interactive transaction of the shop", partial(self._begin, ShopClient))
        for _ in range(NOTE_CLIENTS if self.simulation.seed in NOTE_SEEDS else 0):
            at(rng.randint(0, FAULT_PHASE), "interactive transaction with notes", partial(self._begin, NoteClient))

    def _request(self, steps: Steps) -> None:
        simulation = self.simulation
        rng = self.rng
        node = rng.choice(simulation.cluster.members())
        choice = rng.random()
        # The past is read with today's views.
        reads_rows = all(step_name in READS and step_name != "perks" for step_name, _ in steps)
        if choice < 0.15 and reads_rows:
            simulation.stale.submit(steps, node, rng.choice((100, 1_000)), simulation.setup_ts)
        elif choice < 0.15:
            simulation.submit(steps, node, key=str(UUID(int=rng.getrandbits(128))))
        elif not (reads_rows and simulation.historical.maybe_submit(steps)):
            simulation.submit_any(steps)

    def _begin(self, kind: type[SessionClient]) -> None:
        client = kind(self.simulation, random.Random(self.rng.getrandbits(64)), 100 + self.rng.randrange(900))
        self.simulation.sessions.clients.append(client)
        client.begin()

    def read_final_state(self) -> None:
        """Reads every table, and then every row again through the indexes."""
        if self.is_enabled:
            steps: Steps = [("dump", [name]) for name in ("owners", "orders", "notes", "stock")]
            steps += [("by_mail", [mail]) for mail in MAILS] + [("orders_of", [id]) for id in range(OWNERS + 2)]
            self.simulation.until_committed([*steps, ("totals", []), ("perks", [])])

    def check(self) -> None:
        if self.is_enabled:
            checks.check(self.simulation.model, self.simulation.operations)
