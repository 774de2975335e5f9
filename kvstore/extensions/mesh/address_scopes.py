"""Classifies IP addresses by who can reach them, to prevent server-side request forgery."""

from __future__ import annotations

from enum import IntEnum
from ipaddress import ip_address, ip_network
from typing import Final

from kvstore.model.checks.target_policy import destinations


class AddressScope(IntEnum):
    """The scope of an address, from most public to most internal."""

    INTERNET = 0
    PRIVATE_NETWORK = 1
    THIS_HOST = 2

    @property
    def description(self) -> str:
        """The scope as a phrase for error messages."""
        return ("on the internet", "in a private network", "on this host")[self]


class ForbiddenAddressError(Exception):
    """The address must never be contacted. The message gives the reason."""


_CLOUD_METADATA: Final = tuple(
    map(
        ip_network,
        # Other providers use link-local addresses, which are rejected separately.
        ("100.100.100.200/32", "168.63.129.16/32", "fd00:ec2::/32"),
    )
)
"""Metadata service addresses of Alibaba Cloud, Azure and AWS."""


def scope_of(address: str) -> AddressScope:
    """Returns the scope of an IP address. Raises ForbiddenAddressError."""
    scope = AddressScope.INTERNET
    for each in destinations(ip_address(address.partition("%")[0])):
        if each.is_link_local or each.is_multicast or each.is_unspecified:
            raise ForbiddenAddressError(
                f"{address} is a link-local, multicast or unspecified address"
            )
        if any(each in network for network in _CLOUD_METADATA):
            raise ForbiddenAddressError(f"{address} is a cloud metadata address")
        if each.is_loopback:
            return AddressScope.THIS_HOST
        if not each.is_global:
            scope = AddressScope.PRIVATE_NETWORK
    return scope
