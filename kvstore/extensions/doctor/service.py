"""The Diagnostics service, which `kvstore doctor` calls. It does no work between calls."""

from __future__ import annotations

import asyncio
import platform
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from kvstore.api.context import ExtensionContext
from kvstore.base.audit_events import AuditRules, service_rules
from kvstore.base.extension import contributed
from kvstore.base.versions import build, build_id
from kvstore.errors import Code, EtcdError
from kvstore.extensions.doctor.prefix_sizes import PrefixSizes
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.service import RpcService, rpc
from kvstore.pb import diagnostics_pb2 as pb
from kvstore.store.statemachine.auth.principal import AuthMethod, Principal

AUDIT_RULES: Final = AuditRules(service_rules("kvstore.diagnostics.v1.Diagnostics", "Report"))
_DURATION_MAX_MS: Final = 60_000
_LISTED: Final = 10


class DiagnosticsService(RpcService):
    """Implements kvstore.diagnostics.v1.Diagnostics."""

    path = "/kvstore.diagnostics.v1.Diagnostics/"
    waiting = ("Report",)

    def __init__(self, context: ExtensionContext, flags: Mapping[str, str]) -> None:
        """`flags` are the server's, without secrets."""
        self._store = context.store
        self._access = context.access
        self._serve = context.serve
        self._member = context.member
        self._flags = flags

    @rpc("Report", learner=True)
    async def report(self, request: pb.ReportRequest, call: Call) -> pb.ReportResponse:
        """Describes this member, using only its local state."""
        if (
            longest := max(request.sample_ms, request.scan_ms, request.backup_ms)
        ) > _DURATION_MAX_MS:
            raise EtcdError(
                Code.INVALID_ARGUMENT,
                f"kvstore: duration of {longest} ms is too long: use at most {_DURATION_MAX_MS}",
            )
        response = pb.ReportResponse(
            time_ms=self._member.wall_ms(),
            version=build_id(),
            build=build(),
            platform=f"Python {platform.python_version()} {platform.system()} {platform.machine()}",
            auth_enabled=self._access.enabled,
            flags=self._flags,
        )
        if request.sample_ms:
            await self._sample_clients(request.sample_ms / 1000, response)
        if request.metrics:
            from prometheus_client import generate_latest

            response.metrics = generate_latest(self._member.metrics).decode()
        for add_to_report in contributed("doctor.member_report"):
            await add_to_report(self._member, request, response)
        if request.scan_ms:
            await self._scan_prefixes(request.scan_ms / 1000, response)
        # The member may have caught up meanwhile, perhaps with the cluster's first user.
        self._access.permit_admin(call)
        return response

    async def _sample_clients(self, seconds: float, response: pb.ReportResponse) -> None:
        before = self._serve.rpc_traffic()
        await asyncio.sleep(seconds)
        connections, requests, frames = Counter[str](), Counter[str](), Counter[str]()
        for connection, (peer, started, sent) in self._serve.rpc_traffic().items():
            _, started_before, sent_before = before.get(connection, (peer, 0, 0))
            host = peer.partition(":")[2].rpartition(":")[0] or "unix socket"
            connections[host] += 1
            requests[host] += started - started_before
            frames[host] += sent - sent_before
        for host, _ in (requests + frames).most_common(_LISTED):
            response.clients.add(
                host=host,
                connections=connections[host],
                requests=requests[host],
                frames_sent=frames[host],
            )

    async def _scan_prefixes(self, seconds: float, response: pb.ReportResponse) -> None:
        sizes, space = PrefixSizes(), response.space
        space.service_history_bytes = await self._store.read_async(
            lambda view: view.journal_bytes(), linearizable=False
        )
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._scan(sizes, is_history=False)
                response.scan_complete = True
                await self._scan(sizes, is_history=True)
                space.history_complete = True
        space.live_bytes, space.history_bytes = sizes.total_bytes()
        for prefix, keys, live, history in sizes.largest(_LISTED):
            response.prefixes.add(prefix=prefix, keys=keys, size_bytes=live, history_bytes=history)
        # Keys do not record who wrote them, so name the users that may.
        auth = self._access.state
        for name in sorted(auth.users) if auth.enabled else ():
            permissions = auth.permissions(Principal(AuthMethod.CERTIFICATE, name))
            for each in response.prefixes:
                # A prefix ends with "/", which "0" follows.
                if (
                    permissions
                    and each.prefix
                    and len(each.writers) < _LISTED
                    and permissions.writable.overlaps(each.prefix, each.prefix[:-1] + b"0")
                ):
                    each.writers.append(name)
            await asyncio.sleep(0)

    async def _scan(self, sizes: PrefixSizes, *, is_history: bool) -> None:
        position: bytes | None = b""
        # Each step uses a new view, so the scan pins no pages and survives a compaction.
        while position is not None:
            found, position = await self._key_sizes(position, is_history)
            for key, size_bytes in found:
                sizes.add(key, size_bytes, is_history=is_history)
            await asyncio.sleep(0)

    async def _key_sizes(
        self, position: bytes, is_history: bool
    ) -> tuple[list[tuple[bytes, int]], bytes | None]:
        return await self._store.read_async(
            lambda view: view.history_sizes(position) if is_history else view.key_sizes(position),
            linearizable=False,
        )
