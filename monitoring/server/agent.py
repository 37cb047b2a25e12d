"""The agent, which runs on each host of a cluster that spans several (docs/architecture/cluster.md#hosts).

`up` starts it as `python -m monitoring.server.agent`. It makes this host's nodes members, and copies the list of hosts
and the shared settings from the store into the data directory. Over HTTPS, it admits joining hosts, and tells the admin
of other hosts about its programs.

*Invariants*: only a request with a valid join token gets secrets. SQL and REST do not depend on the agent.
"""

from __future__ import annotations

import hmac
import json
import logging
import socket
import threading
import time
from contextlib import suppress
from dataclasses import replace
from http.server import BaseHTTPRequestHandler
from ipaddress import ip_address
from socketserver import ThreadingTCPServer
from typing import Any

import msgspec

from monitoring.server import store
from monitoring.server.hosts import registry, reports, setup, tokens
from nodes.hangs import send_heartbeat
from txstore.client import Cluster
from txstore.config.data_dir import DataDir, DataDirError, Host, write_if_changed
from txstore.config.tls import ServerCertificate
from txstore.errors import StoreError, Unavailable
from txstore.http_client import shut_down_after

SYNC_INTERVAL_S = 2.0
RETRY_INTERVAL_S = 0.5
READ_TIMEOUT_S = 10.0
MAX_CONNECTIONS = 256
MAX_PER_ADDRESS = 16
MAX_REQUEST_BYTES = 16 << 10

logger = logging.getLogger("txstore.agent")


class Membership:
    """Takes this host from its first start to being a registered member, and then follows the registry."""

    def __init__(self, data_dir: DataDir) -> None:
        self.is_registered = False
        self._data_dir = data_dir
        self._host = data_dir.require_host()
        self._lock = threading.Lock()

    def run(self) -> None:
        """Joins the cluster, and then keeps the data directory up to date. It never returns."""
        logged = ""
        while True:
            send_heartbeat()
            try:
                self.is_registered = self.is_registered or self._join(store.cluster())
                if self.is_registered:
                    self.sync(store.cluster())
                logged = ""
            except (StoreError, OSError) as error:
                # The same kind of error is logged only once in a row.
                if logged != (logged := type(error).__name__):
                    logger.warning("waiting for the cluster: %s", error)
            time.sleep(SYNC_INTERVAL_S if self.is_registered else RETRY_INTERVAL_S)

    def _join(self, cluster: Cluster) -> bool:
        """Takes the next step of joining, and returns whether it was the last. Each step can be repeated.

        nodes/reports/status.py explains the lists `waiting`, `leaving` and `gone` of the status.
        """
        host = self._host
        status = cluster.status()
        own_nodes = host.node_ports.keys() - status["gone"]
        # Add this host's nodes that ask to join, and wait until all of them serve.
        for node in sorted(own_nodes.intersection(node for node, *_ in status["waiting"])):
            with store.operator_client() as operator:
                operator.add_node(node)
        if not own_nodes or not own_nodes <= {member["node"] for member in status["nodes"] if member["ready"]}:
            return False
        # Make the nodes that this host replaces leave, one in each step.
        if former := registry.predecessors(status, host, self._data_dir.hosts()):
            # This host's node takes the old one's place only if every host has one node, and enough nodes stay.
            is_one_for_one = all(any_host.nodes == 1 for any_host in (host, *self._data_dir.hosts()))
            staying = len(status["nodes"]) - len(status["leaving"])
            with store.operator_client() as operator:
                if is_one_for_one and staying > operator.placement().settings.replicas:
                    operator.replace_node(former[0], host.node)
                else:  # the balancer chooses the nodes that fill the vacancies
                    operator.remove_node(former[0], True)  # even if too few nodes remain for all replicas
            return False
        registry.register(cluster, host, self._data_dir.shared_settings())
        for node in sorted(own_nodes):
            logger.info("n%d is a member of the cluster", node)
        return True

    def sync(self, cluster: Cluster) -> None:
        """Copies the hosts and the shared settings into the data directory, and unregisters hosts whose nodes are all
        gone.
        """
        with self._lock:
            hosts, variables = registry.read(cluster)
            gone = cluster.status(wide=False)["gone"]
            members = [host for host in hosts if host.node_ports.keys() - gone]
            write_if_changed(self._data_dir.hosts_file, f"[{','.join(member.as_json() for member in members)}]")
            write_if_changed(self._data_dir.settings_file, json.dumps(variables))
        for host in hosts:
            if host not in members:
                registry.unregister(cluster, host.node)


