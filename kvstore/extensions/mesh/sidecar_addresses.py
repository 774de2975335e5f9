"""Chooses the loopback network, 127.A.B.0/24, in which sidecars accept traffic for a service."""

from __future__ import annotations

import hashlib
from collections.abc import Container, Iterable, Mapping
from typing import Final

from kvstore.model.fields import ServiceName
from kvstore.model.names import address_key

_NETWORKS: Final = 254 * 256
"""127.1.0.0/24 to 127.254.255.0/24. The remaining loopback networks are left for manual use."""


def free_address(name: str, taken: Container[str] = ()) -> str:
    """Returns the first address of a free network, preferring one derived from a hash of `name`."""
    start = int.from_bytes(hashlib.blake2b(name.encode(), digest_size=4).digest(), "big")
    for number in range(start, start + _NETWORKS):
        high, low = divmod(number % _NETWORKS, 256)
        address = f"127.{high + 1}.{low}.1"
        if address not in taken:
            return address
    raise ValueError(f"no free address for {name}: all {_NETWORKS} networks are allocated")


def stored_address(value: bytes) -> str:
    """Returns the address in a stored value, or an empty string if it has none."""
    return value.decode("ascii", "replace") if value.startswith(b"127.") else ""


def new_addresses(
    stored: Mapping[bytes, bytes], services: Iterable[ServiceName]
) -> dict[ServiceName, str]:
    """Returns addresses for the services that have none in `stored`, which has all address keys.
    Raises ValueError if no network is free."""
    missing = [each for each in services if not stored_address(stored.get(address_key(each), b""))]
    taken = set(map(stored_address, stored.values())) if missing else set()
    found = {}
    for service in missing:
        found[service] = free_address(str(service), taken)
        taken.add(found[service])
    return found
