"""Tops up phone numbers with vouchers, and ports them to other operators.

These functions use the asyncio client. Amounts are in cents.
"""

from __future__ import annotations

from txstore import AsyncCluster, ConstraintViolation, ExpectationFailed, OutcomeUnknown

TABLES = (
    "telecom_operators (name TEXT PRIMARY KEY, numbers INT NOT NULL, owed BIGINT NOT NULL)",
    "telecom_numbers (number BIGINT PRIMARY KEY, operator TEXT NOT NULL, balance BIGINT NOT NULL,"
    " CHECK (balance >= 0))",
    "telecom_vouchers (code TEXT PRIMARY KEY, amount BIGINT NOT NULL, used_by BIGINT)",
    "telecom_portings (id TEXT PRIMARY KEY, number BIGINT NOT NULL, donor TEXT NOT NULL,"
    " recipient TEXT NOT NULL, balance BIGINT NOT NULL)",
)


class Refused(Exception):
    """The operation was refused, and nothing changed."""


async def create_tables(cluster: AsyncCluster) -> None:
    for table in TABLES:
        await cluster.execute(f"CREATE TABLE IF NOT EXISTS {table}")


async def top_up(cluster: AsyncCluster, number: int, code: str) -> int:
    """Redeems a voucher and returns the new balance. It is safe to retry with the same number and code.

    Raises Refused if the voucher or the number does not exist, or if the voucher was used for another number.
    """
    found = await cluster.query("SELECT amount FROM telecom_vouchers WHERE code = $1", [code])
    if not found:
        raise Refused(f"there is no voucher {code}")
    try:
        reply = await cluster.execute_many(
            [
                ("UPDATE telecom_vouchers SET used_by = $1 WHERE code = $2 AND used_by IS NULL", [number, code]),
                (
                    "UPDATE telecom_numbers SET balance = balance + $1 WHERE number = $2 RETURNING balance",
                    [found[0][0], number],
                ),
            ],
            expect_rows=1,
        )
    except (ExpectationFailed, OutcomeUnknown) as error:
        return await _topped_up_before(cluster, number, code, error)
    return await balance_of(cluster, number) if reply.results_lost else int(reply.results[1].rows[0][0])


async def port(cluster: AsyncCluster, id: str, number: int, recipient: str) -> str:
    """Moves a number and its balance to `recipient`. Returns the old operator, which now owes it that balance.

    Raises Refused if the number or the recipient is unknown, or if the recipient already has the number. It is safe to
    retry with the same id.
    """
    while True:
        donor, balance = await _owner_of(cluster, number)
        if donor == recipient:
            return await _ported_before(cluster, id, Refused(f"{number} already belongs to {recipient}"))
        try:
            await cluster.execute_many(_porting_sql(id, number, donor, recipient, balance), expect_rows=1)
            return donor
        except ExpectationFailed as error:
            if error.info.statement > 0:
                raise Refused(f"there is no operator {recipient}") from error
            # Another transaction has topped up or ported the number since we read it, so read again.
        except (ConstraintViolation, OutcomeUnknown) as error:
            return await _ported_before(cluster, id, error)


def _porting_sql(id: str, number: int, donor: str, recipient: str, balance: int) -> list[tuple[str, list[int | str]]]:
    """Returns the statements of a porting. The first one matches only if the number is unchanged."""
    return [
        (
            "UPDATE telecom_numbers SET operator = $1 WHERE number = $2 AND operator = $3 AND balance = $4",
            [recipient, number, donor, balance],
        ),
        ("UPDATE telecom_operators SET numbers = numbers - 1, owed = owed + $1 WHERE name = $2", [balance, donor]),
        ("UPDATE telecom_operators SET numbers = numbers + 1, owed = owed - $1 WHERE name = $2", [balance, recipient]),
        (
            "INSERT INTO telecom_portings (id, number, donor, recipient, balance) VALUES ($1, $2, $3, $4, $5)",
            [id, number, donor, recipient, balance],
        ),
    ]


async def balance_of(cluster: AsyncCluster, number: int) -> int:
    return (await _owner_of(cluster, number))[1]


async def _owner_of(cluster: AsyncCluster, number: int) -> tuple[str, int]:
    found = await cluster.query("SELECT operator, balance FROM telecom_numbers WHERE number = $1", [number])
    if not found:
        raise Refused(f"there is no number {number}")
    operator, balance = found[0]
    return operator, balance


async def _topped_up_before(cluster: AsyncCluster, number: int, code: str, error: Exception) -> int:
    """Returns the balance if the voucher was used for this number. Otherwise it raises the fitting error."""
    used_by = (await cluster.query("SELECT used_by FROM telecom_vouchers WHERE code = $1", [code]))[0][0]
    if used_by == number:
        return await balance_of(cluster, number)
    if isinstance(error, OutcomeUnknown):
        raise error
    if used_by is None:
        raise Refused(f"there is no number {number}") from error
    raise Refused(f"the voucher {code} was used for another number") from error


async def _ported_before(cluster: AsyncCluster, id: str, error: Exception) -> str:
    """Returns the old operator if a porting with this id exists. Otherwise it raises `error`."""
    found = await cluster.query("SELECT donor FROM telecom_portings WHERE id = $1", [id])
    if not found:
        raise error
    return str(found[0][0])
