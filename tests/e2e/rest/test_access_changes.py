"""Changes of access obey the same rules, end the same things and are logged, by whichever interface they come."""

from __future__ import annotations

import html
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import httpx
import psycopg
import pytest

from tests.support.admin import AdminClient
from tests.support.cluster import LocalCluster
from tests.support.other_host import Shell, other_host
from tests.support.rest import PATH, ApiClient, http_client, post
from tests.support.sql_server import PASSWORD, SqlServer
from tests.support.waiting import eventually
from tests.support.web import WebServer, serving
from txstore.client import Cluster
from txstore.client.pool import request_origin
from txstore.config.data_dir import DataDir
from txstore.protocol.requests import Origin

TOKENS = "/api/v1/tokens"
LOCKS = "/api/v1/locks"
DAY_MS = 86_400_000
USERS = "/admin/auth/user"
NEW_PASSWORD = "a-new-long-password"
HERE = "127.0.0.1"


@pytest.fixture(scope="module")
def sql(cluster: LocalCluster) -> Iterator[SqlServer]:
    with SqlServer(cluster) as started:
        yield started


@pytest.fixture(scope="module")
def web(sql: SqlServer) -> Iterator[WebServer]:
    with serving(sql.web) as started:
        yield started


@pytest.fixture(scope="module")
def shell(cluster: LocalCluster, web: WebServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    """Runs on another host than the servers."""
    with Shell(WebServer(other_host(cluster, tmp_path_factory.mktemp("second")))) as started:
        yield started


@pytest.fixture(scope="module")
def admin(web: WebServer) -> AdminClient:
    client = AdminClient(web.address)
    client.log_in(web.password)
    return client


@pytest.fixture
def superuser(sql: SqlServer) -> Iterator[psycopg.Connection]:
    with sql.connect() as connection:
        yield connection


def new_user(shell, name, groups=(), permissions=()):
    """Creates a member of the staff, and returns its primary key."""
    shell("follower.catch_up()")
    shell(f"user = User.objects.create_user({name!r}, password={PASSWORD!a}, is_staff=True)")
    shell(f"user.groups.set(Group.objects.filter(name__in={list(groups)}))")
    shell(f"user.user_permissions.set(Permission.objects.filter(codename__in={list(permissions)}))")
    return shell("user.pk")


def new_token(shell, web, name):
    shell("follower.catch_up()")
    return ApiClient(web.address, shell(f"AuthToken.objects.create(User.objects.get(username={name!r}))[1]"))


def make_token(web, api, **fields):
    response = post(api, TOKENS, **fields)
    assert response.status == 201, response
    return ApiClient(web.address, response.body["token"]), response.body


def works(api):
    return {200: True, 401: False}[api.request("GET", TOKENS).status]


def browser_of(web, name, password=PASSWORD):
    client = AdminClient(web.address)
    client.post("/admin/login/?next=/admin/", {"username": name, "password": password, "next": "/admin/"})
    assert is_logged_in(client)
    return client


def is_logged_in(client):
    return "/admin/logout/" in client.get("/admin/password_change/")


def edit(client, pk, name, **fields):
    """Sends the form of a user, and returns the text of the next page."""
    form = {"username": name, "is_active": "on", "is_staff": "on", "date_joined_0": "2026-01-01"}
    form |= {"date_joined_1": "00:00:00", **fields}
    return html.unescape(client.post(f"{USERS}/{pk}/change/", {key: value for key, value in form.items() if value}))


def set_password(client, pk, **fields):
    return client.post(f"{USERS}/{pk}/password/", {"password1": NEW_PASSWORD, "password2": NEW_PASSWORD, **fields})


def pk_of(shell, model, **condition):
    shell("follower.catch_up()")
    return shell(f"{model}.objects.get(**{condition}).pk")


class AuditLog:
    """Reads the entries that another host has got since the last call."""

    def __init__(self, shell):
        self._shell = shell
        self._seen = set()
        self.new()

    def new(self):
        self._shell("shared_log.sync()")
        fields = "'id', 'by', 'via', 'address', 'what', 'message'"
        rows = self._shell(f"list(Operation.objects.order_by('at', 'id').values_list({fields}))")
        entries = [tuple(entry) for id, *entry in rows if id not in self._seen]
        self._seen = {id for id, *_ in rows}
        return entries


@pytest.fixture
def log(shell):
    return AuditLog(shell)


def test_reactivating_revives_no_browser_session(shell, web, superuser):
    new_user(shell, "ada")
    browser = browser_of(web, "ada")
    superuser.execute("ALTER USER ada NOLOGIN")
    superuser.execute("ALTER USER ada LOGIN")
    assert not is_logged_in(browser)
    browser_of(web, "ada")


@pytest.mark.parametrize("may_connect", [True, False])
def test_nologin_and_login_leave_the_permission_to_connect_as_it_is(shell, superuser, may_connect):
    name = f"paused_{may_connect}".lower()
    superuser.execute(f"CREATE USER {name}")
    permissions = f"User.objects.get(username={name!r}).user_permissions"
    if not may_connect:
        shell(f"follower.change(lambda: {permissions}.clear())")
    for option in ("NOLOGIN", "LOGIN"):
        superuser.execute(f"ALTER USER {name} {option}")
        assert shell(f"follower.change(lambda: {permissions}.filter(codename='connect').exists())") == may_connect


@pytest.mark.long
def test_the_password_forms_list_the_tokens_and_revoke_them_unless_told_otherwise(shell, web, admin):
    pk = new_user(shell, "bea")
    own = browser_of(web, "bea")
    other = browser_of(web, "bea")
    api = new_token(shell, web, "bea")
    child, created = make_token(web, api)
    assert created["id"] in own.get("/admin/password_change/")
    assert created["id"] in admin.get(f"{USERS}/{pk}/password/")
    form = {"old_password": PASSWORD, "new_password1": NEW_PASSWORD, "new_password2": NEW_PASSWORD}
    own.post("/admin/password_change/", {**form, "keep_tokens": "on"})
    assert (is_logged_in(own), is_logged_in(other), works(api), works(child)) == (True, False, True, True)
    own.post("/admin/password_change/", {**form, "old_password": NEW_PASSWORD})
    assert (is_logged_in(own), works(api), works(child)) == (True, False, False)
    api = new_token(shell, web, "bea")
    set_password(admin, pk, keep_tokens="on")
    assert (is_logged_in(own), works(api)) == (False, True)
    set_password(admin, pk)
    assert not works(api)


def test_sql_and_the_command_revoke_the_tokens_too(shell, web, superuser):
    new_user(shell, "cy")
    api = new_token(shell, web, "cy")
    notices = []
    superuser.add_notice_handler(lambda notice: notices.append(notice.message_primary))
    shell("import getpass; getpass.getpass = lambda prompt: 'from-the-command'")
    command = "call_command('changepassword', 'cy', stdout=io.StringIO(), keep_tokens={})"
    shell(command.format(True))
    assert works(api)
    superuser.execute("ALTER USER cy PASSWORD 'revoked'")
    assert ["revokes the API token" in notice for notice in notices] == [True]
    eventually(lambda: not works(api))
    api = new_token(shell, web, "cy")
    shell(command.format(False))
    assert not works(api)


def test_a_new_password_revokes_a_token_that_its_host_has_not_seen_yet(shell, web):
    new_user(shell, "dan")
    api = new_token(shell, web, "dan")
    child, _ = make_token(web, api)
    shell("user.set_password('another'); user.save()")
    eventually(lambda: not works(child))


def test_a_log_in_that_replaces_an_outdated_hash_is_no_new_password(shell, web, log):
    new_user(shell, "eve")
    shell("from django.contrib.auth.hashers import get_hasher")
    shell(f"user.password = get_hasher().encode({PASSWORD!a}, 's' * 22, 2); user.save()")
    api = new_token(shell, web, "eve")
    log.new()
    browser_of(web, "eve")
    shell("follower.catch_up()")
    assert shell("User.objects.get(pk=user.pk).password != user.password")
    assert (works(api), log.new()) == (True, [])


def test_a_token_makes_none_that_outlives_it(shell, web):
    new_user(shell, "fay")
    first = new_token(shell, web, "fay")
    parent, short = make_token(web, first, lifetime_s=600)
    child, capped = make_token(web, parent, lifetime_s=86_400)
    grandchild, _ = make_token(web, child)
    assert capped["expires_at"] == short["expires_at"]
    assert first.request("DELETE", f"{TOKENS}/{short['id']}").status == 204
    assert [works(api) for api in (first, parent, child, grandchild)] == [True, False, False, False]


@pytest.mark.parametrize("loss", ["NOLOGIN", "NOSUPERUSER"])
def test_a_token_for_another_user_ends_with_the_status_of_its_maker(loss, shell, web, superuser):
    name = f"chief_{loss.lower()}"
    superuser.execute(f"CREATE USER {name} SUPERUSER")
    first = new_token(shell, web, name)
    own, _ = make_token(web, first)
    foreign, _ = make_token(web, own, user="admin")
    superuser.execute(f"ALTER USER {name} {loss}")
    superuser.execute(f"ALTER USER {name} LOGIN NOSUPERUSER")
    eventually(lambda: (works(own), works(foreign)) == (True, False))


@pytest.mark.long
def test_rotating_the_admin_token_revokes_what_it_has_made_unless_told_otherwise(cluster, shell, web):
    def rotate(*options):
        old = ApiClient(web.address, DataDir(cluster.directory).api_token())
        made, _ = make_token(web, old)
        take_for_a_day(old, "rotated")
        web.manage("cluster", "rotate-token", *options)
        assert not held_locks(cluster, "rotated")
        return made

    kept = rotate("--keep-tokens")
    revoked = rotate()
    web.token = DataDir(cluster.directory).api_token()
    eventually(lambda: not works(revoked))
    assert works(kept)


def test_nobody_gives_or_takes_over_a_right_that_they_lack(shell, web, superuser, log):
    permissions = ["change_user", "delete_user", "change_group", "change_database"]
    own_pk = new_user(shell, "helpdesk", ["readers"], permissions)
    plain = new_user(shell, "gus")
    owner = new_user(shell, "owner")
    boss = new_user(shell, "boss", ["writers"])
    database = shell("Database.objects.create(name='billing', host='127.0.0.1', port=1, database='d', user='u').pk")
    superuser.execute("CREATE ROLE payroll")
    superuser.execute("CREATE SCHEMA pay AUTHORIZATION payroll")
    superuser.execute("CREATE SCHEMA home AUTHORIZATION owner")
    readers, writers, payroll = (pk_of(shell, "Group", name=name) for name in ("readers", "writers", "payroll"))
    write = pk_of(shell, "Permission", codename="write")
    helpdesk = browser_of(web, "helpdesk")
    log.new()
    registration = {"name": "billing", "host": HERE, "port": 1, "database": "d", "user": "u", "sslmode": "prefer"}
    database_page = f"/admin/databases/database/{database}/change/"
    refusals = {
        "would have the superuser status": edit(helpdesk, own_pk, "helpdesk", is_superuser="on"),
        "would have the permission txstore.write": edit(helpdesk, plain, "gus", groups=writers),
        "user gus would have the permission": edit(helpdesk, plain, "gus", user_permissions=write),
        "would have the role payroll": edit(helpdesk, plain, "gus", groups=payroll),
        "built-in role": edit(helpdesk, plain, "postgres"),
        "boss has the permission": edit(helpdesk, boss, "boss", is_active=""),
        "user boss has": helpdesk.post(f"{USERS}/{boss}/delete/", {"post": "yes"}),
        "admin has the superuser status": set_password(helpdesk, pk_of(shell, "User", username="admin")),
        "owner has the role owner": set_password(helpdesk, owner),
        "group readers would have": helpdesk.post(
            f"/admin/auth/group/{readers}/change/", {"name": "readers", "permissions": write}
        ),
        "would have the registered database": helpdesk.post(database_page, {**registration, "users": own_pk}),
        "may not use the registered database": helpdesk.post(database_page, {**registration, "sslmode": "disable"}),
    }
    assert [reason for reason, page in refusals.items() if reason not in page or "successfully" in page] == []
    assert log.new() == []
    edit(helpdesk, plain, "gus", groups=readers)
    set_password(helpdesk, plain)
    assert log.new() == [
        ("helpdesk", "admin", HERE, "change user gus", "gets role readers"),
        ("helpdesk", "admin", HERE, "change user gus", "new password"),
    ]


@pytest.mark.long
def test_the_forms_say_beforehand_what_a_help_desk_may_do(shell, web, admin):
    new_user(shell, "desk", ["readers"], ["change_user", "delete_user", "change_group"])
    plain = new_user(shell, "pat")
    boss = new_user(shell, "chef", ["writers"])
    password_hash = shell("user.password")
    desk = browser_of(web, "desk")
    offers = (">readers</option>", "Can change user</option>", ">writers</option>", "Can add user</option>")
    assert all(offer in admin.get(f"{USERS}/{plain}/change/") for offer in offers)
    page = desk.get(f"{USERS}/{plain}/change/")
    assert [offer in page for offer in offers] == [True, True, False, False]
    assert re.search(r'name="is_superuser"[^>]* disabled', page)
    writers = pk_of(shell, "Group", name="writers")
    paths = [f"{USERS}/{boss}/{action}/" for action in ("change", "password", "delete")]
    for path in (*paths, f"/admin/auth/group/{writers}/change/"):
        page = desk.get(path)
        assert "has the permission txstore.write, which you lack" in page
        assert ('name="_save"' in page, password_hash in html.unescape(page)) == (False, False)


def test_the_permission_to_view_shows_no_password(shell, web):
    pk = new_user(shell, "viewer", permissions=["view_user", "view_database"])
    shell("database = Database(name='viewed', host='127.0.0.1', port=1, database='d', user='u')")
    shell("database.set_password('a-secret'); database.save()")
    viewer = browser_of(web, "viewer")
    pages = viewer.get(f"{USERS}/{pk}/change/") + viewer.get(
        f"/admin/databases/database/{shell('database.pk')}/change/"
    )
    secrets = ["a-secret", shell("user.password"), shell("database.password_encrypted")]
    shell("follower.catch_up(); database.delete(); None")
    assert [secret for secret in secrets if secret in html.unescape(pages)] == []


@pytest.mark.parametrize("option", ["SUPERUSER", "CREATEDB"])
def test_nobody_joins_a_group_that_is_a_member_of_a_stronger_user(option, shell, web, superuser):
    name = option.lower()
    pk = new_user(shell, f"{name}_desk", ["readers"], ["change_user"])
    superuser.execute(f"CREATE USER {name}_user {option}")
    superuser.execute(f"CREATE ROLE {name}_group IN ROLE {name}_user")
    group = pk_of(shell, "Group", name=f"{name}_group")
    page = edit(browser_of(web, f"{name}_desk"), pk, f"{name}_desk", groups=group)
    superuser.execute(f"DROP USER {name}_user")
    assert "which you lack" in page


def test_a_member_of_a_superusers_role_cannot_give_that_status(shell, web, superuser):
    pk = new_user(shell, "deputy", ["readers"], ["change_user"])
    superuser.execute("GRANT admin TO deputy")
    assert "would have the superuser status" in edit(browser_of(web, "deputy"), pk, "deputy", is_superuser="on")


def test_the_last_superuser_stays(shell, admin, superuser):
    pk = pk_of(shell, "User", username="admin")
    for fields in ({}, {"is_superuser": "on", "is_active": ""}, {"is_superuser": "on", "is_staff": ""}):
        assert "last active superuser" in edit(admin, pk, "admin", **fields)
    action = {"action": "delete_selected", "_selected_action": pk, "post": "yes"}
    assert "last active superuser" in admin.post(f"{USERS}/", action)
    for option in ("NOSUPERUSER", "NOLOGIN"):
        with pytest.raises(psycopg.errors.InsufficientPrivilege, match="last active superuser"):
            superuser.execute(f"ALTER USER admin {option}")
    # This host has not heard yet that the second one is gone.
    superuser.execute("CREATE USER second SUPERUSER")
    shell("follower.catch_up()")
    superuser.execute("ALTER USER second NOSUPERUSER")
    assert shell.error("User.objects.filter(username='admin').update(is_active=False)") == "Forbidden"


def test_a_user_cannot_take_the_name_of_a_group_nor_the_reverse(shell, admin):
    pk = new_user(shell, "hal")
    assert "There is a group writers" in edit(admin, pk, "writers")
    passwords = {"password1": NEW_PASSWORD, "password2": NEW_PASSWORD}
    page = admin.post(f"{USERS}/add/", {"username": "readers", **passwords})
    assert "There is a group readers" in page
    assert 'value="readers"' in page
    assert "There is a user hal" in admin.post("/admin/auth/group/add/", {"name": "hal"})
    assert shell.error("User.objects.create_superuser('operators')") == "Forbidden"


def test_each_interface_logs_who_changed_what_from_where_and_no_secret(shell, web, admin, superuser, log):
    superuser.execute("CREATE USER ivy PASSWORD 'secret-one' IN ROLE readers")
    superuser.execute("ALTER USER ivy SET app.key = 'secret-two'")
    superuser.execute("GRANT pg_monitor TO ivy")
    _, created = make_token(web, ApiClient(web.address, web.token), user="ivy")
    pk = pk_of(shell, "User", username="ivy")
    registration = {"name": "crm", "host": HERE, "port": 1, "database": "d", "user": "u", "sslmode": "prefer"}
    admin.post("/admin/databases/database/add/", {**registration, "password": "secret-three", "users": pk})
    superuser.execute("ALTER USER ivy RENAME TO ivo")
    shell("follower.catch_up(); User.objects.filter(username='ivo').delete()")
    entries = log.new()
    sql, rest, page = (("admin", via, HERE) for via in ("SQL", "REST", "admin"))
    command = (shell("__import__('getpass').getuser()"), "command", "")
    expiry = created["expires_at"][:19].replace("T", " ")
    assert entries == [
        (*sql, "create user ivy", "gets permission txstore.connect, role readers"),
        (*sql, "change user ivy", "new default for app.key"),
        (*sql, "change user ivy", "gets role pg_monitor"),
        (*rest, f"create token {created['id']} of ivy", f"expires at {expiry} UTC"),
        (*page, "register database crm", f"host {HERE}; port 1; database d; user u; sslmode prefer"),
        (*page, "change user ivy", "gets registered database crm"),
        (*sql, "change user ivo", "renamed from ivy"),
        (*command, "delete user ivo", ""),
        (*command, f"revoke token {created['id']} of ivo", ""),
    ]
    assert "register database crm" in admin.get("/admin/txstore/operation/")


@pytest.mark.long
def test_grants_are_logged_however_they_are_made_and_only_if_they_commit(
    cluster, shell, web, sql, admin, superuser, log, tmp_path
):
    new_user(shell, "jo", ["writers"])
    superuser.execute("CREATE ROLE clerks")
    log.new()
    with sql.connect("jo") as jo:
        jo.execute("CREATE TABLE bills (id int PRIMARY KEY, sum int)")
        jo.execute(
            "CREATE FUNCTION share() RETURNS void LANGUAGE plpgsql AS 'BEGIN GRANT DELETE ON bills TO clerks; END'"
        )
        jo.execute("BEGIN; GRANT ALL ON bills TO PUBLIC; ROLLBACK")
        jo.execute(
            "BEGIN; SAVEPOINT s; GRANT ALL ON bills TO PUBLIC; ROLLBACK TO s; GRANT SELECT ON bills TO clerks; END"
        )
        jo.execute("DO $$ BEGIN EXECUTE 'GRANT UPDATE (sum) ON bills TO clerks'; END $$")
        jo.execute("ALTER TABLE bills ALTER sum TYPE text")  # this copies the table, and changes no privilege
        jo.execute("SELECT share()")
        jo.execute("REVOKE EXECUTE ON FUNCTION share FROM PUBLIC")
        jo.execute("ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT ON TABLES TO clerks")
        jo.execute("CREATE TABLE later (id int PRIMARY KEY)")
        jo.execute("CREATE DATABASE shop OWNER clerks")
    with sql.connect("jo", dbname="shop") as jo:
        jo.execute("GRANT CREATE ON SCHEMA public TO clerks")
    assert new_token(shell, web, "jo").transact(("REVOKE ALL ON bills FROM clerks", [])).status == 200
    file = tmp_path / "shop.pem"
    web.manage("cluster", "issue-credential", "shop", "--rights", "read,write,schema", "--output", str(file))
    addresses = ",".join(DataDir(cluster.directory).node_addresses())
    # Unlike a server, an application cannot speak for somebody else.
    with Cluster.connect(addresses, secret=file) as client, request_origin.set(Origin("REST", "192.0.2.1", "jo")):
        client.execute("ALTER TABLE bills OWNER TO clerks")
    assert "issue credential shop" in admin.get("/admin/txstore/operation/")
    entries = [entry for entry in log.new() if entry[3].startswith("change privileges")]
    assert [entry[:3] for entry in entries] == [
        *[("jo", "SQL", HERE)] * 8,
        ("jo", "REST", HERE),
        ("shop", "client", HERE),
    ]
    assert [(what.removeprefix("change privileges of "), message) for *_, what, message in entries] == [
        ("table bills in txstore", "grant SELECT to clerks"),
        ("table bills in txstore", "grant UPDATE (sum) to clerks"),
        ("table bills in txstore", "grant DELETE to clerks"),
        ("function public.share() in txstore", "revoke EXECUTE from PUBLIC"),
        ("schema public in txstore", "new tables of jo get SELECT for clerks"),
        ("table later in txstore", "grant SELECT to clerks"),
        ('database "shop"', "owned by clerks"),
        ("schema public in shop", "grant CREATE to clerks"),
        ("table bills in txstore", "revoke DELETE, SELECT, UPDATE (sum) from clerks"),
        ("table bills in txstore", "owned by clerks"),
    ]


def test_a_new_table_is_logged_only_if_it_is_given_away(superuser, log):
    superuser.execute("CREATE ROLE heirs")
    log.new()
    superuser.execute("CREATE TABLE kept (id int); CREATE TABLE given AS TABLE kept; ALTER TABLE given OWNER TO heirs")
    assert [entry[3:] for entry in log.new()] == [("change privileges of table given in txstore", "owned by heirs")]


def test_a_revoke_that_times_out_names_its_table(sql, superuser):
    superuser.execute("CREATE TABLE busy (id int); GRANT SELECT ON busy TO operators; SET lock_timeout = 100")
    with sql.connect() as other, other.transaction():
        other.execute("GRANT INSERT ON busy TO readers")
        with pytest.raises(psycopg.errors.LockNotAvailable, match='in relation "busy"'):
            superuser.execute("REVOKE SELECT ON busy FROM operators")


def test_no_grant_of_a_large_change_is_left_out(superuser, log):
    columns = [f"c{number:03}_{'x' * 40}" for number in range(100)]
    superuser.execute(f"CREATE TABLE wide (id int PRIMARY KEY, {', '.join(f'{name} int' for name in columns)})")
    superuser.execute(f"GRANT ALL ({', '.join(columns)}) ON wide TO PUBLIC")
    messages = [message for *_, message in log.new()]
    assert len(messages) > 1
    assert ["".join(messages).count(name) for name in columns] == [4] * len(columns)


LOSSES = {
    "token": "AuthToken.objects.filter(user=user).delete()",
    "password": "user.set_password('another'); user.save()",
    "log-in": "user.is_active = False; user.save()",
    "group": "user.groups.clear()",
}


@pytest.mark.parametrize("loss", LOSSES)
def test_an_open_transaction_a_lease_and_a_stream_end_with_the_access(loss, shell, web, superuser):
    name = f"loses_{loss.replace('-', '_')}"
    superuser.execute(f"CREATE TABLE {name} (id int PRIMARY KEY)")
    new_user(shell, name, ["writers"])
    token = shell("AuthToken.objects.create(user)[1]")
    api = ApiClient(web.address, token)
    id = post(api, PATH, mode="interactive").body["id"]
    assert post(api, f"{PATH}/{id}/statements", statements=[{"sql": f"INSERT INTO {name} VALUES (1)"}]).status == 200
    take_for_a_day(api, name)
    streaming = {"Accept": "text/event-stream"}
    with (
        http_client(web.address, token) as http,
        http.stream("GET", f"/api/v1/changes/{name}", headers=streaming) as feed,
    ):
        lines = feed.iter_lines()
        next(lines)
        shell(LOSSES[loss])
        superuser.execute(f"INSERT INTO {name} VALUES (1)")  # this waits for the transaction's lock
        assert "event: error" in list(lines)
    assert "fence" in ApiClient(web.address, web.token).txn_status(id).body["reason"]  # and not the idle timeout
    assert post(ApiClient(web.address, web.token), LOCKS, name=name, wait_ms=60_000).status == 201


def take_for_a_day(api, name):
    response = post(api, LOCKS, name=name, ttl_ms=DAY_MS)
    assert response.status == 201, response
    return response.body["id"]


def held_locks(cluster, prefix):
    with cluster.client() as client:
        return {claim.name: claim.expires_at for claim in client.locks() if claim.name.startswith(prefix)}


@pytest.mark.long
def test_a_lease_ends_with_the_access_although_its_server_has_restarted(cluster, shell, web):
    losses = {f"restart_{loss}": change for loss, change in (LOSSES | {"user": "user.delete()"}).items()}
    for name in ("restart_none", *losses):
        new_user(shell, name, ["writers"])
        take_for_a_day(new_token(shell, web, name), name)
    web.stop()
    web.start()
    held = {"restart_none", *losses}
    for name, change in losses.items():
        assert set(held_locks(cluster, "restart_")) == held
        shell(f"user = User.objects.get(username={name!r}); {change}; None")
        held.remove(name)
    assert set(held_locks(cluster, "restart_")) == held


def test_a_token_ends_only_its_own_leases_and_a_deactivation_all(cluster, shell, web):
    pk = new_user(shell, "lou", ["writers"])
    old, new = (new_token(shell, web, "lou") for _ in range(2))
    take_for_a_day(old, "lou_old")
    take_for_a_day(new, "lou_new")
    with cluster.client() as client:
        client.on_behalf_of(pk).take_lease("lou_untagged", 600)  # as SQL sessions and version 0.5.0 take them
    shell("AuthToken.objects.filter(user=user).earliest('created').delete(); None")
    assert set(held_locks(cluster, "lou_")) == {"lou_new", "lou_untagged"}
    shell(LOSSES["log-in"])
    assert not held_locks(cluster, "lou_")


def test_a_lease_does_not_outlast_the_expiry_of_its_token(cluster, shell, web):
    new_user(shell, "expiring", ["writers"])
    shell("from datetime import timedelta")
    api = ApiClient(web.address, shell("AuthToken.objects.create(user, timedelta(hours=1))[1]"))
    taken = post(api, LOCKS, name="expiring_taken", ttl_ms=DAY_MS).body
    assert 3_000_000 < taken["ttl_ms"] <= 3_600_000
    renewed = post(api, LOCKS, name="expiring_renewed").body["id"]
    assert post(api, f"{LOCKS}/{renewed}/renew", ttl_ms=DAY_MS).status == 204
    hours = [(end - datetime.now(UTC)) / timedelta(hours=1) for end in held_locks(cluster, "expiring_").values()]
    assert [round(each) for each in hours] == [1, 1]


@pytest.mark.long
def test_a_server_that_has_not_heard_of_a_revocation_grants_no_long_lease(cluster, shell, web):
    new_user(shell, "max", ["writers"])
    api = new_token(shell, web, "max")
    assert works(api)  # the server caches the token
    shell(LOSSES["token"])
    assert post(api, LOCKS, name="max_late", ttl_ms=DAY_MS).status == 401
    eventually(lambda: not held_locks(cluster, "max_"))


@pytest.mark.parametrize("loss", ["password", "log-in", "log-out"])
def test_a_statement_of_the_console_ends_with_its_session(loss, cluster, shell, web, superuser):
    name = f"console_{loss.replace('-', '_')}"
    superuser.execute(f"CREATE TABLE {name} (id int PRIMARY KEY)")
    new_user(shell, name, ["writers"])
    browser = browser_of(web, name)
    sql = f"INSERT INTO {name} VALUES (1)"
    with ThreadPoolExecutor() as pool, cluster.operator() as operator, superuser.transaction(force_rollback=True):

        def is_running():
            return any(f"INSERT INTO {name}" in str(each.statements) for each in operator.running().running)

        superuser.execute(f"LOCK TABLE {name}")
        waiting = pool.submit(browser.post, "/admin/console/", {"sql": sql, "nonce": uuid4()})
        eventually(is_running)
        if loss == "log-out":
            browser.submit("/admin/password_change/", "/admin/logout/", {})
        else:
            shell(LOSSES[loss])
        with pytest.raises(httpx.HTTPStatusError) as stopped:
            waiting.result()
        assert "has lost its session" in stopped.value.response.text
        eventually(lambda: not is_running())
    assert superuser.execute(f"TABLE {name}").fetchall() == []


def test_a_shared_stream_has_no_change_from_between_a_revoke_and_a_grant(shell, web, sql, superuser):
    new_user(shell, "ned", ["readers"])
    token = shell("AuthToken.objects.create(user)[1]")
    superuser.execute("CREATE DATABASE news")
    request = {"method": "GET", "url": "/api/v1/changes/items?dbname=news", "headers": {"Accept": "text/event-stream"}}
    with sql.connect(dbname="news") as writer:
        writer.execute("CREATE TABLE items (id int PRIMARY KEY)")
        with (
            http_client(web.address, web.token) as first,
            first.stream(**request),
            http_client(web.address, token) as ned,
            ned.stream(**request) as stream,
        ):
            lines = stream.iter_lines()
            superuser.execute("CREATE ROLE unrelated")
            for id in (1, 2):
                writer.execute(f"INSERT INTO items VALUES ({id})")
                assert any(f'"id":{id}' in line for line in lines)
            writer.execute("REVOKE CONNECT ON DATABASE news FROM PUBLIC")
            writer.execute("INSERT INTO items VALUES (3)")
            writer.execute("GRANT CONNECT ON DATABASE news TO PUBLIC")
            assert not any('"id":3' in line for line in lines)


def test_a_waiting_request_ends_with_its_token(cluster, shell, web, superuser):
    superuser.execute("CREATE TABLE queue (id int PRIMARY KEY)")
    new_user(shell, "kim", ["writers"])
    api = new_token(shell, web, "kim")
    with ThreadPoolExecutor() as pool, cluster.operator() as operator, superuser.transaction(force_rollback=True):
        superuser.execute("LOCK TABLE queue")
        waiting = pool.submit(api.transact, ("INSERT INTO queue VALUES (1)", []), timeout_ms=60_000)
        eventually(lambda: any("INSERT INTO queue" in str(each.statements) for each in operator.running().running))
        shell(LOSSES["token"])
        assert "has lost its token" in waiting.result().body["detail"]
        eventually(lambda: all("INSERT INTO queue" not in str(each.statements) for each in operator.running().running))
    assert superuser.execute("TABLE queue").fetchall() == []


def test_a_change_of_a_databases_privileges_holds_at_once(sql, superuser):
    superuser.execute(f"CREATE USER lea PASSWORD '{PASSWORD}'")
    with sql.connect("lea") as lea:
        for number in range(3):
            superuser.execute("GRANT CREATE ON DATABASE txstore TO lea")
            lea.execute(f"CREATE SCHEMA granted{number}")
            superuser.execute("REVOKE CREATE ON DATABASE txstore FROM lea")
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                lea.execute(f"CREATE SCHEMA revoked{number}")


@pytest.mark.parametrize("block", [nullcontext, psycopg.Connection.transaction])
def test_default_privileges_add_up(block, superuser):
    name = f"maker_{block.__name__}"
    superuser.execute(f"CREATE ROLE {name}")
    with block(superuser):
        superuser.execute(f"ALTER DEFAULT PRIVILEGES FOR ROLE {name} REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC")
        superuser.execute(f"ALTER DEFAULT PRIVILEGES FOR ROLE {name} GRANT SELECT ON TABLES TO readers")
    query = "SELECT defaclobjtype FROM pg_default_acl WHERE defaclrole = %s::regrole ORDER BY 1"
    assert superuser.execute(query, [name]).fetchall() == [("f",), ("r",)]
