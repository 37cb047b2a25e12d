"""Tests the options of `up`, its errors and the files that it writes. These tests start no process."""

from __future__ import annotations

import io
import os
import socket
import stat
import threading
import tomllib
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from django.core.management import CommandError, call_command

from monitoring.server.launcher import renewal, up
from monitoring.server.launcher.progress import ProgressDisplay
from monitoring.server.launcher.supervisor import ProgramState, RunState
from tests.support.up import ports
from txstore.config.authority import Subject
from txstore.config.data_dir import DataDir, DataDirError, Host, Topology


@pytest.fixture
def data_dir(tmp_path):
    return DataDir(tmp_path / "home")


def create(data_dir: DataDir, nodes: int = 3, shards: int = 6, replicas: int = 3) -> DataDir:
    topology = Topology(nodes, shards, replicas)
    data_dir.create(topology, {node: f"127.0.0.1:{7100 + node}" for node in range(1, nodes + 1)})
    return data_dir


def test_the_defaults_are_three_nodes_two_shards_three_replicas(data_dir):
    options = up.options_from({}, data_dir)
    assert options == up.UpOptions(Topology(3, 2, 3, "sqlite"), 8000, 7101, 0.1, sql_port=options.sql_port)
    assert options.addresses() == {1: "127.0.0.1:7101", 2: "127.0.0.1:7102", 3: "127.0.0.1:7103"}


@pytest.mark.parametrize(("taken", "chosen"), [((), 5433), ((5433, 5434), 5435)])
def test_the_sql_port_is_the_first_free_one_from_5433(data_dir, monkeypatch, taken, chosen):
    monkeypatch.setattr(up, "is_free", lambda port: port not in taken)
    assert up.options_from({}, data_dir).sql_port == chosen


def test_restart_never_leaves_dead_nodes_down(data_dir):
    assert up.options_from({"TXSTORE_RESTART_S": "never"}, data_dir).restart_s is None
    assert up.options_from({"TXSTORE_RESTART_S": "0.5"}, data_dir).restart_s == 0.5


@pytest.mark.parametrize(("variable", "first_s", "longest_s"), [("", 0.1, 1.0), ("1", 1.0, 1.0), ("20", 20.0, 20.0)])
def test_the_delay_of_a_node_that_keeps_dying_grows_to_a_second_unless_it_is_longer(
    data_dir, variable, first_s, longest_s
):
    options = up.options_from({"TXSTORE_RESTART_S": variable}, create(data_dir))
    node = next(program for program in up.programs(data_dir, options) if program.name == "n1")
    assert (node.restart_s, node.restart_s_max) == (first_s, longest_s)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("TXSTORE_NODES", "0"),
        ("TXSTORE_NODES", "256"),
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
def test_an_invalid_variable_is_named_and_nothing_is_created(data_dir, name, text):
    with pytest.raises(DataDirError, match=name):
        up.options_from({name: text}, data_dir)
    assert not data_dir.path.exists()


def test_a_data_dir_keeps_its_shape(data_dir):
    create(data_dir, nodes=1, shards=2, replicas=1)
    assert up.options_from({}, data_dir).topology == Topology(1, 2, 1)
    for name, text in (("NODES", "3"), ("SHARDS", "6"), ("REPLICAS", "3")):
        with pytest.raises(DataDirError, match=f"TXSTORE_{name} is {text}, but the data directory .* was made with"):
            up.options_from({f"TXSTORE_{name}": text}, data_dir)


def test_a_new_data_dir_has_private_and_stable_secrets(data_dir):
    create(data_dir)
    files = [
        data_dir.api_token_file, data_dir.admin_password_file, data_dir.django_secret_file,
        data_dir.node_secret_file, data_dir.cluster_secret_file, data_dir.operator_secret_file,
    ]  # fmt: skip
    before = [file.read_text() for file in files]
    assert len(set(before)) == len(files)
    assert min(map(len, before)) >= 32
    assert [stat.S_IMODE(file.stat().st_mode) for file in files] == [0o600] * len(files)
    assert stat.S_IMODE(data_dir.path.stat().st_mode) == 0o700
    create(data_dir)
    assert [file.read_text() for file in files] == before


