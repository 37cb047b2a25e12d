"""Defines the data directory, in which the command `up` keeps a cluster's files (docs/reference/data-directory.md).

If a cluster runs on one machine, its data directory has all its nodes. If it runs on several, each machine is a *host*
with a data directory for its own nodes (docs/architecture/cluster.md#hosts). The *initial* nodes are those that the
cluster was created with; others join later.

This module does not import Django, so the settings, `up`, the worker and tests can all use it. If programs start
separately (containers, services), the environment says where the secrets and the nodes are.

*Invariants*: `home.toml` marks a data directory, or `host.json` while a host is being set up. txstore leaves any other
directory alone unless it is empty. A secret has mode 0600, and only a rotation or a renewal replaces it. This module
writes each file atomically.
*Left out*: the files below `nodes/nK/data/`, which belong to the node.
"""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import json
import os
import re
import secrets
import socket
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from txstore.protocol.ids import MAX_NODE
from txstore.protocol.placement import DEFAULT_INITIAL_SHARDS

if TYPE_CHECKING:
    from txstore.config.authority import Authority

FORMAT = 1  # of home.toml
MAX_NODES_PER_HOST = 32
PROJECT = Path(__file__).resolve().parents[2]
# In a wheel, documentation and templates are inside the package. In a checkout, they are next to it.
IS_INSTALLED = (PROJECT / "txstore" / "docs").is_dir()
DOCS, TEMPLATES = ((PROJECT / "txstore" if IS_INSTALLED else PROJECT) / name for name in ("docs", "templates"))
# Messages tell the user to type these commands.
UP, MANAGE = ("txstore up", "txstore") if IS_INSTALLED else ("make up", ".venv/bin/python manage.py")
BROKER_FOLDERS = ("queue", "control")
NO_ADDRESS = "127.0.0.1:0"  # each node's configuration must list n1; this is its address once it is gone
REMOVED = "removed"  # the mark that a removed node leaves in its data


class DataDirError(Exception):
    """The data directory does not allow the request, and nothing was changed. The message is meant for the user."""


@dataclass(frozen=True)
class Topology:
    """Holds the settings that are fixed when a data directory is created."""

    nodes: int = 3
    shards: int = DEFAULT_INITIAL_SHARDS
    replicas: int = 3
    engine: str = "sqlite"

    def as_toml(self) -> str:
        counts = f"nodes = {self.nodes}\nshards = {self.shards}\nreplicas = {self.replicas}\n"
        return f'format = {FORMAT}\n{counts}engine = "{self.engine}"\n'


@dataclass(frozen=True)
class Host:
    """Describes one host of a cluster that runs on several machines.

    `address` is the name or IP address at which the other hosts reach it. Its certificates are also valid for `names`,
    such as that of a load balancer. It runs `nodes` nodes, with consecutive numbers from `node` and consecutive ports
    from `node_port`. Its node takes the place of the node `replaces`, unless that is 0.

    The constructor raises DataDirError for an unusable value.
    """

    node: int
    address: str
    names: Sequence[str] = ()
    agent_port: int = 7100
    node_port: int = 7101
    web_port: int = 8000
    sql_port: int = 5433
    replaces: int = 0
    nodes: int = 1
    zone: str = ""

    def __post_init__(self) -> None:
        for name in (self.address, *self.names):
            if not _is_host_name(name):
                raise DataDirError(f"{name!r} is not a host's name in lower case, nor its IP address without a port.")
        if not 1 <= self.nodes <= MAX_NODES_PER_HOST:
            raise DataDirError(f"A host runs from 1 to {MAX_NODES_PER_HOST} nodes, not {self.nodes}.")
        if not re.fullmatch(r"[A-Za-z0-9_.:-]{0,253}", self.zone):
            raise DataDirError(f"A zone has at most 253 letters, digits and the signs _ . : -, unlike {self.zone!r}.")

    @property
    def node_ports(self) -> dict[int, int]:
        """Maps the numbers of its nodes, including removed ones, to their ports."""
        return {self.node + index: self.node_port + index for index in range(self.nodes)}

    @property
    def node_addresses(self) -> dict[int, str]:
        """Maps the numbers of its nodes to their `host:port`."""
        return {node: self.at(port) for node, port in self.node_ports.items()}

    @property
    def node_names(self) -> str:
        return f"n{self.node}" if self.nodes == 1 else f"n{self.node} to n{self.node + self.nodes - 1}"

    def as_json(self) -> str:
        return json.dumps(asdict(self))

    @property
    def listen(self) -> str:
        """Returns the address to listen on. That is all interfaces, because `address` may be that of a router."""
        return "::" if ":" in self.address else "0.0.0.0"

    @property
    def family(self) -> socket.AddressFamily:
        return socket.AF_INET6 if ":" in self.address else socket.AF_INET

    def at(self, port: int) -> str:
        """Returns `host:port`."""
        return with_port(self.address, port)

    @property
    def web_url(self) -> str:
        return f"https://{self.at(self.web_port)}"

    @property
    def sql_url(self) -> str:
        return f"postgresql://{self.at(self.sql_port)}"


