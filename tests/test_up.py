"""Tests the options of `up`, its errors and the files that it writes. These tests start no process."""

from __future__ import annotations

import io
import os
import socket
import stat
import threading
import tomllib
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from django.core.management import CommandError, call_command

from tests.support.up import ports
from txstore.server.config.home import Home, HomeError, Shape
from txstore.server.launcher import up
from txstore.server.launcher.steps import Steps


@pytest.fixture
def home(tmp_path):
    return Home(tmp_path / "home")


def made(home: Home, nodes: int = 3, shards: int = 6, replicas: int = 3) -> Home:
    shape = Shape(nodes, shards, replicas)
    home.create(shape, {node: f"127.0.0.1:{7100 + node}" for node in range(1, nodes + 1)})
    return home


def test_the_defaults_are_three_nodes_six_shards_three_replicas(home):
    wish = up.options_from({}, home)
    assert wish == up.Options(Shape(3, 6, 3, "sqlite"), 8000, 7101, 1.0, sql_port=wish.sql_port)
    assert wish.addresses() == {1: "127.0.0.1:7101", 2: "127.0.0.1:7102", 3: "127.0.0.1:7103"}


@pytest.mark.parametrize(("taken", "chosen"), [((), 5433), ((5433, 5434), 5435)])
def test_the_sql_port_is_the_first_free_one_from_5433(home, monkeypatch, taken, chosen):
    monkeypatch.setattr(up, "is_free", lambda port: port not in taken)
    assert up.options_from({}, home).sql_port == chosen


def test_restart_never_leaves_dead_nodes_down(home):
    assert up.options_from({"TXSTORE_RESTART_S": "never"}, home).restart_s is None
    assert up.options_from({"TXSTORE_RESTART_S": "0.5"}, home).restart_s == 0.5


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("TXSTORE_NODES", "0"),
        ("TXSTORE_NODES", "6"),
        ("TXSTORE_NODES", "three"),
        ("TXSTORE_NODES", "-1"),
        ("TXSTORE_SHARDS", "0"),
        ("TXSTORE_SHARDS", "1000"),
        ("TXSTORE_REPLICAS", "4"),
        ("TXSTORE_ENGINE", "oracle"),
        ("TXSTORE_WEB_PORT", "70000"),
        ("TXSTORE_NODE_PORT", "65535"),
        ("TXSTORE_RESTART_S", "soon"),
        ("TXSTORE_RESTART_S", "nan"),
        ("TXSTORE_RESTART_S", "-1"),
    ],
)
def test_an_invalid_variable_is_named_and_nothing_is_created(home, name, text):
    with pytest.raises(HomeError, match=name):
        up.options_from({name: text}, home)
    assert not home.path.exists()


def test_a_home_keeps_its_shape(home):
    made(home, nodes=1, shards=2, replicas=1)
    assert up.options_from({}, home).shape == Shape(1, 2, 1)
    for name, text in (("NODES", "3"), ("SHARDS", "6"), ("REPLICAS", "3")):
        with pytest.raises(HomeError, match=f"TXSTORE_{name} is {text}, but the home .* was made with"):
            up.options_from({f"TXSTORE_{name}": text}, home)


def test_a_new_home_has_private_and_stable_secrets(home):
    made(home)
    files = [
        home.api_token_file, home.admin_password_file, home.django_secret_file,
        home.node_secret_file, home.cluster_secret_file, home.operator_secret_file,
    ]  # fmt: skip
    before = [file.read_text() for file in files]
    assert len(set(before)) == len(files)
    assert min(map(len, before)) >= 32
    assert [stat.S_IMODE(file.stat().st_mode) for file in files] == [0o600] * len(files)
    assert stat.S_IMODE(home.path.stat().st_mode) == 0o700
    made(home)
    assert [file.read_text() for file in files] == before


def test_an_old_home_with_a_single_secret_gets_the_other_secrets(home):
    made(home)
    kept = home.cluster_secret()
    for role in ("node", "operator"):
        home.credential_file(role).unlink()
    made(home)
    assert home.cluster_secret() == kept
    assert len({home.credential_file(role).read_text() for role in ("node", "client", "operator")}) == 3


def test_a_node_finds_itself_and_the_founders_in_its_configuration(home):
    made(home)
    assert tomllib.loads(home.node_config(2).read_text()) == {
        "node": 2,
        "listen": "127.0.0.1:7102",
        "data": str(home.path / "nodes/n2/data"),
        "secrets": str(home.path),
        "shards": 6,
        "replicas": 3,
        "engine": "sqlite",
        "nodes": {"1": "127.0.0.1:7101", "2": "127.0.0.1:7102", "3": "127.0.0.1:7103"},
    }
    assert home.node_addresses() == ["127.0.0.1:7101", "127.0.0.1:7102", "127.0.0.1:7103"]


def test_a_path_with_quotes_is_escaped_correctly(tmp_path):
    home = made(Home(tmp_path / 'a "b" \\c'))
    assert tomllib.loads(home.node_config(1).read_text())["data"] == str(home.path / "nodes/n1/data")