def test_a_running_up_renews_the_certificate_that_is_due(data_dir, monkeypatch):
    create(data_dir)
    data_dir.node_secret_file.write_text(data_dir.authority().issue(Subject("node"), timedelta(days=100)))
    monkeypatch.setattr(renewal, "INTERVAL_S", 0)
    lines = []
    renewer = renewal.CertificateRenewer(data_dir, lines.append)
    renewer.on_poll()
    renewer.on_poll()
    assert lines == [f"Renewed {data_dir.node_secret_file}"]


def test_certificates_without_their_authority_are_left_alone(data_dir):
    create(data_dir)
    data_dir.authority_file.unlink()
    issued = data_dir.cluster_secret()
    create(data_dir)
    assert (data_dir.cluster_secret(), data_dir.authority_file.exists()) == (issued, False)


def test_a_node_finds_itself_and_the_initial_nodes_in_its_configuration(data_dir):
    create(data_dir)
    assert tomllib.loads(data_dir.node_config(2).read_text()) == {
        "node": 2,
        "listen": "127.0.0.1:7102",
        "data": str(data_dir.path / "nodes/n2/data"),
        "secrets": str(data_dir.path),
        "shards": 6,
        "replicas": 3,
        "engine": "sqlite",
        "nodes": {"1": "127.0.0.1:7101", "2": "127.0.0.1:7102", "3": "127.0.0.1:7103"},
    }
    assert data_dir.node_addresses() == ["127.0.0.1:7101", "127.0.0.1:7102", "127.0.0.1:7103"]


def test_a_path_with_quotes_is_escaped_correctly(tmp_path):
    data_dir = create(DataDir(tmp_path / 'a "b" \\c'))
    assert tomllib.loads(data_dir.node_config(1).read_text())["data"] == str(data_dir.path / "nodes/n1/data")


def test_a_directory_with_foreign_files_is_refused(data_dir):
    data_dir.require_own_or_empty()
    data_dir.path.mkdir()
    data_dir.require_own_or_empty()
    (data_dir.path / "thesis.txt").write_text("years of work")
    with pytest.raises(DataDirError, match="not empty"):
        data_dir.require_own_or_empty()


def test_a_partly_created_data_dir_is_accepted(data_dir):
    up.lock(data_dir).close()
    data_dir.require_own_or_empty()


def test_a_damaged_data_dir_is_refused_with_the_name_of_the_file(data_dir):
    create(data_dir)
    for text in ("nodes = ", "nodes = 3", "format = 2\nnodes = 3"):
        data_dir.topology_file.write_text(text)
        with pytest.raises(DataDirError, match=r"home\.toml"):
            up.options_from({}, data_dir)


@pytest.mark.parametrize("line", ["election_timeout_ms = 100", "election_timeout_ms = 5,000", "no_such_constant = 1"])
def test_a_wrong_constant_is_refused_with_the_name_of_its_file(data_dir, line):
    create(data_dir).constants_file.write_text("election_timeout_ms = 5000")
    up.options_from({}, data_dir)
    data_dir.constants_file.write_text(line)
    with pytest.raises(DataDirError, match=r"constants\.toml: .* Nothing was started"):
        up.options_from({}, data_dir)


def test_a_second_up_names_the_first(data_dir):
    create(data_dir)
    up.check_not_running(data_dir)
    with up.lock(data_dir):
        for second in (up.lock, up.check_not_running):
            with pytest.raises(DataDirError, match=f"already runs on .*, as process {os.getpid()}"):
                second(data_dir)
    up.check_not_running(data_dir)


def test_a_taken_port_is_named(data_dir, monkeypatch):
    monkeypatch.setattr(up, "PORT_GRACE_S", 0.0)
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        for name in ("TXSTORE_WEB_PORT", "TXSTORE_SQL_PORT", "TXSTORE_NODE_PORT"):
            with pytest.raises(DataDirError, match=f"{port} .*is taken .*{name}"):
                up.check_ports(up.options_from({**ports(), name: str(port)}, data_dir))


def test_a_port_that_is_configured_twice_is_named(data_dir):
    with pytest.raises(DataDirError, match="7102 is configured twice"):
        up.check_ports(up.options_from({"TXSTORE_WEB_PORT": "7102"}, data_dir))


