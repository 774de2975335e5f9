"""Matches certificates against common names, host names and IP addresses."""

from __future__ import annotations

import asyncio
import ipaddress
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any

from kvstore.base.network.name_lookups import LOOKUPS, addresses_of
from kvstore.base.tasks import running
from kvstore.security.certificates import MESH

Certificate = Mapping[str, Any]
"""A certificate as `ssl.SSLObject.getpeercert` returns it."""


def common_name(certificate: Certificate) -> str:
    """Returns the last common name, as Go does, or an empty string if there is none."""
    parts = chain.from_iterable(certificate.get("subject", ()))
    found = [value for name, value in parts if name == "commonName"]
    return found[-1] if found else ""


def is_service_certificate(certificate: Certificate) -> bool:
    """Returns whether this is a mesh service certificate, which never identifies a user."""
    return any(("organizationName", MESH) in part for part in certificate.get("subject", ()))


def hosts(certificate: Certificate) -> tuple[list[str], list[str]]:
    """Returns the DNS names and IP addresses among the subject alternative names."""
    found = certificate.get("subjectAltName", ())
    names = [value for kind, value in found if kind == "DNS"]
    return names, [_address(value) for kind, value in found if kind == "IP Address"]


def is_valid_for(certificate: Certificate, host: str) -> bool:
    """Returns whether a client connecting to `host` would accept the certificate."""
    names, addresses = hosts(certificate)
    if _is_address(host):
        return _address(host) in addresses
    return any(_matches(name, host) for name in names)


def _matches(name: str, host: str) -> bool:
    """Returns whether `name` matches `host`. `*.a.b` matches `x.a.b` but not `a.b` or `x.y.a.b`."""
    name, host = name.lower().rstrip("."), host.lower().rstrip(".")
    if name.startswith("*."):
        first, _, rest = host.partition(".")
        return bool(first) and rest == name[2:]
    return name == host


def _address(text: str) -> str:
    """Returns the canonical form of an IP address. Any other string is returned unchanged."""
    try:
        found = ipaddress.ip_address(text.strip())
    except ValueError:
        return text
    mapped = found.ipv4_mapped if isinstance(found, ipaddress.IPv6Address) else None
    return str(mapped or found)


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _names_of(address: str) -> Sequence[str]:
    name, aliases, _ = socket.gethostbyaddr(address)
    return (name, *aliases)


async def address_mismatch(
    certificate: Certificate,
    address: str,
    *,
    names_of: Callable[[str], Sequence[str]] = _names_of,
    addresses_of: Callable[[str], Sequence[str]] = addresses_of,
) -> str:
    """Returns why a client certificate does not match the client's address, or "" if it does.

    As in etcd, a certificate without subject alternative names matches any address. A DNS name
    matches if it resolves to the address, or if a reverse lookup of the address returns it.
    """
    names, addresses = hosts(certificate)
    address = _address(address)
    if (not names and not addresses) or address in addresses:
        return ""
    if not names:
        return f"remote certificate is valid for {', '.join(addresses)}, not {address}"
    suffixes = [name.lower().removeprefix("*") for name in names]

    look_up = partial(asyncio.get_running_loop().run_in_executor, LOOKUPS)

    async def matches_reverse() -> bool:
        found = [each.lower().rstrip(".") for each in await look_up(names_of, address)]
        return any(
            name == suffix or (suffix[:1] == "." and name.endswith(suffix))
            for name in found
            for suffix in suffixes
        )

    async def matches_forward(name: str) -> bool:
        found = await look_up(addresses_of, name)
        return any(_address(each.partition("%")[0]) == address for each in found)

    forward = [matches_forward(name) for name in names if not name.startswith("*")]
    # All lookups run at once, so that a slow one does not delay the one that matches.
    with running(matches_reverse(), *forward) as tasks:
        for matches in asyncio.as_completed(tasks):
            with suppress(OSError):
                if await matches:
                    return ""
    return f"remote certificate is valid for {', '.join(names)}, none of which matches {address}"
