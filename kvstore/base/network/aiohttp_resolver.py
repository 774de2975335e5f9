"""Makes aiohttp resolve names through `kvstore.base.network.name_lookups`."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from ssl import SSLContext
from typing import Any

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult

from kvstore.base.network.name_lookups import resolve_async


def tcp_connector(
    addresses: Sequence[str] = (), *, ssl: SSLContext | bool, **options: Any
) -> aiohttp.TCPConnector:
    """Returns a connector that resolves the name for each connection, or uses `addresses`."""
    return aiohttp.TCPConnector(
        resolver=_Resolver(addresses), use_dns_cache=False, ssl=ssl, **options
    )


class _Resolver(AbstractResolver):
    def __init__(self, addresses: Sequence[str]) -> None:
        self._addresses = addresses

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        return [
            ResolveResult(
                hostname=host,
                host=each,
                port=port,
                family=socket.AF_INET6 if ":" in each else socket.AF_INET,
                proto=socket.IPPROTO_TCP,
                flags=socket.AI_NUMERICHOST,
            )
            for each in self._addresses or await resolve_async(host)
        ]

    async def close(self) -> None:
        """Does nothing."""