def test_the_welcome_is_printed_once_with_a_command_to_paste(data_dir):
    output = io.StringIO()
    not_ready_reason = ["3 of 10 groups have a leader", "9 of 10 groups have a leader", "", ""]
    reporter = up.ReadinessReporter(
        data_dir, up.options_from({}, data_dir), lambda: not_ready_reason.pop(0), ProgressDisplay(output)
    )
    waits = [reporter.on_poll() for _ in range(4)]
    assert waits == [0.2, 0.2, 0.2, 3600.0]
    text = output.getvalue()
    assert "3 of 10 groups have a leader\n" in text
    assert text.count("txstore is ready") == 1
    assert f'curl -H "Authorization: Bearer $(cat {data_dir.api_token_file})" http://127.0.0.1:8000/api/v1/' in text
    assert str(data_dir.admin_password_file) in text


def test_up_reports_what_it_waits_for_while_the_cluster_starts():
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        port = silent.getsockname()[1]
        assert "does not answer" in up.not_ready_reason(port, timeout_s=0.1)
        silent.listen()
        assert "are not connected" in up.not_ready_reason(port, timeout_s=0.1)


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        (b"fail\tnot ready\nfail\tnode_answers\nunknown\tgroup_leader\n", "the nodes are not connected yet"),
        (b"fail\tnot ready\nok\tnode_answers\nfail\tgroup_leader\n", "not every group has a leader yet"),
    ],
)
def test_up_reads_what_is_missing_from_readyz(lines, message):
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
        assert up.not_ready_reason(server.server_port, timeout_s=5.0) == message
        thread.join()


@pytest.fixture
def reset(data_dir, monkeypatch):
    """Returns a function that runs `manage.py reset` and answers its prompt."""
    monkeypatch.setenv("TXSTORE_HOME", str(data_dir.path))

    def run(answer: str) -> str:
        output = io.StringIO()
        monkeypatch.setattr("builtins.input", lambda _: answer)
        call_command("reset", stdout=output)
        return output.getvalue()

    return run


def test_reset_deletes_the_data_dir_after_a_yes(data_dir, reset):
    create(data_dir)
    with pytest.raises(CommandError, match="Nothing was deleted"):
        reset("no")
    assert data_dir.exists()
    assert "Deleted" in reset("yes")
    assert not data_dir.path.exists()


def test_reset_deletes_neither_a_foreign_directory_nor_a_running_data_dir(data_dir, reset):
    data_dir.path.mkdir()
    assert "There is no data directory" in reset("yes")
    create(data_dir)
    with up.lock(data_dir), pytest.raises(CommandError, match="already runs"):
        reset("yes")
    assert data_dir.exists()


def test_a_standalone_program_gets_its_nodes_and_secrets_from_the_environment(tmp_path, monkeypatch):
    (tmp_path / "api-token").write_text("token\n")
    monkeypatch.setenv("TXSTORE_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("TXSTORE_SECRETS", str(tmp_path))
    monkeypatch.setenv("TXSTORE_NODES_AT", "n1:7101, n2:7101,")
    standalone = DataDir.from_env()
    assert (standalone.api_token(), standalone.node_addresses()) == ("token", ["n1:7101", "n2:7101"])
    assert standalone.database_file.parent == tmp_path / "home"


@pytest.mark.parametrize("name", up.STANDALONE_VARIABLES)
def test_up_refuses_the_variables_for_standalone_programs(data_dir, name):
    with pytest.raises(DataDirError, match=name):
        up.options_from({name: "n1:7101"}, data_dir)


@pytest.mark.parametrize(
    ("failed", "ends_on_one_machine", "ends_on_a_host"),
    [
        ("n1", False, False),
        ("n1 n2", True, False),
        ("n1 n2 n3", True, True),
        ("sql", True, True),
        ("beat", True, False),
    ],
)
def test_up_ends_unless_it_can_do_without_the_programs_that_cannot_start(failed, ends_on_one_machine, ends_on_a_host):
    names = ("n1", "n2", "n3", "sql", "beat")
    states = [
        ProgramState(name, "", RunState.DOWN, datetime.now(UTC), cannot_start=name in failed.split()) for name in names
    ]
    for host, ends in ((None, ends_on_one_machine), (Host(1, "db1", nodes=3), ends_on_a_host)):
        with pytest.raises(up.CannotStart) if ends else nullcontext():
            up.check_started(host, states, was_ready=False)
        with pytest.raises(up.CannotStart) if ends and failed == "beat" else nullcontext():
            up.check_started(host, states, was_ready=True)
