"""Two hosts with their own data directories, secret keys and servers share their users and rules through one node."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import httpx
import psycopg
import pytest

from monitoring.server.state import remote
from tests.support.admin import AdminClient
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.other_host import Shell, other_host
from tests.support.rest import ApiClient, check_problem, post
from tests.support.sql_server import SqlServer
from tests.support.waiting import eventually
from tests.support.web import WebServer, serving
from txstore.config.data_dir import DataDir

TOKENS = "/api/v1/tokens"
PASSWORD = "a-long-password"


@pytest.fixture(scope="module")
def first(cluster: LocalCluster) -> Iterator[Shell]:
    """Nothing follows the store on this host, so its replica is as old as the test wants."""
    with Shell(WebServer(cluster)) as shell:
        shell("with connection.detached(): User.objects.create_user('from-before')")
        shell("follower.catch_up()")
        yield shell


@pytest.fixture(scope="module")
def web(cluster: LocalCluster, first: Shell, tmp_path_factory: pytest.TempPathFactory) -> Iterator[WebServer]:
    with serving(WebServer(other_host(cluster, tmp_path_factory.mktemp("second")))) as started:
        yield started


@pytest.fixture(scope="module")
def second(web: WebServer) -> Iterator[Shell]:
    with Shell(web) as shell:
        yield shell


def new_user(shell: Shell, name: str) -> str:
    """Creates a reader, and returns a token."""
    shell("follower.catch_up()")
    shell(f"user = User.objects.create_user({name!r}, password={PASSWORD!r})")
    shell("user.groups.add(Group.objects.get(name='readers'))")
    return shell("AuthToken.objects.create(user)[1]")


def status_for(web: WebServer, token: str) -> int:
    return ApiClient(web.address, token).request("GET", "/api/v1/tables").status


def test_a_new_host_gets_the_imported_rows_and_overwrites_nothing(first, second):
    for shell in (second, first):
        shell("follower.catch_up()")
        assert shell("User.objects.filter(username='from-before').count()") == 1
    everything = "{name: table.rows() for name, table in shared_tables().items()}"
    assert first(everything) == second(everything)


def test_a_new_token_works_at_once_on_another_host_and_its_revocation_follows(first, web):
    token = new_user(first, "alice")
    assert status_for(web, token) == 200
    first("user.groups.clear()")
    eventually(lambda: status_for(web, token) == 403)
    first("User.objects.filter(username='alice').update(is_active=False)")
    eventually(lambda: status_for(web, token) == 401)


def test_a_rotation_of_the_admin_token_reaches_the_other_host(cluster, first, web):
    old = DataDir(cluster.directory).api_token()
    assert status_for(web, old) == 200
    first("call_command('cluster', 'rotate-token', stdout=io.StringIO())")
    assert (status_for(web, DataDir(cluster.directory).api_token()), status_for(web, old)) == (200, 401)


def test_an_outdated_host_cannot_undo_a_change_or_reuse_a_name(first, second):
    new_user(first, "bob")
    second("follower.catch_up(); User.objects.filter(username='bob').update(is_active=False)")
    second("Group.objects.create(name='auditors'); None")
    assert first.error("user.first_name = 'Bob'; user.save()") == "Conflict"
    assert first.error("Group.objects.create(name='the same id')") == "Conflict"
    assert first.error("Group.objects.create(pk=99, name='auditors')") == "Conflict"
    second("User.objects.filter(username='bob').delete()")
    assert first.error("AuthToken.objects.create(user)") == "Conflict"
    first("PeriodicTask.objects.filter(name='Check: canary').update(enabled=False)")  # this concerns nobody else
    assert first("[User.objects.filter(username='bob').count(), Group.objects.count()]") == [0, 4]


def test_secrets_and_permissions_do_not_depend_on_the_host(first, second):
    second("Permission.objects.filter(codename='add_group').update(id=9999)")
    new_user(first, "carol")
    first("user.user_permissions.add(Permission.objects.get(codename='add_group'))")
    first("row = Database(name='billing', host='127.0.0.1', port=1, database='d')")
    first("row.set_password('hush'); row.save()")
    second("follower.catch_up(); user = User.objects.get(username='carol')")
    assert second("user.has_perm('auth.add_group')")
    assert second("decrypt(Database.objects.get().password_encrypted)") == "hush"
    verifier = "scram.verifier_of(User.objects.get(username='carol')).stored_key.hex()"
    assert second(verifier) == first(verifier)
    first("row.delete()")


def test_a_deleted_user_takes_the_local_log_along_and_its_id_is_not_reused(first, second):
    new_user(second, "dave")
    first("follower.catch_up(); LogEntry.objects.create(user=User.objects.get(username='dave'), action_flag=1)")
    last = second("User.objects.create_user('brief').pk")
    second("User.objects.filter(username__in=['dave', 'brief']).delete()")
    assert first("follower.change(lambda: User.objects.create_user('erin').pk)") == last + 1


def test_the_rows_of_a_new_migration_reach_the_other_hosts(first, second):
    first("follower.catch_up(); MigrationRecorder(connection).record_applied('sessions', 'later')")
    first("with connection.detached(): PeriodicTask.objects.create(name='new', interval_id=1)")
    first("follower.catch_up()")
    second("follower.catch_up()")
    assert second("PeriodicTask.objects.filter(name='new').count()") == 1


def test_the_task_of_a_migration_stays_deleted(first, second):
    first("follower.change(lambda: PeriodicTask.objects.get(name='Check: Definitions').delete())")
    for shell in (first, second):
        shell("follower.change(lambda: None)")
        assert not shell("PeriodicTask.objects.filter(name='Check: Definitions').exists()")


def test_replicas_follow_rows_that_go_back(cluster, first, web):
    with cluster.client() as client:
        earlier = client.query("TABLE txstore_system_state")[:]
        token = new_user(first, "frank")
        assert status_for(web, token) == 200
        inserts = [("INSERT INTO txstore_system_state VALUES ($1, $2, $3)", row) for row in earlier]
        client.execute_many([("DELETE FROM txstore_system_state", []), *inserts])
    eventually(lambda: status_for(web, token) == 401)


def test_a_session_in_a_cookie_ends_with_its_log_out(first):
    first("session = SessionStore(); session['user'] = 7; session.save(); cookie = session.session_key")
    assert first("SessionStore(cookie).get('user')") == 7
    first("SessionStore(cookie).flush()")
    assert first("SessionStore(cookie).get('user')") is None


def test_a_log_in_gives_a_session_that_the_log_out_of_an_earlier_copy_does_not_end(first):
    first("session = SessionStore(); session.save(); earlier = session.session_key")
    first("session['user'] = 7; session.cycle_key(); cookie = session.session_key")
    first("SessionStore(earlier).flush()")
    assert first("SessionStore(cookie).get('user')") == 7
    first("SessionStore(cookie).flush()")
    assert first("SessionStore(cookie).get('user')") is None


@pytest.fixture
def hosts(first: Shell, second: Shell) -> tuple[Shell, Shell]:
    for node, shell in enumerate((first, second), 1):
        shell(f"settings.HOST_NODE, settings.OWN_NODE_CLIENT = {node}, settings.STORE_CLIENT")
        shell("peers.TIMEOUT_S = peers.CREATE_TIMEOUT_S = peers.collect.STATUS_TIMEOUT_S = 60")
    return first, second


def test_one_host_runs_a_job_and_the_other_gets_the_results(hosts):
    first, second = hosts
    assert [shell("peers.has_turn('job', 3_600)") for shell in hosts * 2] == [True, False] * 2
    eventually(lambda: second("peers.has_turn('job', 0.01)"))
    assert not first("peers.has_turn('job', 3_600)")
    first("results.run = lambda *_: [results.WorkloadResult('bank', 'fail', 'G1c', anomalies=['a cycle'])]")
    first("len(results.run_selfcheck('run-1', {}))")
    assert [second("len(results.copy_from_peers())") for _ in range(2)] == [1, 0]
    assert second("SelfCheck.objects.get().anomalies") == "a cycle"


def test_a_host_that_cannot_save_a_revocation_refuses_tokens_and_sql_users(first, second):
    token = new_user(first, "mallory")
    first("from monitoring.server.api import auth; from monitoring.server.pgwire import users")
    log_ins = "users.look_up(username='mallory')", f"auth._look_up(b'', {token!r}, False)"
    second("follower.catch_up(); User.objects.filter(username='mallory').update(is_active=False)")
    first("connection.cursor().execute('PRAGMA query_only = ON'); None")
    refused = list(map(first.error, log_ins))
    first("connection.close()")
    assert refused == ["Unavailable", "Unavailable"]
    assert (first(log_ins[0]), first.error(log_ins[1])) == (None, "AuthenticationFailed")


def test_a_host_that_has_not_got_the_users_calls_no_log_in_wrong(first):
    first("from unittest import mock")
    first("from monitoring.server.api import auth; from monitoring.server.pgwire import users")
    first("from monitoring.server.pages.login import HostLoginForm")
    first("empty = mock.patch.object(follower, 'is_filled', lambda: False); empty.start(); None")
    refused = [first.error("users.look_up(username='unseen')"), first.error("auth._look_up(b'', 'unseen', False)")]
    form_error = first("HostLoginForm().get_invalid_login_error().code")
    first("empty.stop()")
    assert (refused, form_error) == (["Unavailable", "Unavailable"], "unavailable")


def test_privileges_that_the_store_does_not_tell_are_unconfirmed(first):
    first(
        "from unittest import mock; from txstore.errors import Unavailable; from monitoring.server.pgwire import users"
    )
    look_up = "account = users.look_up(username='from-before').account"
    first(f"with mock.patch.object(type(store.cluster()), 'access_summary', side_effect=Unavailable('')): {look_up}")
    assert first("account.may_read, account.is_unconfirmed") == [False, True]
    first(f"with mock.patch.object(follower.remote, 'is_silent', True): {look_up}")  # a busy store seems so too
    assert first("account.may_read, account.is_unconfirmed") == [False, False]


def test_a_change_that_the_store_does_not_take_changes_nothing(first):
    first("follower.catch_up(); store._refresh_at = float('inf'); store.cluster().close()")
    assert first.error("Group.objects.create(name='lost')") == "Unavailable"
    assert first("Group.objects.filter(name='lost').count()") == 0
    first("store._options, store._refresh_at = {}, 0; follower.change(int)")


def test_a_long_copy_is_not_mistaken_for_a_silent_store(first):
    first("import contextlib, txstore.errors; follower.change(lambda: None)")
    first("with follower._lock, contextlib.suppress(txstore.errors.Unavailable): follower._refresh(0.01)")
    assert first("follower.remote.is_silent") is False


def test_a_log_in_waits_for_a_thread_that_is_still_copying(first, second):
    new_user(second, "judy")
    first("from unittest import mock; busy = mock.Mock(**{'acquire.side_effect': [False, False, True]})")
    first("with mock.patch.object(follower, '_lock', busy): follower.catch_up()")
    assert first("User.objects.filter(username='judy').exists()") is True


@pytest.mark.long
def test_a_write_of_more_rows_gets_more_time():
    with mock.patch.object(remote.store, "cluster") as cluster:
        for count in (1, 5_000):
            remote.write({}, {}, {"tokens": {str(key): "row" for key in range(count)}})
    small, large = [call.args[0].timeout_ms for call in cluster().submit.call_args_list]
    assert large > small + 20_000


@pytest.mark.long
def test_thousands_of_tokens_and_concurrent_writers_on_both_hosts(first, second, web):
    token = new_user(first, "grace")
    first("AuthToken.objects.bulk_create(AuthToken(digest=str(n), user_id=1) for n in range(5_000)); None")
    with ThreadPoolExecutor(4) as threads:
        created = threads.map(lambda _: post(ApiClient(web.address, token), TOKENS).status, range(20))
        first("for _ in range(20): follower.change(lambda: AuthToken.objects.create(user))")
        assert list(created) == [201] * 20
    for shell in (first, second):
        shell("follower.catch_up()")
        assert shell("[AuthToken.objects.filter(user__username=n).count() for n in ('grace', 'admin')]") == [41, 5_000]


@pytest.mark.long
def test_a_restore_into_a_new_cluster_brings_the_users_back(first, web, tmp_path):
    token = new_user(first, "heidi")
    first("store.cluster().execute('CREATE TABLE notes (id INT PRIMARY KEY)', timeout=60); None")
    web.manage("backup", str(tmp_path / "backups"))
    with running_cluster(tmp_path / "new", nodes=1, replicas=1, shards=1) as new:
        WebServer(new).manage("prepare")  # with secrets of its own
        with SqlServer(new) as sql, serving(sql.web):
            assert status_for(sql.web, token) == 401
            assert "heidi: password, 1 API token" in sql.web.manage("restore", str(tmp_path / "backups"))
            sql.connect("heidi", password=PASSWORD).close()
            assert status_for(sql.web, token) == 200
            AdminClient(sql.web.address).log_in(sql.web.password)


@pytest.mark.long
def test_without_the_store_a_restarted_host_lets_the_admin_in_and_refuses_changes(cluster, first, web):
    token = new_user(first, "ivan")
    assert status_for(web, token) == 200
    cluster.pause(1)
    try:
        web.stop()
        web.start()
        admin = AdminClient(web.address)
        admin.log_in(web.password)
        check_problem(post(ApiClient(web.address, token), TOKENS), 503, "unavailable")
        with pytest.raises(httpx.HTTPStatusError) as refused:
            admin.post("/admin/auth/group/add/", {"name": "never-made"})
        assert "nothing was changed" in refused.value.response.text
        assert "never-made" not in admin.get("/admin/auth/group/")
    finally:
        cluster.resume(1)


@pytest.mark.long
def test_without_the_store_a_role_with_grants_is_told_to_try_again(cluster, first, web):
    with SqlServer(cluster) as sql:
        with sql.connect() as admin:
            admin.execute(f"CREATE ROLE ledger LOGIN PASSWORD '{PASSWORD}'")
            admin.execute("CREATE TABLE entries (id int PRIMARY KEY); GRANT ALL ON entries TO ledger")
        first("follower.catch_up()")
        token = first("AuthToken.objects.create(User.objects.get(username='ledger'))[1]")
        assert status_for(web, first("AuthToken.objects.create(User.objects.get(username='admin'))[1]")) == 200
        cluster.pause(1)
        try:
            with pytest.raises(psycopg.OperationalError, match="cannot be looked up"):
                sql.connect("ledger", password=PASSWORD)
            with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
                sql.connect("ledger", password="wrong")
            assert status_for(web, token) == 503
        finally:
            cluster.resume(1)
