"""Creates the data directory of a host, for a new cluster or from the answer of another host's agent.

The *authority* is the cluster's certificate authority, with which each host issues its own certificates.

*Invariants*: a joining host sends the token's secret only to an agent of the authority that the token names.
`host.json` is written first and `home.toml` last. The first lets a repeated setup accept the directory although it is
not empty, and the second marks it as complete.
"""

from __future__ import annotations

import json
import socket
import ssl
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from monitoring.server.hosts import rpc, tokens
from monitoring.server.hosts.tokens import JoinToken
from txstore.config.authority import Authority
from txstore.config.data_dir import DataDir, DataDirError, Host, Topology, write_atomically

CONNECT_TIMEOUT_S = 10.0
JOIN_TIMEOUT_S = 60.0


@dataclass(frozen=True)
class JoinResponse:
    """Holds all that a new host needs. `files` maps the names of the shared files to their contents."""

    host: Host
    topology: Topology
    files: dict[str, str]


def shared_files(data_dir: DataDir) -> list[Path]:
    """Lists the files that a joining host copies, if they exist."""
    secrets = [data_dir.django_secret_file, data_dir.admin_password_file, data_dir.api_token_file]
    settings = [data_dir.hosts_file, data_dir.settings_file, data_dir.constants_file]
    return [data_dir.authority_file, *secrets, *settings]


def read_authority(file: Path) -> str:
    """Returns the key and the certificates of the operator's authority. Raises DataDirError if they are unusable."""
    try:
        return Authority(file.read_text()).text
    except (OSError, ValueError) as error:
        raise DataDirError(f"{file} cannot be used as the authority: {error}.") from error


def create_first(data_dir: DataDir, host: Host, topology: Topology, variables: Mapping[str, str], ca: str) -> None:
    """Creates the data directory of a new cluster's first host. `variables` become the shared settings.

    `ca` has the key and the certificate of the operator's authority. With "", the cluster gets its own.
    """
    files = {data_dir.hosts_file.name: f"[{host.as_json()}]", data_dir.settings_file.name: json.dumps(variables)}
    create(data_dir, JoinResponse(host, topology, files | ({data_dir.authority_file.name: ca} if ca else {})))


def create(data_dir: DataDir, response: JoinResponse) -> None:
    """Writes the host's description and the shared files, and then completes the data directory."""
    write_atomically(data_dir.host_file, response.host.as_json())
    for file in shared_files(data_dir):
        if file.name in response.files:
            write_atomically(file, response.files[file.name])
        else:
            file.unlink(missing_ok=True)  # an interrupted setup may have left it
    data_dir.create(response.topology, {})


def request_join(token: JoinToken, host: Host) -> JoinResponse:
    """Asks the agent that issued the token to admit this host. Raises AgentError."""
    # This host trusts no authority yet. So it fetches the certificate unverified, and compares it with the token.
    unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE
    authority = rpc.call(token.agent, unverified, "/authority", "", None, str, CONNECT_TIMEOUT_S)
    if tokens.digest(authority) != token.fingerprint:
        message = f"The host at {token.agent} has another authority than the join token names. {tokens.ADVICE}"
        raise rpc.AgentError(message, is_retryable=False)
    with ExitStack() as listeners:
        # The agent checks that it can reach the nodes' ports, so something must listen there.
        for port in host.node_ports.values():
            listeners.enter_context(socket.create_server((host.listen, port), family=host.family))
        return rpc.call(token.agent, rpc.trusting(authority), "/join", token.secret, host, JoinResponse, JOIN_TIMEOUT_S)


def own_address(agent: str) -> str:
    """Returns the IP address from which this machine reaches `host:port`. It sends nothing."""
    name, _, port = agent.rpartition(":")
    try:
        family, kind, _, _, target = socket.getaddrinfo(name.strip("[]"), port, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(target)
            return str(probe.getsockname()[0])
    except (OSError, UnicodeError) as error:
        raise DataDirError(f"{agent} cannot be reached from this host: {error}.") from error
