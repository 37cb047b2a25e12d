"""Runs a node like node.py, whose gateway forgets the splits before each statement, and so meets the retired shards."""

from __future__ import annotations

import sys
from typing import Any

from nodes import compiled
from tests.nodes.sql import node


class OutdatedHost:
    """Gives the gateway a shard map of its own."""

    def __init__(self, driver: Any) -> None:
        self._driver = driver
        self._last_call: Any = None
        self.shards = driver.shards

    def __getattr__(self, name: str) -> Any:
        return getattr(self._driver, name)

    def on_retired(self, shard: str) -> None:
        self.shards = self.shards.after_split(int(shard[1:]))

    def forget(self, call: Any) -> None:
        """A client's retry forgets nothing. No gateway can be unaware of a shard that its work uses."""
        gateway = self._driver.gateway
        is_busy = gateway.requests or any(txn.is_busy for txn in gateway.interactive.open.values())
        if call != self._last_call and not is_busy:
            self._last_call = call
            self.shards = type(self.shards)(self.shards.initial)
            for txn in gateway.interactive.open.values():
                for shard in txn.session.shards:
                    self.shards = self.shards.after_split(self.shards.parent_of(int(shard[1:])))


def main() -> int:
    compiled.use_sources()
    from nodes.replicas import driver

    real_gateway = driver.Gateway

    def outdated_gateway(real_host: Any, catalog: Any) -> Any:
        host: Any = OutdatedHost(real_host)
        gateway: Any = real_gateway(host, catalog)

        def forgetful(handler: Any) -> Any:
            def handle(request: Any, *rest: Any, **options: Any) -> Any:
                host.forget([each.sql for each in request.statements])
                return handler(request, *rest, **options)

            return handle

        gateway.submit = forgetful(gateway.submit)
        gateway.interactive.handle = forgetful(gateway.interactive.handle)
        return gateway

    driver.Gateway = outdated_gateway
    return node.main()


if __name__ == "__main__":
    sys.exit(main())
