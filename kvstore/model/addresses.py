"""Recognizes wildcard addresses, which a server can bind but a client cannot connect to."""

from __future__ import annotations

import re
from ipaddress import IPv6Address
from typing import Final

# inet_aton(3) accepts one to four parts, each of them decimal, octal or hexadecimal.
_IPV4_ZERO: Final = re.compile(r"(0+|0x0*)(\.(0+|0x0*)){0,3}\.?", re.IGNORECASE)


def is_wildcard(address: str) -> bool:
    """Returns whether the address is any spelling of `0.0.0.0` or `::`, such as `0` or
    `[::ffff:0:0]`."""
    if ":" not in address:
        return _IPV4_ZERO.fullmatch(address) is not None
    try:
        ip = IPv6Address(address.removeprefix("[").removesuffix("]").partition("%")[0])
    except ValueError:
        return False
    return (ip.ipv4_mapped or ip).is_unspecified


def wildcard_message(address: str) -> str:
    """Returns the error message for a registration with a wildcard address."""
    return (
        f"cannot register the wildcard address {address!r:.80}: use the address at which clients "
        "reach the instance"
    )
