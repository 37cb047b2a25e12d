"""Shows the blocking client's methods in the site's Python API (mkdocs.yml).

Most of them are assignments such as `query = _blocking(BaseCluster.query)`, which griffe takes for plain attributes.
"""

import copy
from typing import Any

import griffe


class BlockingMethods(griffe.Extension):
    """Replaces each such attribute with a copy of the coroutine that it wraps."""

    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        for owner in pkg["client.blocking"].classes.values():
            if owner.is_alias:
                continue
            for name, attribute in list(owner.attributes.items()):
                call = attribute.value
                if not isinstance(call, griffe.ExprCall) or not str(call.function).startswith("_blocking"):
                    continue
                wrapped = pkg.modules_collection[call.arguments[0].canonical_path]
                method = copy.copy(wrapped.final_target if wrapped.is_alias else wrapped)  # an alias is inherited
                method.labels = method.labels - {"async"}
                method.lineno = attribute.lineno
                if str(call.function) == "_blocking_lock":
                    method.returns = "Lock"
                owner.set_member(name, method)
