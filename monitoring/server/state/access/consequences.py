"""Ends the sessions and tokens that must not survive a change of access, in the transaction of that change.

*Invariant*: a token is revoked together with the token that has made it. If it belongs to another user, it also ends
when the maker's user is no longer an active superuser.
"""

from knox.models import AuthToken

from monitoring.server.accounts import actors, session_versions, tokens
from monitoring.server.models import TokenMaker
from monitoring.server.state.access.accounts import TOKENS, USERS, Transition, is_active_superuser


def apply(transition: Transition, actor: actors.Actor) -> None:
    """Writes what follows from the transition."""
    _record_new_tokens(transition, actor)
    revoked = {old["digest"] for old, new in transition.changed(TOKENS) if old and not new}
    for old, new in transition.changed(USERS):
        if old is None or new is None:
            continue
        has_new_password = old["password"] != new["password"]
        if has_new_password or old["is_active"] != new["is_active"]:
            session_versions.renew(new["id"])
        if has_new_password and not actors.keeps_tokens.get():
            revoked |= {token["digest"] for token in transition.before.all(TOKENS) if token["user_id"] == new["id"]}
        if is_active_superuser(old) and not is_active_superuser(new):
            revoked |= _made_for_others(new["id"])
    if ended := tokens.with_descendants(revoked):
        AuthToken.objects.filter(pk__in=ended).delete()
        TokenMaker.objects.filter(pk__in=ended).delete()


def _made_for_others(user: int) -> set[str]:
    """Returns the digests of other users' tokens that a token of this user has made."""
    own = AuthToken.objects.filter(user=user).values("pk")
    return set(TokenMaker.objects.filter(maker__in=own).exclude(token__in=own).values_list("token", flat=True))


def _record_new_tokens(transition: Transition, actor: actors.Actor) -> None:
    """Ties the new tokens to the actor's token, if it has one."""
    for old, new in transition.changed(TOKENS):
        if new and not old and actor.token is not None:
            TokenMaker(new["digest"], actor.token).save()
