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

from kvstore.agent.envoy.addresses import spelled
from kvstore.mesh.shapes import protocol_of

__all__ = ("LOOPBACK", "Reached", "variables")

LOOPBACK: Final = "127.0.0.1"
"""The address on which applications with a sidecar listen."""
_NEVER_BY_PROXY: Final = ("localhost", LOOPBACK, "127.0.0.0/8", "::1")


class Reached(NamedTuple):
    """An upstream and its local address."""

    word: str
    """The prefix of its variables, such as `PAYMENT`."""
    ip: str
    ports: Mapping[str, int]
    """Ports by name. The first is the primary port."""


def variables(
    port: int,
    reached: Iterable[Reached],
    proxy: str,
    members: Iterable[str],
    before: Mapping[str, str],
) -> dict[str, str]:
    """Returns the variables to add.

    `members` are the cluster's hosts and `before` is the existing environment. An empty `proxy`
    disables `http_proxy`.
    """
    reached = list(reached)
    found = {"HOST": LOOPBACK, "PORT": str(port)}
    for each in reached:
        found |= _of_host(each)
    told = (before.get("no_proxy") or before.get("NO_PROXY") or "").split(",")
    # Some clients do not support CIDR ranges in no_proxy, so list each address too.
    direct = [*told, *_NEVER_BY_PROXY, *(each.ip for each in reached), *members]
    for name, value in (
        ("http_proxy", f"http://{proxy}" if proxy else ""),
        ("no_proxy", ",".join(dict.fromkeys(each.strip() for each in direct if each.strip()))),
        ("grpc_proxy", ""),
    ):
        found[name] = value
        if name != "grpc_proxy":
            found[name.upper()] = value
    return found


def _of_host(reached: Reached) -> dict[str, str]:
    word, ip, ports = reached
    main, port = next(iter(ports.items()))
    found = {
        f"{word}_ADDRESS": spelled(ip, port),
        f"{word}_SERVICE_HOST": ip,
        f"{word}_SERVICE_PORT": str(port),
    }
    if protocol_of(main).is_http:
        found[f"{word}_URL"] = f"http://{spelled(ip, port)}"
    for name, number in ports.items():
        if re.fullmatch(r"[a-z][a-z0-9-]*", name):
            found[f"{word}_SERVICE_PORT_{name.upper().replace('-', '_')}"] = str(number)
    return found