class DataDir:
    """Knows the paths of one data directory, and reads and writes its small files. The constructor touches nothing.

    `secrets_dir` is the folder of the secrets, if they are not in the data directory. `nodes_at` lists the `host:port`
    of each node, if `up` did not configure the nodes here.
    """

    def __init__(self, path: Path | str, secrets_dir: Path | str = "", nodes_at: Sequence[str] = ()) -> None:
        self.path = Path(path).absolute()
        self.nodes_at = list(nodes_at)
        secrets_folder = Path(secrets_dir or path).absolute()
        self.topology_file = self.path / "home.toml"
        self.constants_file = self.path / "constants.toml"
        self.host_file = self.path / "host.json"
        self.hosts_file = self.path / "hosts.json"
        self.settings_file = self.path / "settings.json"
        self.programs_file = self.path / "programs.json"
        self.pid_file = self.path / "up.pid"
        self.removed_file = self.path / "removed-nodes"
        self.api_token_file = secrets_folder / "api-token"
        self.admin_password_file = secrets_folder / "admin-password"
        self.secrets = secrets_folder
        self.node_secret_file = secrets_folder / "node-secret"
        self.cluster_secret_file = secrets_folder / "cluster-secret"
        self.operator_secret_file = secrets_folder / "operator-secret"
        self.authority_file = secrets_folder / "authority.pem"
        self.ca_file = secrets_folder / "ca.crt"
        self.server_certificate_file = secrets_folder / "server.pem"
        self.django_secret_file = secrets_folder / "django-secret-key"
        self.database_file = self.path / "django.sqlite3"
        self.broker = self.path / "broker"
        self.local_backups = self.path / "local-backups"
        self.backup_keys = self.path / "backup-keys"

    @classmethod
    def from_env(cls) -> DataDir:
        """Returns the data directory that `TXSTORE_HOME`, `TXSTORE_SECRETS` and `TXSTORE_NODES_AT` describe."""
        nodes_at = filter(None, (part.strip() for part in os.environ.get("TXSTORE_NODES_AT", "").split(",")))
        path = os.environ.get("TXSTORE_HOME") or default_path()
        return cls(path, os.environ.get("TXSTORE_SECRETS", ""), tuple(nodes_at))

    def node_folder(self, node: int) -> Path:
        return self.path / "nodes" / f"n{node}"

    def node_config(self, node: int) -> Path:
        return self.node_folder(node) / "config.toml"

    def node_pid_file(self, node: int) -> Path:
        return self.node_folder(node) / "pid"

    def node_lock_file(self, node: int) -> Path:
        """Returns the file that a running node keeps locked."""
        return self.node_folder(node) / "data" / "lock"

    def log_file(self, program: str) -> Path:
        """Returns the log of a program of `up`, such as `web` or `worker`. A node's log is in its own folder."""
        return self.path / "logs" / program

    def exists(self) -> bool:
        """Returns whether the directory has been set up as a data directory."""
        return self.topology_file.exists()

    def has_cluster(self) -> bool:
        """Returns whether the data directory has the configuration of at least one node."""
        return self.exists() and bool(self._configured())

    def topology(self) -> Topology:
        """Returns the data directory's topology. Raises DataDirError if the file is damaged or has another format."""
        try:
            stored = tomllib.loads(self.topology_file.read_text())
            if (stored_format := stored.pop("format")) != FORMAT:
                advice = "start the version of txstore that wrote it"
                message = f"{self.topology_file} has format {stored_format}, but this version reads {FORMAT}: {advice}."
                raise DataDirError(message)
            return Topology(**stored)
        except (tomllib.TOMLDecodeError, KeyError, TypeError) as error:
            raise DataDirError(f"{self.topology_file} is damaged: {error!r}") from error

    def host(self) -> Host | None:
        """Returns this host, or None unless `init` or `join` created the data directory."""
        return Host(**json.loads(self.host_file.read_text())) if self.host_file.exists() else None

    def require_host(self) -> Host:
        """Returns this host. Raises DataDirError if there is none."""
        if (host := self.host()) is None:
            raise DataDirError(f"This needs a host that `{MANAGE} init` or `join` has set up, and {self.path} is none.")
        return host

    def host_nodes(self) -> list[int]:
        """Returns this host's nodes that were not removed.

        If all were, it returns the first one, which reports its removal when it is started.
        """
        host = self.require_host()
        return [node for node in host.node_ports if not self.was_removed(node)] or [host.node]

    def shared_settings(self) -> dict[str, str]:
        """Returns the variables that all hosts share, as this one last read them from the store."""
        return json.loads(self.settings_file.read_text()) if self.exists() and self.settings_file.exists() else {}

    def hosts(self) -> list[Host]:
        """Returns all hosts, as this one last read them from the store, or [] if `host` returns None."""
        return (
            [Host(**fields) for fields in json.loads(self.hosts_file.read_text())] if self.hosts_file.exists() else []
        )

    def node_addresses(self) -> list[str]:
        """Returns the `host:port` of each node that a client should try, or [] before the first `up`.

        On one machine, these are the current nodes in the order of their numbers. On a host, they are all nodes of the
        known hosts, including removed ones.
        """
        if self.nodes_at:
            return self.nodes_at
        if own := self.host():  # the list lacks this host until it has joined
            return list(
                dict.fromkeys(address for host in (*self.hosts(), own) for address in host.node_addresses.values())
            )
        if not self.has_cluster():
            return []
        by_node = self._initial_addresses() | self.joined_addresses()
        return [address for node, address in by_node.items() if not self.was_removed(node)]

    def client_options(self) -> dict[str, Any]:
        """Returns the arguments of `Cluster.connect` for the servers, or {} before the first `up`. A host prefers its
        own nodes once it is a member."""
        host = self.host()
        addresses = ",".join(self.node_addresses())
        local = ""
        if host and host in self.hosts() and not self.nodes_at:  # that list need not have this host's nodes
            local = ",".join(host.node_addresses[node] for node in self.host_nodes())
        return {"addresses": addresses, "secret": self.cluster_secret_file, "local_node": local} if addresses else {}

    def credential_file(self, role: str) -> Path:
        """Returns the credential file of the role `node`, `client` or `operator`."""
        files = {"node": self.node_secret_file, "client": self.cluster_secret_file}
        return files.get(role, self.operator_secret_file)

    def _secret_files(self) -> tuple[Path, ...]:
        """Lists the random secrets. `create` adds those that an older data directory lacks."""
        return (self.api_token_file, self.admin_password_file, self.django_secret_file)

    def authority(self, file: Path | None = None) -> Authority:
        """Returns the cluster's authority, or the one in `file`. Raises DataDirError if it is missing or unusable."""
        from txstore.config.authority import Authority  # this import is slow, and most programs do not need it

        if file is None and not self.authority_file.exists():
            advice = f"`{UP}` creates it, unless you issue the certificates yourself"
            raise DataDirError(f"There is no authority at {self.authority_file}: {advice}.")
        try:
            return Authority((file or self.authority_file).read_text())
        except (OSError, ValueError) as error:
            raise DataDirError(f"{file or self.authority_file} cannot be used: {error}.") from error

    def create_certificates(self) -> None:
        """Creates the authority and the certificates. Certificates that are here without an authority come from the
        operator, and are left alone."""
        from txstore.config.authority import Authority

        if not self.authority_file.exists() and not self.node_secret_file.exists():
            write_atomically(self.authority_file, Authority.generate().text)
        self.renew_certificates()

    def renew_certificates(self, force: bool = False) -> list[Path]:
        """Issues the certificates that are missing or due, if the authority's key is here. With `force`, it issues all
        or raises DataDirError. Returns the files that have changed."""
        if not force and not self.authority_file.exists():
            return []
        self.authority()  # raises DataDirError if the authority is missing or unusable
        with _locked(self.secrets):
            changed = {file: text for file, text in self._certificate_texts(force).items() if text != _text_of(file)}
            if changed:
                self.require_owner()
            for file, text in changed.items():
                write_atomically(file, text)
        return list(changed)

    def require_owner(self) -> None:
        """Raises DataDirError if the cluster's programs could not read a secret that this user writes."""
        if self.node_secret_file.exists() and self.node_secret_file.stat().st_uid != os.geteuid():
            raise DataDirError(f"{self.secrets} belongs to the user who runs the cluster: run this as that user.")

    def _certificate_texts(self, force: bool) -> dict[Path, str]:
        """Returns the text that each certificate file should have. With `force`, all get new certificates."""
        from txstore.config.authority import SERVER, Subject, to_text

        authority = self.authority()
        host = self.host()
        names = [*((host.address, *host.names) if host else ()), "localhost", "127.0.0.1", "::1"]
        subjects = {self.credential_file(role): Subject(role, names[0]) for role in ("node", "client", "operator")}
        subjects[self.server_certificate_file] = Subject(SERVER, names[0], names)
        bundles = {
            file: authority.refresh(subject, "" if force else _text_of(file)) for file, subject in subjects.items()
        }
        return {self.ca_file: to_text(authority.certificates), **bundles}

    def api_token(self) -> str:
        return self.api_token_file.read_text().strip()

    def admin_password(self) -> str:
        return self.admin_password_file.read_text().strip()

    def cluster_secret(self) -> str:
        return self.cluster_secret_file.read_text().strip()

    def django_secret_key(self) -> str:
        """Returns the stored key. Before the first `up` it returns a random one, so that `manage.py` always loads."""
        if self.django_secret_file.exists():
            return self.django_secret_file.read_text().strip()
        return secrets.token_urlsafe(48)

    def hosts_key(self) -> str | None:
        """Returns the key from which the passwords of the hosts' own programs are derived, such as that of the probes.

        It is the key of the authority, so replacing the authority shuts out a lost host everywhere. It is None on a
        single machine or without an authority, and the callers then use Django's secret key.
        """
        return self.authority().key_text if self.host() and self.authority_file.exists() else None

    def require_own_or_empty(self) -> None:
        """Raises DataDirError if the directory is neither empty nor a data directory."""
        if not self.path.exists() or self.exists() or self.host_file.exists():
            return
        # A first `up` that was killed in its first moments may have left these files, and a new volume has lost+found.
        leftovers = {self.pid_file, *(self.path / name for name in ("home.toml.new", "host.json.new", "lost+found"))}
        leftovers.add(self.path / ".cache")  # it may have PostgreSQL, if this is also the user's home
        if not self.path.is_dir() or any(file not in leftovers for file in self.path.iterdir()):
            message = f"{self.path} is not empty and not a txstore data directory: name another one in TXSTORE_HOME."
            raise DataDirError(message)

    def create(self, topology: Topology, addresses: dict[int, str], metrics_port: int = 0) -> None:
        """Creates missing files, and rewrites each current node's configuration, because the ports may have changed.

        `addresses` has the `host:port` of each initial node. n1 serves its metrics on `metrics_port`, n2 on the next
        port, and so on. With 0, no node serves metrics.
        """
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.path.chmod(0o700)
        if not self.exists():
            write_atomically(self.topology_file, topology.as_toml())
        for file in self._secret_files():
            if not file.exists():
                write_atomically(file, secrets.token_urlsafe(32))
        self.create_certificates()
        for folder in (self.path / "logs", *(self.broker / name for name in BROKER_FOLDERS)):
            folder.mkdir(parents=True, exist_ok=True)
        self.record_removals()
        if host := self.host():
            self._configure_host(host, topology, metrics_port)
            return
        for node in set(self.initial_nodes()) & set(addresses):
            (self.node_folder(node) / "data").mkdir(parents=True, exist_ok=True)
            write_atomically(self.node_config(node), self._node_config_text(node, topology, addresses, metrics_port))
        for node, address in self.joined_addresses().items():
            config = self._node_config_text(node, topology, addresses, metrics_port, address)
            write_atomically(self.node_config(node), config)

    def _configure_host(self, host: Host, topology: Topology, metrics_port: int) -> None:
        """Writes the configurations of a host's nodes.

        A cluster of hosts begins with n1 alone, so n1 is its only initial node. Each configuration must list it, even
        after it was removed.
        """
        peers = {node: address for peer in self.hosts() for node, address in peer.node_addresses.items()}
        initial = {1: peers.pop(1, NO_ADDRESS)}
        # A host with several nodes names itself, because at a loopback address each would count as a separate host.
        locality = {"host": host.address if host.nodes > 1 else "", "zone": host.zone}
        for node in self.host_nodes():
            own = {"listen": with_port(host.listen, host.node_ports[node]), "advertise": host.node_addresses[node]}
            others = {other: address for other, address in peers.items() if other != node}
            (self.node_folder(node) / "data").mkdir(parents=True, exist_ok=True)
            port = metrics_port and metrics_port + node - host.node
            text = self._config_text(node, topology, own | locality, port, initial, others)
            write_atomically(self.node_config(node), text)

    def check_can_join(self, node: int) -> None:
        """Raises DataDirError if a new node cannot have this number."""
        if self.host():
            raise DataDirError(f"A host keeps its number of nodes: add a host with `{MANAGE} cluster join-token`.")
        if not self.has_cluster():
            raise DataDirError(f"{self.path} holds no cluster that a node could join: run `{UP}` first.")
        initial = self._initial_addresses()
        if node in initial:
            raise DataDirError(f"n{node} is an initial node of this cluster; choose an unused number.")
        if not len(initial) < node <= MAX_NODE:
            raise DataDirError(f"A new node has a number from {len(initial) + 1} to {MAX_NODE}, not {node}.")
        if self.was_removed(node):
            message = f"n{node} was removed from this cluster, and numbers are not reused: choose another one."
            raise DataDirError(message)

    def create_joining(self, node: int, address: str) -> None:
        """Creates the folder and the configuration of a joining node. Raises DataDirError if it cannot join."""
        self.check_can_join(node)
        (self.node_folder(node) / "data").mkdir(parents=True, exist_ok=True)
        member_config = self._newest_config()
        # The metrics port of n1 follows from that of any member, because the ports are consecutive.
        metrics_port = (
            int(member_config["metrics"].rpartition(":")[2]) - member_config["node"] + 1
            if "metrics" in member_config
            else 0
        )
        text = self._node_config_text(node, self.topology(), self._initial_addresses(), metrics_port, address)
        write_atomically(self.node_config(node), text)

    def initial_nodes(self) -> list[int]:
        """Returns the initial nodes that have not been removed."""
        return [node for node in range(1, self.topology().nodes + 1) if not self.was_removed(node)]

    def joining_nodes(self) -> list[int]:
        """Returns the nodes that joined later and have not been removed."""
        initial = self.topology().nodes
        return [node for node in self._configured() if node > initial and not self.was_removed(node)]

    def joined_addresses(self) -> dict[int, str]:
        """Returns the `host:port` of each node that joined later."""
        configs = {node: tomllib.loads(self.node_config(node).read_text()) for node in self.joining_nodes()}
        return {node: str(config["listen"]) for node, config in configs.items()}

    def was_removed(self, node: int) -> bool:
        """Returns whether the node was removed from its cluster, even if its folder is gone."""
        return (self.node_folder(node) / "data" / REMOVED).exists() or node in self._recorded_removals()

    def record_removals(self) -> None:
        """Records the removed nodes in the data directory, because their folders may be deleted."""
        marked = set(self._nodes_with(f"data/{REMOVED}"))
        recorded = self._recorded_removals()
        if not marked <= recorded:
            write_atomically(self.removed_file, "".join(f"n{node}\n" for node in sorted(marked | recorded)))

    def nodes_with_data(self) -> list[int]:
        """Returns the members that have stores here, including those of an unfinished recovery."""
        with_stores = {*self._nodes_with("data/engines"), *self._nodes_with("data/*/engines")}
        return [node for node in self._configured() if node in with_stores and not self.was_removed(node)]

    def forget_shut_out(self) -> None:
        """Forgets the nodes that a recovery has shut out, and their hosts (nodes/recovery/files.py)."""
        names = [name for file in self.path.glob("nodes/n*/data/shut-out") for name in file.read_text().split()]
        if not names:
            return
        removed = {int(name[1:]) for name in names} | self._recorded_removals()
        write_atomically(self.removed_file, "".join(f"n{node}\n" for node in sorted(removed)))
        if self.host():
            remaining = [host.as_json() for host in self.hosts() if host.node_ports.keys() - removed]
            write_atomically(self.hosts_file, f"[{','.join(remaining)}]")

    def _recorded_removals(self) -> set[int]:
        try:
            return {int(name[1:]) for name in self.removed_file.read_text().split() if name[1:].isdecimal()}
        except FileNotFoundError:
            return set()

    def _configured(self) -> list[int]:
        """Returns the nodes that have a configuration here."""
        return self._nodes_with("config.toml")

    def _nodes_with(self, file: str) -> list[int]:
        """Returns the numbers of the nodes whose folder has this file, which may be a glob pattern."""
        folders = [path.relative_to(self.path / "nodes").parts[0] for path in self.path.glob(f"nodes/n*/{file}")]
        return sorted(int(name[1:]) for name in folders if name[1:].isdecimal())

    def _newest_config(self) -> dict[str, Any]:
        """Returns the configuration of the first current member, or of a removed node if there is no member.

        That of a removed node is not rewritten, so it may have old ports.
        """
        member = min(self._configured(), key=lambda node: (self.was_removed(node), node))
        return tomllib.loads(self.node_config(member).read_text())

    def _initial_addresses(self) -> dict[int, str]:
        """Returns the `host:port` of each initial node, including removed ones."""
        nodes: dict[str, str] = self._newest_config()["nodes"]
        return {int(number): nodes[number] for number in sorted(nodes, key=int)}

    def _node_config_text(
        self, node: int, topology: Topology, addresses: dict[int, str], metrics_port: int, listen: str = ""
    ) -> str:
        """Returns the configuration of a node on a single machine.

        `addresses` are those of the initial nodes, and `metrics_port` is that of n1. Only a node that joined later has
        a `listen` address of its own, and gets the list of the others that joined.
        """
        others = (
            {other: address for other, address in self.joined_addresses().items() if other != node} if listen else {}
        )
        own = {"listen": listen or addresses[node]}
        return self._config_text(node, topology, own, metrics_port and metrics_port + node - 1, addresses, others)

    def _config_text(
        self,
        node: int,
        topology: Topology,
        own: dict[str, str],
        metrics_port: int,
        addresses: dict[int, str],
        others: dict[int, str],
    ) -> str:
        """Returns the text of a node's config.toml.

        `own` has its further settings, such as `listen`. `metrics_port` is its own, or 0. `addresses` has the initial
        nodes, and `others` those that joined later.
        """
        metrics = f'metrics = "127.0.0.1:{metrics_port}"\n' if metrics_port else ""
        joined = f"\n[joined]\n{_table(others)}" if others else ""
        return (
            f"node = {node}\n"
            f"{_table(own)}"
            f"{metrics}"
            f"data = {_quoted(self.node_folder(node) / 'data')}\n"
            f"secrets = {_quoted(self.secrets)}\n"
            f"shards = {topology.shards}\n"
            f"replicas = {topology.replicas}\n"
            f'engine = "{topology.engine}"\n\n'
            f"[nodes]\n{_table(addresses)}{joined}"
            f"{self._constants_text()}"
        )

    def _constants_text(self) -> str:
        """Returns the user's overrides of constants. The nodes validate them."""
        return f"\n[constants]\n{self.constants_file.read_text()}" if self.constants_file.exists() else ""


