"""Reads and checks a node's configuration, from a TOML file or the environment (docs/reference/configuration.md).

node = 1                               its number; one that is not in [nodes] asks to join
listen = "127.0.0.1:7101"
data = "…/nodes/n1/data"
secrets = "…"                          the folder of the credentials (txstore/protocol/credentials.py)
replicas = 3                           the number of replicas of a group at the bootstrap
engine = "sqlite"
shards = 2                             optional: the number of user shards at the bootstrap
advertise = "db4.example:7101"         optional: where others dial a joining node; defaults to `listen`
metrics = "127.0.0.1:9101"             optional: where the node serves /metrics
host = "db1"                           optional: its machine; defaults to the host at which others dial it
zone = "east"                          optional: its rack or data centre
[nodes]                                the initial nodes, number -> address
1 = "127.0.0.1:7101"
[joined]                               optional: later members, which a joining node also contacts
4 = "127.0.0.1:7104"
[constants]                            optional: overrides the defaults in nodes/constants.py
outcomes_kept_ms = 3600000

VARIABLES has the names in the environment. There the initial nodes form one list, `host:port,host:port`, numbered from
1, and constants cannot be set. A host is an address or a name, which is resolved at each dial.
"""

from __future__ import annotations

import ipaddress
import re
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from nodes.constants import Constants, read_constants
from nodes.core.locality import Locality
from txstore.protocol.credentials import FILES, Credential, CredentialRole, load_credential
from txstore.protocol.ids import MAX_NODE, node_name
from txstore.protocol.placement import MAX_INITIAL_SHARDS, MAX_REPLICAS

NUMBERS = ("node", "shards", "replicas")  # the settings that are integers
# This maps each required setting to its variable in the environment.
VARIABLES = {
    "node": "TXSTORE_NODE",
    "listen": "TXSTORE_LISTEN",
    "data": "TXSTORE_DATA",
    "secrets": "TXSTORE_SECRETS",
    "replicas": "TXSTORE_REPLICAS",
    "engine": "TXSTORE_ENGINE",
    "nodes": "TXSTORE_NODES_AT",
}
# These two folders in the data directory mean that a recovery is unfinished (nodes/recovery/files.py).
REBUILT = "rebuilt"
INSTALLING = "installing"
UNSTARTED = "unstarted"  # this file means that the cluster was rebuilt on this node, which has not run since
OPTIONAL_VARIABLES = {
    "shards": "TXSTORE_SHARDS",
    "advertise": "TXSTORE_ADVERTISE",
    "metrics": "TXSTORE_METRICS",
    "host": "TXSTORE_NODE_HOST",
    "zone": "TXSTORE_ZONE",
}
LABEL = re.compile(r"[A-Za-z0-9_.:-]{0,253}")  # the form of the settings `host` and `zone`
# This enforces the length limits of DNS, because resolving a longer name raises an unexpected exception.
HOST = re.compile(r"(?=.{1,253}$)[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*\.?$|\[[0-9A-Fa-f:.]+\]$")


class ConfigError(ValueError):
    """The configuration cannot be used. The message says what to change."""


@dataclass(frozen=True)
class Config:
    """A node's checked settings, which the module's docstring describes. An address is (host, port).

    `credential` is the node's own, from the folder `secrets`. If `shards` is None, a new cluster gets the default, and
    an existing one may have any number. A node that `is_alone` dials no other; only a recovery sets that.
    """

    node: int
    listen: tuple[str, int]
    data: Path
    secrets: Path
    credential: Credential = field(repr=False, compare=False)
    shards: int | None
    replicas: int
    engine: str
    nodes: dict[int, tuple[str, int]]
    advertise: tuple[str, int]
    joined: dict[int, tuple[str, int]] = field(default_factory=dict)
    constants: Constants = field(default_factory=Constants)
    metrics: tuple[str, int] | None = None
    host: str = ""
    zone: str = ""
    is_alone: bool = False

    @property
    def locality(self) -> Locality:
        """Returns the node's host and zone, by which the balancer spreads replicas.

        The host defaults to the one at which others dial the node. If that is a loopback address or 0.0.0.0, as in a
        trial cluster on one machine, each node counts as a host of its own.
        """
        dialled, _ = self.nodes.get(self.node, self.advertise)
        return Locality(self.host or (dialled.lower() if _names_machine(dialled) else node_name(self.node)), self.zone)

    @property
    def removed_file(self) -> Path:
        """This file exists once the node has been removed from its cluster."""
        return self.data / "removed"

    @property
    def revoked_file(self) -> Path:
        """This file has the node's copy of the revoked certificates (revocations.py)."""
        return self.data / "revoked"


def load(path: Path) -> Config:
    """Reads a configuration file. Raises ConfigError for a missing, unknown or invalid setting."""
    try:
        raw = tomllib.loads(path.read_text())
    except (OSError, tomllib.TOMLDecodeError) as error:
        raise ConfigError(f"{path}: {error}") from error
    optional = {
        "constants": raw.pop("constants", {}),
        "joined": raw.pop("joined", {}),
        **{name: raw.pop(name, "") for name in OPTIONAL_VARIABLES},
    }
    if raw.keys() != VARIABLES.keys():
        raise ConfigError(f"{path}: these settings are missing or unknown: {sorted(raw.keys() ^ VARIABLES.keys())}")
    return _validate(str(path), raw | optional)


