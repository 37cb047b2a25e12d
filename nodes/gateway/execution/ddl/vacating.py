"""Waits until a database has no SQL sessions, before it is dropped or renamed.

Sessions live in the gateways, so it asks all nodes, and thereby covers all SQL servers. A node that is out of reach
counts as having none, because the SQL servers end the sessions of such a node. A session that begins after the last
question is ended by its own node (nodes/gateway/sessions/manager.py).
"""

from __future__ import annotations

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.execution.services import Services
from nodes.gateway.tasks import Future
from nodes.sql.ddl.planner import VacatedDatabase
from txstore.errors import BadRequest

WAIT_TICKS = 5_000 // TICK_MS  # as in PostgreSQL, the sessions get five seconds to end


async def vacate(gateway: Services, database: VacatedDatabase, deadline: int) -> None:
    """Returns once no node has a session in the database.

    Raises BadRequest if some stay. As in PostgreSQL, FORCE ends none of them unless it may end them all.
    """
    host = gateway.host
    until = min(host.now + WAIT_TICKS, deadline)
    ended_roles: list[int] = []
    while roles := await _session_roles(gateway, database.name, ended_roles):
        if database.is_forced:
            ended_roles = sorted(set(roles))
            for role in ended_roles:
                gateway.statements.authorizer.check_termination(database.context, role)
        if host.now >= until:
            sessions = "is 1 other session" if len(roles) == 1 else f"are {len(roles)} other sessions"
            detail = {"more": f"There {sessions} using the database."}
            message = f'database "{database.name}" is being accessed by other users'
            raise BadRequest(message, sqlstate="55006", detail=detail)


async def _session_roles(gateway: Services, database: str, ended_roles: list[int]) -> list[int]:
    """Returns the role of each session in the database, and has the nodes end those of the `ended_roles`."""
    answers = list[Future[list[int]]]()
    for node in gateway.host.nodes():
        answer: Future[list[int]] = Future()
        answers.append(answer)
        gateway.rpc.sessions(node, database, ended_roles, gateway.host.now + WAIT_TICKS, answer.resolve)
    roles: list[int] = []
    for answer in answers:
        roles += await answer
    return roles
