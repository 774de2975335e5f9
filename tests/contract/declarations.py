"""What the core and the installed extensions serve and own."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from pkgutil import iter_modules
from typing import Final

from kvstore import pb
from kvstore.base.extension import installed, prefix_flags
from kvstore.frontends.grpc.authorization import RULES
from kvstore.model.key_copies import Row
from kvstore.server.flags import FLAGS

for _module in iter_modules(pb.__path__):  # so that `message_types` finds every RPC
    import_module(f"{pb.__name__}.{_module.name}")

GRPC, HTTP, DNS = "listen-client-urls", "listen-client-http-urls", "listen-dns"
PEER, METRICS = "listen-peer-urls", "listen-metrics-urls"

LISTENERS: Final = (
    *(GRPC, HTTP, DNS),
    *(flag for each in installed() for flag in each.listeners),
)
"""The flags of the listeners that serve data."""
PORT_FLAGS: Final = {each.name for each in FLAGS if each.name.startswith("listen-")} - {
    "listen-curve-preferences"
}
"""All flags that open a port, whether or not they are declared as listeners."""
ROUTE_SETS: Final = tuple(
    each.name
    for each in installed()
    for directory in import_module(each.package).__path__
    if any(".http_routes(" in path.read_text() for path in Path(directory).rglob("*.py"))
)
"""The extensions that have routes on the member's own HTTP port."""
RPCS: Final = {
    path: rule.name.lower()
    for path, rule in RULES.items()
    if not path.startswith(("/etcdserverpb.", "/v3", "/grpc."))
}
"""The access rule of each RPC, except those whose rules etcd and gRPC define. The table includes
`Extension.rpcs`."""


def owned_rows(flags: Mapping[str, str] | None = None) -> list[tuple[str, Row]]:
    """Returns each owned prefix with its extension's name, in a cluster with these prefix flags."""
    values = {**prefix_flags(), **(flags or {})}
    return [
        (each.name, row)
        for each in installed()
        if each.owned_keys
        for row in each.load(each.owned_keys)(values.get(each.prefix_flag, "").encode()).rows()
    ]
