"""A file and the environment give a node the same settings and the same errors."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodes.core.locality import Locality
from nodes.core.replicated_log import TICK_MS, Timing
from nodes.runtime.config import VARIABLES, Config, ConfigError, from_environment, load
from tests.support.certificates import SECRETS
from txstore.protocol.credentials import FILES, CredentialRole

FILE = """\
node = 2
listen = "0.0.0.0:7101"
data = "data"
secrets = "{secrets}"
shards = 6
replicas = 3
engine = "sqlite"
[nodes]
1 = "n1:7101"
2 = "n2.example.org:7101"
3 = "[::1]:7103"
"""
VALUES = {
    "TXSTORE_NODE": "2",
    "TXSTORE_LISTEN": "0.0.0.0:7101",
    "TXSTORE_DATA": "data",
    "TXSTORE_SHARDS": "6",
    "TXSTORE_REPLICAS": "3",
    "TXSTORE_ENGINE": "sqlite",
    "TXSTORE_NODES_AT": "n1:7101, n2.example.org:7101,[::1]:7103",
}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    for role, name in FILES.items():
        (tmp_path / name).write_bytes(SECRETS[role])
    path = tmp_path / "config.toml"
    path.write_text(FILE.format(secrets=tmp_path))
    return path


@pytest.fixture
def environment(file: Path) -> dict[str, str]:
    return {**VALUES, "TXSTORE_SECRETS": str(file.parent), "PATH": "/bin"}


def test_a_file_and_the_environment_give_the_same_config(file: Path, environment: dict[str, str]) -> None:
    config = load(file)
    assert from_environment(environment) == config
    assert config == Config(
        node=2, listen=("0.0.0.0", 7101), advertise=("0.0.0.0", 7101), data=Path("data"),
        secrets=file.parent, credential=config.credential, shards=6, replicas=3,
        engine="sqlite", nodes={1: ("n1", 7101), 2: ("n2.example.org", 7101), 3: ("::1", 7103)},
    )  # fmt: skip


def test_the_election_timeout_can_only_be_raised(file: Path) -> None:
    text = file.read_text()
    default = Timing().election_min * TICK_MS
    assert load(file).constants.election_timeout_ms == default
    file.write_text(f"{text}[constants]\nelection_timeout_ms = 5000")
    assert load(file).constants.election_timeout_ms == 5_000
    file.write_text(f"{text}[constants]\nspill_rows = 7")  # as 0.4.0 has named it
    assert load(file).constants.gather_rows == 7
    file.write_text(f"{text}[constants]\nelection_timeout_ms = {default - 1}")
    with pytest.raises(ConfigError, match=f"election_timeout_ms must be at least {default}"):
        load(file)


def test_a_plain_secret_is_refused(file: Path) -> None:
    file.with_name(FILES[CredentialRole.NODE]).write_text("a secret of an earlier version")
    with pytest.raises(ConfigError, match="node-secret: a credential is a PEM file"):
        load(file)


@pytest.mark.parametrize("variable", VARIABLES.values())
def test_a_variable_that_is_missing_is_named(environment: dict[str, str], variable: str) -> None:
    for missing in ({variable: ""}, {}):
        variables = {name: value for name, value in environment.items() if name != variable} | missing
        with pytest.raises(ConfigError, match=f"must be set: {variable}$"):
            from_environment(variables)


@pytest.mark.parametrize(
    ("variable", "value", "message"),
    [
        ("TXSTORE_NODE", "256", "node must be a number from 1 to 255, not 256"),
        ("TXSTORE_NODE", "two", "node must be a number from 1 to 255, not 'two'"),
        ("TXSTORE_ADVERTISE", "here", "'here' is not host:port"),
        ("TXSTORE_SHARDS", "-1", "shards must be a number from 1 to 999, not '-1'"),
        ("TXSTORE_REPLICAS", "8", "replicas must be a number from 1 to 7"),
        ("TXSTORE_ENGINE", "paper", "engine must be"),
        ("TXSTORE_LISTEN", "7101", "'7101' is not host:port"),
        ("TXSTORE_NODES_AT", "n1:7101,,n3:7101", "'' is not host:port"),
        ("TXSTORE_NODES_AT", "n1:70000", "'n1:70000' is not host:port"),
        ("TXSTORE_NODES_AT", f"{'n' * 64}:7101", "is not host:port"),
        ("TXSTORE_NODES_AT", "n1/:7101", "is not host:port"),
        ("TXSTORE_NODES_AT", ",".join(["n:1"] * 256), "numbered 1 to at most 255"),
        ("TXSTORE_ZONE", "far east", "zone must have at most 253 letters"),
        ("TXSTORE_SECRETS", "nowhere", "the credentials cannot be used: .*nowhere/node-secret"),
    ],
)
def test_an_invalid_variable_is_refused(environment: dict[str, str], variable: str, value: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        from_environment({**environment, variable: value})


@pytest.mark.parametrize(
    ("line", "replacement", "message"),
    [
        ("replicas = 3", "", "missing or unknown: \\['replicas'\\]"),
        ("shards = 6", "shards = 6\ncolour = 1", "missing or unknown: \\['colour'\\]"),
        ("shards = 6", 'shards = "6"', "shards must be a number"),
        ("[nodes]", "[[nodes]]", "must be a table"),
        ("3 = ", "4 = ", "without gaps"),
        ("3 = ", '"²" = ', "must be a table"),
        ("[nodes]", "[nodes", "config.toml"),
    ],
)
def test_an_invalid_file_is_refused(file: Path, line: str, replacement: str, message: str) -> None:
    file.write_text(file.read_text().replace(line, replacement))
    with pytest.raises(ConfigError, match=message):
        load(file)


def test_the_config_may_list_members_that_joined_earlier(file: Path) -> None:
    assert load(file).joined == {}
    plain = file.read_text()
    file.write_text(plain + '[joined]\n5 = "n5:7101"\n')
    assert load(file).joined == {5: ("n5", 7101)}
    for wrong in ('2 = "n2:7101"', '256 = "n256:7101"', 'n5 = "n5:7101"'):
        file.write_text(f"{plain}[joined]\n{wrong}\n")
        with pytest.raises(ConfigError, match="joined"):
            load(file)


@pytest.mark.parametrize(
    ("variables", "locality"),
    [
        ({}, Locality("n2.example.org")),
        ({"TXSTORE_NODE": "3"}, Locality("n3")),
        ({"TXSTORE_NODE": "4", "TXSTORE_ADVERTISE": "10.0.0.4:7101"}, Locality("10.0.0.4")),
        ({"TXSTORE_NODE_HOST": "db1", "TXSTORE_ZONE": "east"}, Locality("db1", "east")),
    ],
)
def test_the_host_defaults_to_the_dialled_one_unless_that_is_a_loopback_address(
    environment: dict[str, str], variables: dict[str, str], locality: Locality
) -> None:
    assert from_environment(environment | variables).locality == locality
