"""Turns a `Request`, the message of the Python client and of REST, into a `OneShotRequest`, and answers it.

A message has options that no SQL session uses: a session token, COPY, the batches of a load, and a single attempt. This
module validates and applies them.
"""

from __future__ import annotations

from dataclasses import replace

from nodes.gateway.copy_requests import with_insert
from nodes.gateway.dispatch.as_of import parse
from nodes.gateway.execution.services import Services
from nodes.gateway.failures.restarts import in_pages
from nodes.gateway.one_shot import OneShotRequest
from txstore.errors import BadRequest, StoreError
from txstore.protocol.requests import MAX_STALENESS_MS, Reply, Request, Statement


def one_shot_of(gateway: Services, request: Request, user: int) -> OneShotRequest:
    """Raises BadRequest if the key or `as_of` is malformed, or if that comes with `max_staleness_ms`."""
    one_shot = OneShotRequest(gateway, request.statements, user, request.timeout_ms, request.held_locks)
    one_shot.load_ts = request.load_ts
    snapshot = one_shot.snapshot
    snapshot.read_only = request.read_only
    snapshot.max_staleness_ms = request.max_staleness_ms
    snapshot.session_token = request.session_token
    snapshot.needs_ts = request.needs_snapshot_ts
    one_shot.guard(request.key, request.conditions)
    if (as_of := parse(request.as_of)) is not None:
        if request.max_staleness_ms:
            message = "as_of names the past, and max_staleness_ms leaves it open: leave one of them out"
            raise BadRequest(f"{message}; nothing happened", sqlstate="22023")
        snapshot.as_of = replace(as_of, session_token=request.session_token)
    return one_shot


async def answer(gateway: Services, one_shot: OneShotRequest) -> Reply:
    """Returns the reply, or raises the error for the client."""
    try:
        gateway.admit(one_shot.statements, one_shot.timeout_ms, one_shot.user)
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
    snapshot = one_shot.snapshot
    attempts = gateway.attempts
    if not 0 <= snapshot.max_staleness_ms <= MAX_STALENESS_MS:
        raise BadRequest(f"max_staleness_ms must lie between 1 and {MAX_STALENESS_MS}, or be left out")
    if snapshot.session_token < 0:
        raise BadRequest("session_token must come from a reply")
    if snapshot.session_token > attempts.newest_ts:
        await attempts.fetch_timestamp(one_shot.deadline)
    if snapshot.session_token > attempts.newest_ts:
        message = f"the session token is {snapshot.session_token}, and the newest timestamp is {attempts.newest_ts}"
        raise BadRequest(f"{message}: it is not a token of this cluster", sqlstate="22023")
    if snapshot.as_of is not None:
        await snapshot.fix_time(snapshot.as_of)
    if one_shot.load_ts:
        if not 0 < one_shot.load_ts < 1 << 63:
            raise BadRequest("load_ts is not a timestamp; nothing happened")
        gateway.snapshots.refuse_cancelled(one_shot.user, one_shot.load_ts)
    statements = one_shot.statements
    if statements[0].is_copy:
        statements = await with_insert(gateway, statements, one_shot.user, one_shot.deadline)
        one_shot.statements = statements
    # The client's last single attempt was too large for the shards.
    return in_pages(statements) if one_shot.priority and one_shot.priority in gateway.large_writes else statements


def _completed(gateway: Services, one_shot: OneShotRequest, reply: Reply) -> Reply:
    """Counts a committed batch of a load, and returns the reply with a session token that has not gone back."""
    if one_shot.load_ts and reply.id and not reply.repeated:
        row_count = one_shot.states[0].row_count
        gateway.snapshots.on_batch(one_shot.user, one_shot.load_ts, one_shot.statements[0], row_count)
    reply.ts = max(reply.ts, one_shot.snapshot.session_token)
    return reply
