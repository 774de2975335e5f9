"""Parses and validates instance addresses, with an optional port."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Mapping
from ipaddress import IPv6Address, ip_address

from kvstore.model.checks.spec import BadCheckError, host_and_port

_LABEL = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_-]*")
_ZONE = re.compile(r"[A-Za-z0-9._-]+")
_OCTET = r"(?:25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
_IPV4 = re.compile(rf"{_OCTET}\.{_OCTET}\.{_OCTET}\.{_OCTET}")
"""Matches what `IPv4Address` accepts, in a tenth of the time."""


class BadAddressError(ValueError):
    """The address is invalid, or its port conflicts with the main port."""


def split_address(address: str, ports: Mapping[str, int]) -> tuple[str, dict[str, int]]:
    """Splits an address such as `10.0.0.1`, `10.0.0.1:80`, `::1` or `[::1]:80` into a host and
    ports.

    A port in the address is the main port, and must equal the first of `ports` if there are any.
    """
    all_ports = dict(ports)
    if ":" not in address or is_ip(address, IPv6Address):
        return address, all_ports
    if address.startswith("[") and address.endswith("]") and is_ip(address[1:-1], IPv6Address):
        return address[1:-1], all_ports
    try:
        host, port = host_and_port(address)
    except BadCheckError as error:
        raise BadAddressError(f"invalid address {address!r:.80}: {error}") from None
    main = next(iter(all_ports.values()), port)
    if main != port:
        raise BadAddressError(
            f"address {address!r:.80} has port {port}, but the main port is {main}; use the "
            f"address {host} and specify the port once"
        )
    return host, all_ports or {"main": port}


def is_host(address: str) -> bool:
    """Returns whether `address` is an IP address or a host name. Underscores are allowed, because
    container names have them.

    Callers write the address into files and command lines, so no other characters are accepted.
    """
    if ":" in address:
        ip, percent, zone = address.partition("%")
        return is_ip(ip, IPv6Address) and (not percent or _ZONE.fullmatch(zone) is not None)
    if _IPV4.fullmatch(address):
        return True
    *labels, last = address.removesuffix(".").split(".")
    if labels and last.isdigit():  # no host name ends in a number
        return False
    return all(_LABEL.fullmatch(each) and each[-1] != "-" for each in (*labels, last))


def default_instance_id(service: str, address: str, ports: Mapping[str, int]) -> str:
    """Derives a default instance ID from the service, address and main port."""
    port = next(iter(ports.values()), 0)
    digest = hashlib.blake2b(f"{address.lower()} {port}".encode(), digest_size=8)
    return f"{service}-{digest.hexdigest()}"


def is_ip(text: str, kind: Callable[[str], object] = ip_address) -> bool:
    """Returns whether `text` is an IP address, optionally of a specific family."""
    if ":" not in text:
        return kind is not IPv6Address and _IPV4.fullmatch(text) is not None
    try:
        kind(text)
    except ValueError:
        return False
    return True
