"""Registers the instances of services, and lists the healthy ones (docs/how-to/locks.md#finding-services)."""

from typing import Annotated, Literal, Self

from msgspec import Meta, Struct

from monitoring.server.api import examples
from monitoring.server.api.base import ApiRequest, StoreView, endpoint
from monitoring.server.api.fields import Input, Page, PageQuery, doc, matching
from monitoring.server.models import OPERATE, WRITE
from monitoring.server.services import registry

NAME = matching("[A-Za-z0-9][A-Za-z0-9._-]{0,99}", "1 to 100 letters, digits, dots, hyphens and underscores")
ServiceName = Annotated[str, NAME, Meta(title="service")]
InstanceName = Annotated[str, NAME, Meta(title="instance")]
Address = Annotated[str, matching(r"([A-Za-z0-9._-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\]):[0-9]{1,5}", "HOST:PORT")]


class Registration(Input):
    """With the check `ttl`, repeat this request within `ttl_s`. The worker runs the other checks."""

    address: Address
    check: Literal["ttl", "http", "tcp"] = "ttl"
    path: Annotated[str, matching("/[!-~]{0,199}", "a path"), doc("An HTTP check gets this, and needs 2xx.")] = "/"
    ttl_s: Annotated[int, Meta(ge=1, le=86_400), doc("A check that has passed counts for this long.")] = 30


class Instance(Struct):
    """One instance of a service, and its health."""

    name: str
    address: str
    is_healthy: bool
    why: Annotated[str | None, doc("What is wrong with it.")]

    @classmethod
    def of(cls, health: registry.InstanceHealth) -> Self:
        return cls(health.name, health.address, not health.failure, health.failure or None)


class InstanceQuery(Input):
    """Chooses between the healthy instances and all of them."""

    show: Literal["healthy", "all"] = "healthy"


class Instances(Struct):
    """The instances of one service."""

    results: list[Instance]


class Services(Page[str]):
    """One page of the names of services."""


class ServicesView(StoreView):
    """Lists the registered services."""

    @endpoint("services", "List the names of the registered services")
    def get(self, request: ApiRequest, query: PageQuery) -> Services:
        return Services.of(request.path, query, registry.names(query.after, query.limit + 1), str)


class ServiceView(StoreView):
    """Lists the instances of one service."""

    @endpoint("service", "List the healthy instances of a service")
    def get(self, request: ApiRequest, service: ServiceName, query: InstanceQuery) -> Instances:
        instances = registry.instances(service)
        return Instances([Instance.of(health) for health in instances if query.show == "all" or not health.failure])


class InstanceView(StoreView):
    """Registers or removes one instance of a service."""

    required_permissions = dict.fromkeys(("PUT", "DELETE"), (WRITE, OPERATE))

    @endpoint("register_instance", "Register an instance of a service", examples=examples.SERVICES)
    def put(self, request: ApiRequest, service: ServiceName, name: InstanceName, body: Registration) -> Instance:
        fields = {"address": body.address, "kind": body.check, "path": body.path, "ttl_s": body.ttl_s}
        return Instance.of(registry.register(request.user, service, name, **fields))

    @endpoint("remove_instance", "Remove an instance of a service")
    def delete(self, request: ApiRequest, service: ServiceName, name: InstanceName) -> None:
        registry.remove(request.user, service, name)
