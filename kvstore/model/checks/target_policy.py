"""Restricts the targets and HTTP methods of untrusted health checks.

Any client that may register an instance can define a check, but the cluster runs it from inside the
servers' network. Therefore:

1. A host name is rejected if *any* of its addresses is outside the allowed networks.
2. A name is resolved once, and the probe connects to the validated address. Resolving it again
   could give a different result.
3. An IPv4-mapped address (::ffff:10.0.0.1) is validated as the IPv4 address. For translated or
   tunneled addresses, both the IPv6 and the embedded IPv4 address must be allowed.
4. Checks must be read-only: methods other than GET and HEAD must be enabled by an operator.
5. A check may not connect to a port of its own process, where local clients can have more
   privileges.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from ipaddress import (
    IPv4Address,
    IPv4Network,
    IPv6Address,
    IPv6Network,
    ip_address,
    ip_network,
)
from typing import Final

from kvstore.base.network.listeners import is_own_listener
from kvstore.base.network.name_lookups import LookupExecutor, resolve_async
from kvstore.model.checks import limits
from kvstore.model.checks.spec import BadCheckError, HttpProbe

type Network = IPv4Network | IPv6Network
type Address = IPv4Address | IPv6Address

ANYWHERE: Final[tuple[Network, ...]] = (ip_network("0.0.0.0/0"), ip_network("::/0"))
"""For agents, whose checks come from their own command line."""
_METHOD_OVERRIDE_HEADERS: Final = frozenset(
    ("x-http-method-override", "x-http-method", "x-method-override")
)
"""Headers with which some servers treat a GET as another method."""
_NAT64: Final = IPv6Network("64:ff9b::/96")
_LOOKUPS: Final = LookupExecutor(limits.LOOKUPS_MAX)


class TargetError(Exception):
    """A target cannot be resolved or is not allowed. The message is shown to users."""


def network(text: str) -> Network:
    """Parses a network such as 10.0.0.0/8, or a single address. Raises `BadCheckError`."""
    try:
        return ip_network(text)
    except ValueError as error:
        raise BadCheckError(
            f"invalid network {text!r:.80} (expected a CIDR such as 10.0.0.0/8): {error}"
        ) from None


def allowed(text: str, networks: Iterable[Network]) -> bool:
    """Returns whether an address, and every address embedded in it, is in one of the networks."""
    try:
        address = ip_address(text)
    except ValueError:
        return False
    inside = tuple(networks)
    return all(any(each in net for net in inside) for each in destinations(address))


def is_loopback(host: str) -> bool:
    """Returns whether a host is `localhost` or a loopback address."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def destinations(address: Address) -> tuple[Address, ...]:
    """Returns every address that packets sent to `address` may reach."""
    if isinstance(address, IPv4Address):
        return (address,)
    if address.ipv4_mapped is not None:
        return (address.ipv4_mapped,)
    if address.sixtofour is not None:
        return (address, address.sixtofour)
    if address.teredo is not None:
        return (address, *address.teredo)
    if address in _NAT64:
        return (address, IPv4Address(int(address) & 0xFFFF_FFFF))
    return (address,)


class TargetPolicy:
    """Resolves host names and enforces the target policy."""

    def __init__(
        self, networks: Sequence[Network] = ANYWHERE, methods: Collection[str] | None = None
    ) -> None:
        """`methods` lists the allowed HTTP methods in uppercase. None marks the checks as
        trusted."""
        self._networks = tuple(networks)
        self._methods = methods

    def check_request(self, probe: HttpProbe) -> None:
        """Raises `TargetError` for a request that could have side effects."""
        if self._methods is None:
            return
        if probe.method.upper() not in self._methods:
            raise TargetError(
                f"method {probe.method} is not allowed: cluster-run checks may use "
                f"{' and '.join(self._methods)} (--check-allow-methods)"
            )
        for name in probe.headers:
            if name.lower() in _METHOD_OVERRIDE_HEADERS:
                raise TargetError(
                    f"header {name} is not allowed: it can override the method {probe.method}"
                )

    async def addresses(self, host: str, port: int) -> list[str]:
        """Resolves a host and returns its addresses. Raises `TargetError` unless all are
        allowed."""
        try:
            found = await resolve_async(host, _LOOKUPS)
        except OSError as error:
            raise TargetError(f"cannot resolve {host}: {error.strerror}") from None
        for address in found:
            if not allowed(address, self._networks):
                resolution = "" if address == host else f", which resolves to {address},"
                raise TargetError(
                    f"{host}{resolution} is outside the networks that checks may reach "
                    "(--check-allow-cidr)"
                )
            if self._methods is not None and is_own_listener(address, port):
                raise TargetError(
                    f"{host}:{port} is this member itself, which checks may not reach"
                )
        return found
