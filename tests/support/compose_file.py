"""Reads docker/compose.yaml as Compose does, and checks it without Docker.

`read` substitutes variables (`${NAME:-default}`, `$$`). `problems` compares the file with what the programs expect.
Only the Compose features that the file uses are supported; other forms of variables or conditions are refused.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import yaml
from opentelemetry.sdk import environment_variables as opentelemetry_variables

from nodes.runtime.config import OPTIONAL_VARIABLES
from nodes.runtime.config import VARIABLES as NODE_VARIABLES
from txstore.protocol.credentials import CLIENT, FILES, OPERATOR

ROOT = Path(__file__).resolve().parents[2]
FOLDER = ROOT / "docker"
COMPOSE = FOLDER / "compose.yaml"
IMAGE = "txstore"
# If beat stops, the checks that it schedules become stale. The check backup_age watches the archiver.
WITHOUT_HEALTH_CHECK = ("beat", "archiver")
# A node has all credentials.
CREDENTIALS = {name: {FILES[CLIENT]} for name in ("web", "sql", "beat", "archiver")} | {
    "worker": {FILES[CLIENT], FILES[OPERATOR]}
}
MONITORING = {"prometheus": "9090", "alertmanager": "9093", "grafana": "3000"}  # the profile, with its ports
STARTED, HEALTHY, COMPLETED = "service_started", "service_healthy", "service_completed_successfully"
VARIABLE = re.compile(r"\$(?:(\$)|\{(\w+):-([^}]*)\}|(.?))")

Compose = dict[str, Any]


def read(path: Path = COMPOSE, environment: Mapping[str, str] | None = None) -> Compose:
    """Substitutes the variables from `environment`. Raises ValueError for an unsupported form."""
    return dict(_interpolate(yaml.load(path.read_text(), yaml.CSafeLoader), environment or {}))


def _interpolate(value: Any, environment: Mapping[str, str]) -> Any:
    if isinstance(value, dict):
        return {key: _interpolate(each, environment) for key, each in value.items()}
    if isinstance(value, list):
        return [_interpolate(each, environment) for each in value]
    return VARIABLE.sub(lambda match: _variable(match, environment), value) if isinstance(value, str) else value


def _variable(match: re.Match[str], environment: Mapping[str, str]) -> str:
    dollar, name, default, other = match.groups()
    if other is not None:
        raise ValueError(f"${other}: a variable is written ${{NAME:-default}} here, a dollar sign $$")
    return "$" if dollar else environment.get(name) or default


def our_services(compose: Compose) -> dict[str, dict[str, Any]]:
    """Returns the services that run this project's image."""
    return {name: service for name, service in compose["services"].items() if service["image"] == IMAGE}


def services_in_order(compose: Compose) -> list[str]:
    """Sorts each service after its dependencies."""
    ordered: list[str] = []

    def add(name: str, ancestors: tuple[str, ...]) -> None:
        if name in ancestors:
            raise ValueError(f"{' -> '.join((*ancestors, name))} depend on each other")
        for other, condition in compose["services"][name].get("depends_on", {}).items():
            if condition["condition"] not in (STARTED, HEALTHY, COMPLETED):
                raise ValueError(f"{name}: {condition['condition']} is not known here")
            add(other, (*ancestors, name))
        if name not in ordered:
            ordered.append(name)

    for name in compose["services"]:
        add(name, ())
    return ordered


def seconds(text: str) -> float:
    """Converts `15s` to 15."""
    return float(text.removesuffix("s"))


def health_command(service: Mapping[str, Any]) -> list[str]:
    """Returns the command of the health check, or [] if there is none."""
    kind, *arguments = service.get("healthcheck", {}).get("test", ["NONE"])
    return {"NONE": [], "CMD": arguments, "CMD-SHELL": ["sh", "-c", *arguments]}[kind]


def problems(compose: Compose) -> list[str]:
    """Returns a message for each problem in the file."""
    return [arguments for check in CHECKS for arguments in check(compose)]


def _check_declared(compose: Compose) -> Iterator[str]:
    """Checks that the declared volumes, networks and secrets are exactly those in use."""
    used: dict[str, set[str]] = {"volumes": set(), "networks": set(), "secrets": set()}
    for name, service in compose["services"].items():
        for kind in used:
            entries = {str(entry).partition(":")[0] for entry in service.get(kind, [])}
            entries -= {each for each in entries if each.startswith("./") and (FOLDER / each).is_dir()}
            used[kind] |= entries
            yield from (f"{name}: {each} is none of {kind}" for each in sorted(entries - compose[kind].keys()))
    for kind, names in used.items():
        yield from (f"{kind}: {each} is not used" for each in sorted(compose[kind].keys() - names))


def _check_secrets(compose: Compose) -> Iterator[str]:
    """Checks that secrets.sh creates every secret, and that each service gets those that it mentions."""
    generated = set(
        re.findall(r"[a-z][a-z.-]+", " ".join(re.findall(r"^(?:for name in|make|issue) ([^\"]+)", _script(), re.M)))
    )
    for name, secret in compose["secrets"].items():
        if secret["file"] != f"secrets/{name}" or name not in generated:
            yield f"secrets: {secret['file']} is not made by secrets.sh"
    for name, service in compose["services"].items():
        referenced = set(re.findall(r"/run/secrets/([a-z.-]+)", str(service)))
        yield from (
            f"{name}: names the secret {each}, and is not given it"
            for each in referenced - set(service.get("secrets", []))
        )