def default_path() -> Path:
    """Returns `var` next to manage.py, or a folder in the user's XDG data directory if txstore is installed."""
    if not IS_INSTALLED:
        return PROJECT / "var"
    folder = Path(os.environ.get("XDG_DATA_HOME", ""))
    return (folder if folder.is_absolute() else Path.home() / ".local" / "share") / "txstore"


def python_path_variables(inherited: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that make `python -m nodes` import this project, whatever the current folder holds."""
    inherited_paths = filter(None, inherited.get("PYTHONPATH", "").split(os.pathsep))
    paths = [*([] if IS_INSTALLED else [str(PROJECT)]), *map(os.path.abspath, inherited_paths)]
    return {"PYTHONPATH": os.pathsep.join(paths), "PYTHONSAFEPATH": "1"}


@contextlib.contextmanager
def private_files() -> Iterator[None]:
    """Sets a umask, so that only the owner can access the files that this process and its children create."""
    before = os.umask(0o077)
    try:
        yield
    finally:
        os.umask(before)


def write_atomically(path: Path, text: str, is_durable: bool = True) -> None:
    """Writes a file atomically, with mode 0600. Unless it `is_durable`, a power cut may lose or damage it."""
    temporary = path.with_name(f"{path.name}.new")
    temporary.unlink(missing_ok=True)
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
        file.write(text)
        file.flush()
        if is_durable:
            os.fsync(file.fileno())
    temporary.rename(path)
    if is_durable:
        sync(path.parent)


def write_if_changed(path: Path, text: str) -> None:
    if not path.exists() or path.read_text() != text:
        write_atomically(path, text)


def sync(path: Path) -> None:
    """Makes a file's contents or a folder's names durable."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Locks the folder against other processes during the block."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _text_of(file: Path) -> str:
    return file.read_text(errors="replace") if file.exists() else ""


def _is_host_name(name: str) -> bool:
    """Returns whether the text is a DNS name or an IP address, in lower case and without a port.

    An unspecified address such as 0.0.0.0, or one with a scope such as `%eth0`, does not count.
    """
    try:
        return not ipaddress.ip_address(name).is_unspecified and "%" not in name and name == name.lower()
    except ValueError:
        return bool(re.fullmatch(r"(?=.{1,253}$)([a-z0-9-]{1,63}\.)*[a-z][a-z0-9-]{0,62}", name))


def with_port(address: str, port: int) -> str:
    """Returns `host:port`, with brackets around an IPv6 address."""
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def _table(addresses: Mapping[Any, str]) -> str:
    """Returns the lines of a TOML table whose values are strings."""
    return "".join(f'{key} = "{value}"\n' for key, value in addresses.items())


def _quoted(path: Path) -> str:
    """Returns the path as a TOML string."""
    text = str(path).replace("\\", "\\\\").replace('"', '\\"')
    return f'"{text}"'