def from_environment(environment: Mapping[str, str]) -> Config:
    """Reads the environment and ignores unrelated variables. Raises ConfigError for a missing or invalid setting."""
    missing = [variable for variable in VARIABLES.values() if not environment.get(variable)]
    if missing:
        raise ConfigError(f"without --config, these variables must be set: {', '.join(missing)}")
    raw: dict[str, Any] = {name: environment[variable] for name, variable in VARIABLES.items()}
    raw |= {name: environment.get(variable, "") for name, variable in OPTIONAL_VARIABLES.items()}
    for name in NUMBERS:
        raw[name] = int(raw[name]) if raw[name].isascii() and raw[name].isdecimal() else raw[name]
    listed = enumerate(raw["nodes"].split(","), start=1)
    nodes = {str(number): address.strip() for number, address in listed}
    return _validate("environment", raw | {"nodes": nodes})


def _validate(path: str, raw: dict[str, Any]) -> Config:
    """Checks and converts the settings. Here and below, `path` names their source in the messages of errors."""
    nodes = _addresses(path, "nodes", raw["nodes"])
    joined = _addresses(path, "joined", raw.get("joined", {}))
    if sorted(nodes) != list(range(1, len(nodes) + 1)) or len(nodes) > MAX_NODE:
        raise ConfigError(f"{path}: [nodes] must be numbered 1 to at most {MAX_NODE}, without gaps")
    if not all(len(nodes) < number <= MAX_NODE for number in joined):
        raise ConfigError(f"{path}: [joined] must have numbers above those of [nodes], up to {MAX_NODE}")
    return Config(
        node=_number(path, raw, "node", MAX_NODE),
        listen=_address(path, raw["listen"]),
        advertise=_address(path, raw["advertise"] or raw["listen"]),
        data=Path(_text(path, raw, "data")),
        secrets=Path(_text(path, raw, "secrets")),
        credential=_credential(Path(_text(path, raw, "secrets"))),
        shards=None if raw["shards"] == "" else _number(path, raw, "shards", MAX_INITIAL_SHARDS),
        replicas=_number(path, raw, "replicas", MAX_REPLICAS),
        engine=_engine(path, raw["engine"]),
        nodes=nodes,
        joined=joined,
        metrics=_address(path, raw["metrics"]) if raw["metrics"] else None,
        constants=_constants(path, raw.get("constants", {})),
        host=_label(path, raw, "host"),
        zone=_label(path, raw, "zone"),
    )


def _addresses(path: str, table: str, listed: Any) -> dict[int, tuple[str, int]]:
    if not isinstance(listed, dict) or not all(number.isdecimal() for number in listed):
        raise ConfigError(f'{path}: [{table}] must be a table of number = "host:port"')
    return {int(number): _address(path, address) for number, address in listed.items()}


def _number(path: str, raw: dict[str, Any], name: str, maximum: int) -> int:
    value = raw[name]
    if type(value) is not int or not 1 <= value <= maximum:
        raise ConfigError(f"{path}: {name} must be a number from 1 to {maximum}, not {value!r}")
    return value


def _text(path: str, raw: dict[str, Any], name: str) -> str:
    if not isinstance(raw[name], str):
        raise ConfigError(f"{path}: {name} must be a text, not {raw[name]!r}")
    return str(raw[name])


def _label(path: str, raw: dict[str, Any], name: str) -> str:
    if not LABEL.fullmatch(text := _text(path, raw, name)):
        raise ConfigError(f"{path}: {name} must have at most 253 letters, digits and the signs _ . : -, not {text!r}")
    return text


def _names_machine(host: str) -> bool:
    """Returns whether a host identifies one machine, unlike localhost or 0.0.0.0."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host != "localhost"
    return not (address.is_loopback or address.is_unspecified)


def _address(path: str, text: Any) -> tuple[str, int]:
    host, _, port = str(text).rpartition(":")
    if not HOST.match(host) or not port.isdecimal() or not 0 <= int(port) < 65536:
        raise ConfigError(f"{path}: {text!r} is not host:port")
    return host.strip("[]"), int(port)


def _engine(path: str, name: Any) -> str:
    if name != "sqlite":
        raise ConfigError(f"{path}: engine must be 'sqlite' (postgres comes later), not {name!r}")
    return "sqlite"


def _constants(path: str, raw: Any) -> Constants:
    try:
        return read_constants(raw)
    except msgspec.ValidationError as error:
        raise ConfigError(f"{path}: [constants]: {error}") from error


def _credential(folder: Path) -> Credential:
    try:
        return load_credential(folder / FILES[CredentialRole.NODE])
    except (OSError, ValueError) as error:
        raise ConfigError(f"the credentials cannot be used: {error}") from error
