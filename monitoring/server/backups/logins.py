"""Lets the operator log in after a whole restore, and says which credentials are valid.

A restore replaces the users, so the user `admin` would have the password of the old cluster. That may be lost with the
old hosts, and the file `admin-password` of every new host would be wrong. So `admin` gets the password of that file.
Each host copies the restored token into its file `api-token` by itself (monitoring/server/state/replica.py).

*Invariant*: the report has no secret, not even the first characters of a token, which are its id.
"""

from collections import Counter

from django.conf import settings
from django.contrib.auth.hashers import check_password
from django.contrib.auth.models import User
from django.db.models import Q
from django.utils import timezone
from knox.models import AuthToken

from monitoring.server.accounts import actors
from monitoring.server.models import ADMIN_USER, AdminToken, SqlPassword
from monitoring.server.state import follower
from monitoring.server.state.tables import decrypted
from txstore.config.data_dir import MANAGE


def settle(keeps_password: bool) -> list[str]:
    """Brings this host up to date with the restored users, and returns the lines of the report.

    If it `keeps_password`, `admin` has that of the backup. Raises StoreError, OSError or Django's DatabaseError.
    """
    admin = follower.change(User.objects.filter(username=ADMIN_USER, is_active=True).first)
    data_dir = settings.DATA_DIR
    has_new_password = False
    if admin is None:
        superusers = User.objects.filter(is_superuser=True, is_active=True).order_by("username")
        lines = [
            f"The backup has no active user {ADMIN_USER}, so {data_dir.admin_password_file} and "
            f"{data_dir.api_token_file} do not work. Log in as one of its superusers "
            f"({', '.join(map(str, superusers)) or 'it has none'}), or run `{MANAGE} createsuperuser`."
        ]
    elif keeps_password:
        lines = [f"Log in as {ADMIN_USER} with its password from the backup."]
    elif not data_dir.admin_password_file.exists():  # a container gets only the secrets that it needs
        lines = [
            f"Log in as {ADMIN_USER} with its password from the backup, and not with the one in this cluster's file "
            f"{data_dir.admin_password_file.name}. `{MANAGE} changepassword {ADMIN_USER}` sets another one."
        ]
    else:
        lines = [f"Log in as {ADMIN_USER} with the password in {data_dir.admin_password_file}, on any host."]
        if has_new_password := not check_password(data_dir.admin_password(), admin.password):
            with actors.keeps_tokens.set(True):  # the report lists them
                follower.change(_give_admin_the_password_of_the_file)
            lines.append(f"The old password of {ADMIN_USER} does not work any more, not even for applications.")
    has_old_token = False
    if admin is not None and data_dir.api_token_file.exists():
        has_old_token = any(decrypted(row.encrypted) == data_dir.api_token() for row in AdminToken.objects.all())
        origin = "now has the token of the backup" if has_old_token else "is unchanged"
        lines.append(f"The API token of {ADMIN_USER} is in {data_dir.api_token_file}, which {origin}.")
    follower.catch_up()  # this sends the roles to the nodes
    return lines + _valid_credentials(has_new_password, has_old_token)


def _give_admin_the_password_of_the_file() -> None:
    admin = User.objects.get(username=ADMIN_USER)
    admin.set_password(settings.DATA_DIR.admin_password())
    admin.save()


def _valid_credentials(has_new_password: bool, has_old_token: bool) -> list[str]:
    """Lists the restored credentials by user. The arguments say which ones `admin` has."""
    unexpired = AuthToken.objects.filter(Q(expiry=None) | Q(expiry__gt=timezone.now()))
    tokens = Counter(unexpired.values_list("user", flat=True))
    # A password that was set as a verifier works only for SQL. A verifier counts only with the user's present hash.
    verifiers = {row.pk: decrypted(row.encrypted) for row in SqlPassword.objects.all()}
    lines = []
    for user in User.objects.filter(is_active=True).order_by("username"):
        is_admin = user.username == ADMIN_USER
        has_password = user.has_usable_password() or verifiers.get(user.pk, "").endswith(f" {user.password}")
        credentials = []
        if user.password and has_password and not (is_admin and has_new_password):
            credentials.append("password")
        if is_admin and has_old_token:
            credentials.append(f"the token in {settings.DATA_DIR.api_token_file.name}")
        if count := tokens[user.pk]:
            credentials.append(f"{count} API token{'s' if count > 1 else ''}")
        if credentials:
            lines.append(f"  {user.username}: {', '.join(credentials)}")
    if not lines:
        return ["No other credential is valid."]
    return ["These credentials are valid:", *lines]