def test_a_directory_with_foreign_files_is_refused(home):
    home.refuse_foreign()
    home.path.mkdir()
    home.refuse_foreign()
    (home.path / "thesis.txt").write_text("years of work")
    with pytest.raises(HomeError, match="not empty"):
        home.refuse_foreign()


def test_a_partly_created_home_is_accepted(home):
    up.lock(home).close()
    home.refuse_foreign()


def test_a_damaged_home_is_refused_with_the_name_of_the_file(home):
    made(home)
    for text in ("nodes = ", "nodes = 3", "format = 2\nnodes = 3"):
        home.shape_file.write_text(text)
        with pytest.raises(HomeError, match=r"home\.toml"):
            up.options_from({}, home)


def test_a_second_up_names_the_first(home):
    made(home)
    up.refuse_running(home)
    with up.lock(home):
        for second in (up.lock, up.refuse_running):
            with pytest.raises(HomeError, match=f"already runs on .*, as process {os.getpid()}"):
                second(home)
    up.refuse_running(home)


def test_a_taken_port_is_named(home, monkeypatch):
    monkeypatch.setattr(up, "PORT_GRACE_S", 0.0)
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        for name in ("TXSTORE_WEB_PORT", "TXSTORE_SQL_PORT", "TXSTORE_NODE_PORT"):
            with pytest.raises(HomeError, match=f"{port} .*is taken .*{name}"):
                up.refuse_ports(up.options_from({**ports(), name: str(port)}, home))


def test_a_port_that_is_configured_twice_is_named(home):
    with pytest.raises(HomeError, match="7102 is configured twice"):
        up.refuse_ports(up.options_from({"TXSTORE_WEB_PORT": "7102"}, home))


def test_the_welcome_is_printed_once_with_a_command_to_paste(home):
    said = io.StringIO()
    missing = ["3 of 10 groups have a leader", "9 of 10 groups have a leader", "", ""]
    welcome = up.Welcome(home, up.options_from({}, home), lambda: missing.pop(0), Steps(said))
    waits = [welcome.each_turn() for _ in range(4)]
    assert waits == [0.2, 0.2, 0.2, 3600.0]
    text = said.getvalue()
    assert "3 of 10 groups have a leader\n" in text
    assert text.count("txstore is ready") == 1
    assert f'curl -H "Authorization: Bearer $(cat {home.api_token_file})" http://127.0.0.1:8000/api/v1/' in text
    assert str(home.admin_password_file) in text


def test_up_reports_what_it_waits_for_while_the_cluster_starts():
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        port = silent.getsockname()[1]
        assert "does not answer" in up.missing(port, timeout_s=0.1)
        silent.listen()
        assert "are not connected" in up.missing(port, timeout_s=0.1)


@pytest.mark.parametrize(
    ("lines", "words"),
    [
        (b"fail\tnot ready\nfail\tnode_answers\nunknown\tgroup_leader\n", "the nodes are not connected yet"),
        (b"fail\tnot ready\nok\tnode_answers\nfail\tgroup_leader\n", "not every group has a leader yet"),
    ],
)
def test_up_reads_what_is_missing_from_readyz(lines, words):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(503)
            self.end_headers()
            self.wfile.write(lines)

        def log_message(self, *_: object) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.handle_request)
        thread.start()
        assert up.missing(server.server_port, timeout_s=5.0) == words
        thread.join()


@pytest.fixture
def reset(home, monkeypatch):
    """Returns a function that runs `manage.py reset` and answers its prompt."""
    monkeypatch.setenv("TXSTORE_HOME", str(home.path))

    def run(answer: str) -> str:
        said = io.StringIO()
        monkeypatch.setattr("builtins.input", lambda _: answer)
        call_command("reset", stdout=said)
        return said.getvalue()

    return run


def test_reset_deletes_the_home_after_a_yes(home, reset):
    made(home)
    with pytest.raises(CommandError, match="Nothing was deleted"):
        reset("no")
    assert home.exists()
    assert "Deleted" in reset("yes")
    assert not home.path.exists()


def test_reset_deletes_neither_a_foreign_directory_nor_a_running_home(home, reset):
    home.path.mkdir()
    assert "There is no home" in reset("yes")
    made(home)
    with up.lock(home), pytest.raises(CommandError, match="already runs"):
        reset("yes")
    assert home.exists()


def test_a_standalone_program_gets_its_nodes_and_secrets_from_the_environment(tmp_path, monkeypatch):
    (tmp_path / "api-token").write_text("token\n")
    monkeypatch.setenv("TXSTORE_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("TXSTORE_SECRETS", str(tmp_path))
    monkeypatch.setenv("TXSTORE_NODES_AT", "n1:7101, n2:7101,")
    lone = Home.from_env()
    assert (lone.api_token(), lone.node_addresses()) == ("token", ["n1:7101", "n2:7101"])
    assert lone.database_file.parent == tmp_path / "home"


@pytest.mark.parametrize("name", up.FOR_LONE_PROGRAMS)
def test_up_refuses_the_variables_for_standalone_programs(home, name):
    with pytest.raises(HomeError, match=name):
        up.options_from({name: "n1:7101"}, home)