class AgentServer(ThreadingTCPServer):
    """The agent's HTTPS server. It serves each connection in a thread, and closes those above its limits at once."""

    allow_reuse_address = daemon_threads = True
    request_queue_size = MAX_CONNECTIONS

    def __init__(self, data_dir: DataDir, membership: Membership) -> None:
        self.data_dir = data_dir
        self.membership = membership
        self._certificate = ServerCertificate(data_dir.server_certificate_file, data_dir.server_certificate_file)
        self._peers: list[str] = []  # the address of each open connection
        host = data_dir.require_host()
        self.address_family = host.family
        super().__init__((host.listen, host.agent_port), AgentHandler)

    def verify_request(self, request: Any, client_address: Any) -> bool:
        """Returns whether there is room for another connection from this address, and counts it if so."""
        if has_room := len(self._peers) < MAX_CONNECTIONS and self._peers.count(client_address[0]) < MAX_PER_ADDRESS:
            self._peers.append(client_address[0])
        return has_room

    def finish_request(self, request: Any, client_address: Any) -> None:
        try:
            request.settimeout(READ_TIMEOUT_S)
            with (
                suppress(OSError),
                self._certificate.read().context.wrap_socket(request, server_side=True) as connection,
                shut_down_after(setup.JOIN_TIMEOUT_S, connection),
            ):
                super().finish_request(connection, client_address)
        finally:
            self._peers.remove(client_address[0])


class AgentHandler(BaseHTTPRequestHandler):
    """Answers the calls of monitoring/server/hosts/rpc.py. The body of an error is its message."""

    server: AgentServer

    def do_POST(self) -> None:
        try:
            body = self.rfile.read(min(max(0, int(self.headers.get("Content-Length", 0))), MAX_REQUEST_BYTES))
            status = 200
            answer = self._answer(self.headers.get("Authorization", "").removeprefix("Bearer "), body)
        except (DataDirError, ValueError) as error:
            status = 403
            answer = str(error)
            logger.warning("refused %s: %.200r", self.client_address[0], answer)
        except StoreError as error:
            status = 503
            answer = f"The cluster cannot admit a host now: {error}."
        data = msgspec.json.encode(answer)
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def _answer(self, secret: str, body: bytes) -> Any:
        """Returns the answer for the request's path. Raises DataDirError for an unknown path or a wrong secret.

        - `/authority` gives the public certificate of the cluster's authority to anybody.
        - `/join` admits the host in the body, and needs the secret of a join token.
        - `/report` describes this host, with the log of the program in the body, and needs `reports.secret`.
        """
        data_dir = self.server.data_dir
        if self.path == "/authority":
            return data_dir.ca_file.read_text()
        if self.path == "/join":
            tokens.check(data_dir, secret)
            return self._admit(data_dir, msgspec.json.decode(body, type=Host))
        if self.path == "/report" and hmac.compare_digest(secret.encode(), reports.secret(data_dir).encode()):
            return reports.local(data_dir, msgspec.json.decode(body, type=str))
        raise DataDirError("The agent does not know this request, or its secret.")

    def _admit(self, data_dir: DataDir, host: Host) -> setup.JoinResponse:
        """Reserves node numbers for a joining host, and returns them with the cluster's shared files."""
        self.server.membership.sync(store.cluster())
        data_dir.authority()  # without its key, the new host could not issue its certificates
        for port in host.node_ports.values():
            self._check_reachable(host, port)
        # The new host's certificate gets this host's further names too, such as that of a load balancer.
        names = list(dict.fromkeys([*data_dir.require_host().names, *host.names]))
        host = registry.admit(store.cluster(), replace(host, names=names))
        logger.info("admitted %s as %s; it asked from %s", host.address, host.node_names, self.client_address[0])
        files = {file.name: file.read_text() for file in setup.shared_files(data_dir) if file.exists()}
        return setup.JoinResponse(host, data_dir.topology(), files)

    def _check_reachable(self, host: Host, port: int) -> None:
        """Raises Unavailable or DataDirError unless this host reaches the joining one at the port.

        The groups would wait for a member that they cannot reach. Unavailable makes the joining host try again, because
        a new name may take a while to resolve.
        """
        address = host.at(port)
        advice = "check --address and the firewall"
        try:
            with socket.create_connection((host.address, port), setup.CONNECT_TIMEOUT_S) as probe:
                is_this_host = ip_address(probe.getpeername()[0]).is_loopback
        except OSError as error:
            raise Unavailable(f"it cannot reach {address} ({error}); {advice}") from error
        # A remote host has named a loopback address, such as localhost.
        if is_this_host and not ip_address(self.client_address[0]).is_loopback:
            raise DataDirError(f"The other hosts would reach themselves at {address}: {advice}.")

    def log_message(self, *_: Any) -> None:
        """Logs nothing for ordinary requests."""


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    data_dir = DataDir.from_env()
    membership = Membership(data_dir)
    threading.Thread(target=AgentServer(data_dir, membership).serve_forever, daemon=True).start()
    membership.run()


if __name__ == "__main__":
    main()
