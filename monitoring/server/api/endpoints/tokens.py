"""Creates, lists and revokes API tokens. Users manage their own tokens, and a superuser manages all of them.

*Invariants*: every token that is created here expires, and a user gets at most MAX_TOKENS. None outlives the
caller's token (see also monitoring/server/state/access/consequences.py). Expired tokens are deleted only when a user
reaches that limit, because a host whose clock is ahead would delete valid ones.
*Left out*: the token in the file `api-token`, which `manage.py cluster rotate-token` replaces.
"""

from datetime import datetime, timedelta
from typing import Annotated, Self

from django.contrib.auth.models import User
from django.db.models import QuerySet
from django.utils import timezone
from knox.models import AuthToken
from knox.settings import CONSTANTS
from msgspec import Meta, Struct

from monitoring.server.api import examples, fields, throttles
from monitoring.server.api.base import ApiRequest, StoreView, endpoint
from monitoring.server.api.fields import Input, Page, PageQuery, Time, doc, matching
from monitoring.server.state import follower
from txstore.config.api_settings import DEFAULT_LIFETIME_S, MAX_LIFETIME_S
from txstore.errors import Forbidden, NotFound, TooLarge
from txstore.protocol.json_values import time_to_json

MAX_TOKENS = 1_000
TokenId = Annotated[str, matching(f"[0-9a-f]{{{CONSTANTS.TOKEN_KEY_LENGTH}}}"), Meta(title="token")]


class TokenRequest(Input):
    """Asks for a new API token."""

    user: Annotated[fields.Name, doc("The token's owner. Only a superuser may name another user.")] = ""
    lifetime_s: Annotated[int, Meta(ge=1, le=MAX_LIFETIME_S), doc("It ends earlier if the caller's token does.")] = (
        DEFAULT_LIFETIME_S
    )


class Token(Struct):
    """An API token, without its secret."""

    id: Annotated[TokenId, doc("The first characters of the token.")]
    user: str
    created_at: Time
    expires_at: Time | None

    @classmethod
    def of(cls, row: AuthToken, **more: str) -> Self:
        expires_at = time_to_json(row.expiry) if row.expiry else None
        return cls(row.token_key, row.user.get_username(), time_to_json(row.created), expires_at, **more)


class NewToken(Token, fields.Created):
    """An API token that has just been created, with its secret."""

    # These operations take the reply's `id` in their path (openapi.py).
    links = dict.fromkeys(("token", "revoke_token"), "/id")

    token: Annotated[str, doc("Only this reply shows the token. The server keeps its hash.")]


class Tokens(Page[Token]):
    """One page of the tokens, sorted by id."""


class TokensView(StoreView):
    """Lists and creates API tokens."""

    required_permissions = {}
    throttle_scope = throttles.Scope.TOKENS

    @endpoint("tokens", "List your tokens that have not expired; a superuser sees everybody's")
    def get(self, request: ApiRequest, query: PageQuery) -> Tokens:
        # Tokens are read from this host's replica, which may lack what another host has just changed.
        follower.catch_up()
        rows = _visible(request.user).filter(token_key__gt=query.after).order_by("token_key")[: query.limit + 1]
        return Tokens.of(request.path, query, [Token.of(row) for row in rows], lambda token: token.id)

    @endpoint("make_token", "Create a token", errors=(404, 409), examples=examples.TOKENS)
    def post(self, request: ApiRequest, body: TokenRequest) -> NewToken:
        expiry = timezone.now() + timedelta(seconds=body.lifetime_s)
        if isinstance(request.auth, AuthToken) and request.auth.expiry is not None:
            expiry = min(expiry, request.auth.expiry)
        return follower.change(lambda: _create(_owner(request.user, body.user), expiry))


class TokenView(StoreView):
    """Shows or revokes one API token."""

    required_permissions = {}
    throttle_scope = throttles.Scope.TOKENS

    @endpoint("token", "Show a token without its secret")
    def get(self, request: ApiRequest, id: TokenId) -> Token:
        follower.catch_up()
        return Token.of(_find(request.user, id))

    @endpoint("revoke_token", "Revoke a token, and those that it has made", errors=(409,))
    def delete(self, request: ApiRequest, id: TokenId) -> None:
        follower.change(lambda: _find(request.user, id).delete())


def _create(user: User, expiry: datetime) -> NewToken:
    """Creates a token for the user. Raises TooLarge if the user has MAX_TOKENS that have not expired."""
    owned = AuthToken.objects.filter(user=user)
    if owned.count() >= MAX_TOKENS:
        owned.filter(expiry__lt=timezone.now()).delete()
    if owned.count() >= MAX_TOKENS:
        raise TooLarge(f"{user.get_username()} has {MAX_TOKENS} tokens: revoke one first.")
    row, token = AuthToken.objects.create(user, expiry=None)  # knox would take only a duration
    row.expiry = expiry
    row.save()
    return NewToken.of(row, token=token)


def _visible(caller: User) -> QuerySet[AuthToken]:
    """Returns the tokens that the caller may see and revoke, without the expired ones."""
    rows: QuerySet[AuthToken] = AuthToken.objects.select_related("user").exclude(expiry__lt=timezone.now())
    return rows if caller.is_superuser else rows.filter(user=caller)


def _find(caller: User, id: str) -> AuthToken:
    """Returns the token with this id, or raises NotFound.

    Another user's token is not found either, so that the caller cannot learn that it exists.
    """
    if (row := _visible(caller).filter(token_key=id).first()) is None:
        raise NotFound(f"There is no token {id!r}.")
    return row


def _owner(caller: User, name: str) -> User:
    """Returns the user for whom the caller asks for a token; "" means the caller. Raises Forbidden or NotFound."""
    if name in ("", caller.get_username()):
        return caller
    if not caller.is_superuser:
        raise Forbidden("Only a superuser may create tokens for other users.", sqlstate="")
    if (user := User.objects.filter(username=name, is_active=True).first()) is None:
        raise NotFound(f"There is no active user {name[:80]!r}.")
    return user
