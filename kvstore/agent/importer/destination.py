"""Reads the members' settings, which a preflight compares with those of the source."""

from __future__ import annotations

from contextlib import suppress

from kvstore.agent.importer import limits
from kvstore.client.aio import AsyncClient
from kvstore.client.call import Effect, Unary, as_is
from kvstore.errors import EtcdError
from kvstore.pb.diagnostics_pb2 import ReportRequest, ReportResponse


async def member_reports(client: AsyncClient, listener: str) -> tuple[list[ReportResponse], bool]:
    """Returns the flags of the members that have the flag `listener`, and whether every member
    reported its flags, which it does only to an administrator. Raises EtcdError."""
    reports = []
    members = (await client.member_list()).members
    urls = [url for member in members for url in member.client_urls[:1]]
    # The advertised URLs may be unreachable from this host, unlike the current endpoint.
    for endpoint in ("", *urls):
        call = Unary.of(ReportRequest(), Effect.READ, as_is, limits.MEMBER_TIMEOUT_S, endpoint)
        with suppress(EtcdError):
            reports.append(await client.call(call))
    return [each for each in reports if listener in each.flags], len(reports) > len(members)
