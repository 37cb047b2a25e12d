"""Plays a day at a phone company. Run `python -m docs.examples.telecom` while `make up` is running."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from docs.examples.local_cluster import addresses_and_secret
from docs.examples.telecom.numbers import Refused, balance_of, create_tables, port, top_up
from txstore import AsyncCluster, OutcomeUnknown

BLUE = "Blue"
RED = "Red"
GREEN = "Green"
ANN = 491701
BOB = 491702


async def set_up(cluster: AsyncCluster) -> None:
    for table in ("operators", "numbers", "vouchers", "portings"):
        await cluster.execute(f"DROP TABLE IF EXISTS telecom_{table}")
    await create_tables(cluster)
    await cluster.execute(
        "INSERT INTO telecom_operators (name, numbers, owed) VALUES ('Blue', 2, 0), ('Red', 0, 0), ('Green', 0, 0)"
    )
    await cluster.execute(
        "INSERT INTO telecom_numbers (number, operator, balance) VALUES ($1, 'Blue', 500), ($2, 'Blue', 0)", [ANN, BOB]
    )
    vouchers = ", ".join(f"('V{number}', 1000)" for number in range(1, 31))
    await cluster.execute(f"INSERT INTO telecom_vouchers (code, amount) VALUES {vouchers}")


async def with_retries[Result](call: Callable[[], Awaitable[Result]]) -> Result:
    """Retries a call while its outcome is unknown. All calls in this example are safe to retry."""
    while True:
        try:
            return await call()
        except OutcomeUnknown:
            continue


async def show(message: str, call: Callable[[], Awaitable[int | str]]) -> None:
    try:
        print(f"{message}: {await with_retries(call)}")
    except Refused as error:
        print(f"{message}: refused, {error}")


async def attempt(call: Callable[[], Awaitable[int | str]]) -> None:
    with suppress(Refused):
        await with_retries(call)


async def run_concurrently(cluster: AsyncCluster) -> None:
    """Runs forty top-ups (twenty vouchers, each sent twice) and three portings of one number at once."""
    top_ups = [partial(top_up, cluster, BOB, f"V{number}") for number in range(11, 31) for _ in range(2)]
    portings = [partial(port, cluster, f"bob to {operator}", BOB, operator) for operator in (RED, GREEN, BLUE)]
    await asyncio.gather(*map(attempt, top_ups), *map(attempt, portings))
    print(f"after the rush Bob has {await balance_of(cluster, BOB)}")


async def books_agree(cluster: AsyncCluster) -> bool:
    """Checks on one snapshot that the operators' counts are right, their debts add up to zero, and all new money comes
    from vouchers."""
    reply = await cluster.execute_many(
        [
            ("SELECT name, numbers FROM telecom_operators", []),
            ("SELECT operator, balance FROM telecom_numbers", []),
            ("SELECT SUM(owed) FROM telecom_operators", []),
            ("SELECT SUM(amount) FROM telecom_vouchers WHERE used_by IS NOT NULL", []),
        ]
    )
    operators, numbers, owed, used = (result.rows for result in reply.results)
    counted = {name: sum(operator == name for operator, _ in numbers) for name, _ in operators}
    balances = sum(balance for _, balance in numbers)
    return counted == dict(map(tuple, operators)) and int(owed[0][0]) == 0 and balances == 500 + int(used[0][0])


async def main() -> None:
    addresses, secret = addresses_and_secret()
    async with AsyncCluster.connect(addresses, secret=secret) as cluster:
        await set_up(cluster)
        await show("Ann tops up with V1", partial(top_up, cluster, ANN, "V1"))
        await show("the same again, as after a lost answer", partial(top_up, cluster, ANN, "V1"))
        await show("Bob tops up with V1", partial(top_up, cluster, BOB, "V1"))
        await show("Bob tops up with V99", partial(top_up, cluster, BOB, "V99"))
        await show("Ann's number goes to Red, away from", partial(port, cluster, "ann to Red", ANN, RED))
        await show("the same again", partial(port, cluster, "ann to Red", ANN, RED))
        await show("Ann's number goes to Red under another id", partial(port, cluster, "ann to Red 2", ANN, RED))
        await show("Ann's number goes to Grey", partial(port, cluster, "ann to Grey", ANN, "Grey"))
        await run_concurrently(cluster)
        print(f"books agree: {await books_agree(cluster)}")


if __name__ == "__main__":
    asyncio.run(main())
