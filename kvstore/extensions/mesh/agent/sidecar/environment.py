"""Builds the environment variables that point an application at its sidecar. Performs no I/O.

HOST, PORT                    where to listen: 127.0.0.1, 8080
PAYMENT_ADDRESS, PAYMENT_URL  127.83.12.2:8080, http://127.83.12.2:8080
PAYMENT_SERVICE_HOST, _PORT   the same address in two parts, as in Kubernetes
PAYMENT_SERVICE_PORT_GRPC     a named port
http_proxy, no_proxy          make http://payment/ work
grpc_proxy                    empty, so that gRPC clients use no proxy
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from kvstore.extensions.mesh.agent.envoy.addresses import format_address
from kvstore.extensions.mesh.resources.common_types import protocol_of

LOOPBACK: Final = "127.0.0.1"
"""The address on which applications with a sidecar listen."""
_NEVER_BY_PROXY: Final = ("localhost", LOOPBACK, "127.0.0.0/8", "::1")


class UpstreamAddress(NamedTuple):
    """An upstream and its local address."""

    variable_prefix: str
    """The prefix of its variables, such as `PAYMENT`."""
    ip: str
    ports: Mapping[str, int]
    """Ports by name. The first is the primary port."""


def variables(
    port: int,
    upstreams: Iterable[UpstreamAddress],
    proxy: str,
    members: Iterable[str],
    before: Mapping[str, str],
) -> dict[str, str]:
    """Returns the variables to add.

    `members` are the cluster's hosts and `before` is the existing environment. An empty `proxy`
    disables `http_proxy`.
    """
    upstreams = list(upstreams)
    environment = {"HOST": LOOPBACK, "PORT": str(port)}
    for each in upstreams:
        environment |= _of_host(each)
    existing = (before.get("no_proxy") or before.get("NO_PROXY") or "").split(",")
    # Some clients do not support CIDR ranges in no_proxy, so list each address too.
    direct = [*existing, *_NEVER_BY_PROXY, *(each.ip for each in upstreams), *members]
    http_proxy = f"http://{proxy}" if proxy else ""
    no_proxy = ",".join(dict.fromkeys(each.strip() for each in direct if each.strip()))
    return environment | {
        "http_proxy": http_proxy,
        "HTTP_PROXY": http_proxy,
        "no_proxy": no_proxy,
        "NO_PROXY": no_proxy,
        "grpc_proxy": "",
    }


def _of_host(upstream: UpstreamAddress) -> dict[str, str]:
    variable_prefix, ip, ports = upstream
    main, port = next(iter(ports.items()))
    environment = {
        f"{variable_prefix}_ADDRESS": format_address(ip, port),
        f"{variable_prefix}_SERVICE_HOST": ip,
        f"{variable_prefix}_SERVICE_PORT": str(port),
    }
    if protocol_of(main).is_http:
        environment[f"{variable_prefix}_URL"] = f"http://{format_address(ip, port)}"
    for name, number in ports.items():
        if re.fullmatch(r"[a-z][a-z0-9-]*", name):
            environment[f"{variable_prefix}_SERVICE_PORT_{name.upper().replace('-', '_')}"] = str(
                number
            )
    return environment
