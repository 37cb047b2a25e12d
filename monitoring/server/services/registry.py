"""The registry of services, in which applications announce and find each other (docs/how-to/locks.md#finding-services).

It registers the *instances* of a service, each with an address and a check, and judges their health. With a TTL check,
the instance registers again and again. With an HTTP or TCP check, the worker probes it (tasks.py). The hosts share the
registrations, and each probes by itself.

*Invariant*: an instance is healthy only if its check has passed within its `ttl_s`, and no probe has failed since.
"""

from typing import Any, NamedTuple

from django.contrib.auth.models import User
from django.utils import timezone

from monitoring import collect
from monitoring.server.models import OPERATE, CheckKind, ServiceInstance
from monitoring.server.state import follower
from txstore.errors import Forbidden, NotFound, TooLarge, Unavailable

NODES = "txstore"  # the service whose instances are the store's nodes
MAX_PER_USER = 1_000


class InstanceHealth(NamedTuple):
    """One instance of a service, as clients see it. `failure` says what is wrong with it, or is ""."""

    name: str
    address: str
    failure: str


def register(user: User, service: str, name: str, **fields: Any) -> InstanceHealth:
    """Adds or replaces an instance. For a TTL check, this is also its heartbeat.

    `fields` has the `address`, `kind`, `path` and `ttl_s` of a ServiceInstance. Raises Forbidden or TooLarge, and
    Unavailable without the store, except for the heartbeat of an unchanged instance.
    """
    is_probed = fields["kind"] != CheckKind.TTL
    if service == NODES:
        raise Forbidden(f"The service {NODES} lists the store's own nodes. Choose another name.")
    if is_probed and not user.has_perm(OPERATE):
        raise Forbidden("Only operators may make the worker connect to an address. Use a TTL check.")
    try:
        return _health(follower.change(lambda: _save(user, service, name, fields)))
    except Unavailable:
        unchanged = ServiceInstance.objects.filter(service=service, name=name, owner=user, **fields)
        if is_probed or not unchanged.update(passed_at=timezone.now()):  # at least this host has the heartbeat
            raise
        return _health(unchanged.get())


def _save(user: User, service: str, name: str, fields: dict[str, Any]) -> ServiceInstance:
    """Creates or updates the instance's row, and renews `registered_at`, which is the heartbeat of a TTL check.

    The result of the last probe is kept only if the instance is probed and its registration is unchanged.
    """
    fields = dict(fields)
    now = timezone.now()
    row, is_new = ServiceInstance.objects.get_or_create(
        service=service, name=name, defaults={"owner": user, "registered_at": now, **fields}
    )
    _require_owner(user, row)
    if is_new and ServiceInstance.objects.filter(owner=user).count() > MAX_PER_USER:
        raise TooLarge(f"A user may register {MAX_PER_USER} instances. Remove one first.")
    if fields["kind"] == CheckKind.TTL or any(getattr(row, field) != value for field, value in fields.items()):
        fields |= {"passed_at": None, "failure": ""}
    for field, value in {**fields, "owner": user, "registered_at": now}.items():
        setattr(row, field, value)
    row.save()
    return row


def remove(user: User, service: str, name: str) -> None:
    """Removes an instance. Raises NotFound, or Forbidden unless the user is its owner or an operator."""
    follower.change(lambda: _delete(user, service, name))


def _delete(user: User, service: str, name: str) -> None:
    if (row := ServiceInstance.objects.filter(service=service, name=name).first()) is None:
        raise NotFound(f"The service {service} has no instance {name}.")
    _require_owner(user, row)
    row.delete()


def names(after: str, limit: int) -> list[str]:
    """Returns up to `limit` names of services that follow `after`.

    They are sorted here, in bytewise order, which Django's database may not have.
    """
    all_names = {NODES, *ServiceInstance.objects.values_list("service", flat=True).distinct()}
    return sorted(name for name in all_names if name > after)[:limit]


def instances(service: str) -> list[InstanceHealth]:
    """Returns the instances of a service with their health, or [] for an unknown service."""
    if service != NODES:
        return [_health(row) for row in ServiceInstance.objects.filter(service=service).order_by("name")]
    status = collect.status().status
    nodes = [] if status is None else status["nodes"]
    return [InstanceHealth(node["name"], node["address"], "" if node["up"] else node["error"]) for node in nodes]


def _health(row: ServiceInstance) -> InstanceHealth:
    heartbeat = row.registered_at if row.kind == CheckKind.TTL else None
    # A TTL instance has a `passed_at` only if its heartbeat came while the store was down (see `register`).
    passed_at = max(filter(None, [row.passed_at, heartbeat]), default=None)
    if row.failure or passed_at is None:
        return InstanceHealth(row.name, row.address, row.failure or "it has not been probed yet")
    age_s = (timezone.now() - passed_at).total_seconds()
    # The age is negative if the clock was set back, or another host's clock is ahead.
    problem = "" if abs(age_s) < row.ttl_s else f"its check last passed {age_s:.0f} s ago"
    return InstanceHealth(row.name, row.address, problem)


def _require_owner(user: User, row: ServiceInstance) -> None:
    if row.owner_id != user.pk and not user.has_perm(OPERATE):
        raise Forbidden(f"Another user has registered the instance {row}.")