def _check_credentials(compose: Compose) -> Iterator[str]:
    """Checks that each service has exactly the credentials of its role."""
    for name, service in our_services(compose).items():
        wanted = set(FILES.values()) if "nodes" in service["command"] else CREDENTIALS.get(name, set())
        mismatched = wanted.symmetric_difference(service["secrets"]) & set(FILES.values())
        yield from (f"{name}: {each} is missing, or not for it" for each in sorted(mismatched))


def _script() -> str:
    return (FOLDER / "secrets.sh").read_text()


def _check_ports(compose: Compose) -> Iterator[str]:
    """Only the web, SQL and monitoring servers are reached from the host, and only on 127.0.0.1."""
    for name, service in compose["services"].items():
        for port in service.get("ports", []):
            host, _, rest = port.partition(":")
            container_port = rest.rpartition(":")[2]
            wanted = MONITORING.get(name) or service.get("environment", {}).get(f"TXSTORE_{name.upper()}_PORT")
            if host != "127.0.0.1" or container_port != wanted:
                yield f"{name}: publishes {port}"


def _check_variables(compose: Compose) -> Iterator[str]:
    """Checks that nodes have exactly their variables, and that other programs have no unused ones."""
    for name, service in our_services(compose).items():
        variables = service["environment"].keys()
        if "nodes" in service["command"]:
            wrong = variables ^ {*NODE_VARIABLES.values(), OPTIONAL_VARIABLES["metrics"]}
        else:
            known = server_variables() | set(vars(opentelemetry_variables) if name == "web" else ())
            wrong = {each for each in variables if each.removesuffix("_FILE") not in known}
        yield from (f"{name}: {each} is missing, or nobody reads it" for each in sorted(wrong))


@functools.cache
def server_variables() -> set[str]:
    """Returns the variable names in the code of the web server, the worker and beat."""
    files = [file for folder in ("txstore", "monitoring") for file in (ROOT / folder).rglob("*.py")]
    return {name for file in files for name in re.findall(r'"((?:TXSTORE|DATABASE)_[A-Z_]+)"', file.read_text())}


def _check_addresses(compose: Compose) -> Iterator[str]:
    """Checks that each node address names the right service and port, on a shared network."""
    for name, service in our_services(compose).items():
        for number, address in enumerate(service["environment"]["TXSTORE_NODES_AT"].split(","), start=1):
            host, _, port = address.partition(":")
            node = compose["services"].get(host, {"environment": {}, "networks": []})
            reported = (node["environment"].get("TXSTORE_NODE"), node["environment"].get("TXSTORE_LISTEN"))
            if reported != (str(number), f"0.0.0.0:{port}") or not set(node["networks"]) & set(service["networks"]):
                yield f"{name}: n{number} cannot be reached at {address}"


def _check_lifecycle(compose: Compose) -> Iterator[str]:
    """Checks that our programs are read-only and unprivileged, get time to stop after SIGTERM, and are restarted."""
    wanted = {"read_only": True, "cap_drop": ["ALL"], "security_opt": ["no-new-privileges:true"],
              "stop_signal": "SIGTERM", "pull_policy": "never"}  # fmt: skip
    for name, service in our_services(compose).items():
        is_job = name in {other for each in compose["services"].values() for other in _awaited_jobs(each)}
        expected = wanted | {"restart": "no" if is_job else "unless-stopped"}
        expected |= {"pull_policy": "build"} if "build" in service else {}
        wrong = [key for key, value in expected.items() if service.get(key) != value]
        yield from (f"{name}: {key} is {service.get(key)!r}" for key in wrong)
        if seconds(service["stop_grace_period"]) < 10:
            yield f"{name}: is given only {service['stop_grace_period']} to end"
    if len([name for name, service in our_services(compose).items() if "build" in service]) != 1:
        yield "one service builds the image, and the others take it"


def _awaited_jobs(service: Mapping[str, Any]) -> list[str]:
    return [name for name, spec in service.get("depends_on", {}).items() if spec["condition"] == COMPLETED]


def _check_health(compose: Compose) -> Iterator[str]:
    """Checks that long-running services, and those that others wait for, have a health check."""
    for name, service in compose["services"].items():
        dependencies = [other for other, spec in service.get("depends_on", {}).items() if spec["condition"] == HEALTHY]
        yield from (f"{name}: waits for {other}, which has no health check" for other in dependencies
                    if not health_command(compose["services"][other]))  # fmt: skip
        if service.get("restart") != "no" and name not in WITHOUT_HEALTH_CHECK and not health_command(service):
            yield f"{name}: has no health check"


CHECKS = (
    _check_declared,
    _check_secrets,
    _check_credentials,
    _check_ports,
    _check_variables,
    _check_addresses,
    _check_lifecycle,
    _check_health,
)
