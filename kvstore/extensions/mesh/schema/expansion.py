"""Limits what the HTTP routes of one resource expand to.

Envoy needs a copy of a route for each of its matches and hosts. A small resource could otherwise
use up the memory of members and proxies, which all namespaces share.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

MATCHES_MAX: Final = 1_000
EXPANDED_MIB_MAX: Final = 16


def check_expansion(copies: Iterable[object], hosts: int) -> None:
    """Raises `ValueError` if routes exceed the limits. `copies` has one item per match, with the
    match and the settings of its route. An item's size is estimated from its text."""
    size = 0
    for count, each in enumerate(copies, 1):
        if count > MATCHES_MAX:
            raise ValueError(f"the routes have more than {MATCHES_MAX} matches; combine some")
        size += len(repr(each)) * max(hosts, 1)
        if size > EXPANDED_MIB_MAX * 1024**2:
            raise ValueError(
                f"the routes exceed {EXPANDED_MIB_MAX} MiB when each is copied for each of its "
                "matches and hosts; use fewer matches or hosts"
            )
