"""Answers a one-shot request that has come as a message, from the Python client or from REST.

It has options that no SQL session uses: a session token, COPY, the batches of a load, and a single attempt. This module
validates and applies them, around the calls of `OneShotRequest` that a session makes too (sessions/store/requests.py).
"""

from __future__ import annotations

from msgspec.structs import replace

from nodes.gateway.copy_requests import with_insert
from nodes.gateway.execution.services import Services
from nodes.gateway.failures.restarts import in_pages
from nodes.gateway.one_shot import OneShotRequest
from txstore.errors import BadRequest, StoreError
from txstore.protocol.requests import MAX_STALENESS_MS, Reply, Statement


async def answer(gateway: Services, one_shot: OneShotRequest) -> Reply:
    """Returns the reply, or raises the error for the client."""
    request = one_shot.request
    try:
        gateway.admit(request.statements, request.timeout_ms, one_shot.user)
        if (page := one_shot.spooled_page()) is not None:
            return await one_shot.fetch_spooled(page)
        outcome = await one_shot.run(await _statements_of(gateway, one_shot))
    except StoreError as error:
        failure = error
    else:
        return _completed(gateway, one_shot, one_shot.reply_to(outcome))
    return _completed(gateway, one_shot, await one_shot.earlier_reply(failure))


async def _statements_of(gateway: Services, one_shot: OneShotRequest) -> list[Statement]:
    """Validates the request's options, and returns the statements that it will run."""
    request = one_shot.request
    attempts = gateway.attempts
    if not 0 <= request.max_staleness_ms <= MAX_STALENESS_MS:
        raise BadRequest(f"max_staleness_ms must lie between 1 and {MAX_STALENESS_MS}, or be left out")
    if request.session_token < 0:
        raise BadRequest("session_token must come from a reply")
    if request.session_token > attempts.newest_ts:
        await attempts.fetch_timestamp(one_shot.deadline)
    if request.session_token > attempts.newest_ts:
        message = f"the session token is {request.session_token}, and the newest timestamp is {attempts.newest_ts}"
        raise BadRequest(f"{message}: it is not a token of this cluster", sqlstate="22023")
    if one_shot.snapshot.as_of is not None:
        await one_shot.snapshot.fix_time(one_shot.snapshot.as_of)
    if request.load_ts:
        if not 0 < request.load_ts < 1 << 63:
            raise BadRequest("load_ts is not a timestamp; nothing happened")
        gateway.snapshots.refuse_cancelled(one_shot.user, request.load_ts)
    statements = request.statements
    if statements[0].is_copy:
        statements = await with_insert(gateway, statements, one_shot.user, one_shot.deadline)
        one_shot.request = replace(request, statements=statements)
    # The client's last single attempt was too large for the shards.
    return in_pages(statements) if one_shot.priority and one_shot.priority in gateway.large_writes else statements


def _completed(gateway: Services, one_shot: OneShotRequest, reply: Reply) -> Reply:
    """Counts a committed batch of a load, and returns the reply with a session token that has not gone back."""
    request = one_shot.request
    if request.load_ts and reply.id and not reply.repeated:
        row_count = one_shot.bound_statements[0].outcome.row_count
        gateway.snapshots.on_batch(one_shot.user, request.load_ts, request.statements[0], row_count)
    reply.ts = max(reply.ts, request.session_token)
    return reply
