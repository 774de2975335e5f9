"""Every operation of every API, read from the tables that the APIs dispatch on."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from kvstore.extensions.consul.app import make_app as make_consul_app
from kvstore.extensions.eureka.app import make_app as make_eureka_app
from kvstore.extensions.ui.routes import ROUTES
from kvstore.extensions.zookeeper.jute import OpCode
from kvstore.frontends.etcd_json.api import _PATHS
from kvstore.frontends.grpc.authorization import RULES
from tests.support.in_process.frontends import http_frontends

JSON_PATHS = {
    f"{service.rpartition('.')[2]}/{name}": f"/v3/{path}"
    for service, paths in _PATHS.items()
    for path, name in reversed(list(paths.items()))
}
"""The path in etcd's JSON API of each RPC that has one."""
RPC_PATHS = {path.rpartition(".")[2]: path for path in RULES}
"""The path of each RPC by its short name, such as `KV/Range`."""


async def all_operations(directory: Path) -> set[str]:
    """Returns names such as `grpc KV/Range` and `consul GET kv/`. The JSON API has no operations of
    its own, because it calls the RPCs."""
    consul = await _router(directory / "consul", make_consul_app)
    eureka = await _router(directory / "eureka", make_eureka_app)
    consul_routes = consul._exact | consul._prefixed
    return {
        *(f"grpc {name}" for name in RPC_PATHS),
        *(f"consul {verb} {path}" for path, verbs in consul_routes.items() for verb in verbs),
        *(
            f"eureka {verb} {'/'.join(path)}"
            for path, verbs in eureka._routes.items()
            for verb in verbs
        ),
        *(f"ui {route.method} {route.path}" for route in ROUTES),
        *(f"zookeeper {code.name}" for code in OpCode),
        "dns query",
    }


async def _router(directory: Path, make_app: Any) -> Any:
    """Returns the object that dispatches the requests of an API, whose routes need a member."""
    apps = []

    def record(context: Any) -> Any:
        apps.append(make_app(context))
        return apps[-1]

    async with http_frontends(directory, record):
        return apps[0].handler.__self__
