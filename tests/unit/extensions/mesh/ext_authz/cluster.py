"""Helpers that start in-process members with the quota service and call it as a gateway would."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

from google.protobuf.message import Message

from kvstore.extensions.mesh.ext_authz.service import QuotaService
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.frontends.grpc.services.method_table import GrpcApi
from kvstore.pb import authorization_pb2, gateway_pb2
from kvstore.security.settings import LoginConfig
from tests.support.in_process.apis import build_api
from tests.support.in_process.mesh_services import proxy_services
from tests.unit.registry.cluster import RegistryCluster, registry_cluster

__all__ = (
    "CHECK",
    "ANONYMOUS",
    "CheckResult",
    "QuotaCluster",
    "decode_response",
    "quota_cluster",
    "check_request",
)

CHECK = "/envoy.service.auth.v3.Authorization/Check"
ANONYMOUS = CallerInfo({}, "test", 10.0)


class CheckResult(NamedTuple):
    """A decoded CheckResponse."""

    status: int
    headers: dict[str, str]
    """Headers for the client."""
    upstream_headers: dict[str, str]
    """Headers for the upstream service."""
    body: str


def check_request(key: str | None, **extensions: str) -> bytes:
    """Returns an encoded CheckRequest as Envoy sends it."""
    request = authorization_pb2.CheckRequest()
    headers = request.attributes.request.http.headers
    headers[":path"] = b"/pay"
    headers["user-agent"] = b"\xff is no UTF-8"
    if key is not None:
        headers["x-api-key"] = key.encode()
    for name, text in extensions.items():
        request.attributes.context_extensions[name] = text.encode()
    encoded: bytes = request.SerializeToString()
    return encoded


def decode_response(body: bytes) -> CheckResult:
    response = authorization_pb2.CheckResponse.FromString(body)
    if response.HasField("denied_response"):
        denied = response.denied_response
        assert response.status.code
        return CheckResult(denied.status.code, _headers(denied.headers), {}, denied.body)
    assert not response.status.code
    passes = response.ok_response
    assert list(passes.headers_to_remove) == ["x-api-key"]
    return CheckResult(200, _headers(passes.response_headers_to_add), _headers(passes.headers), "")


def _headers(options: Sequence[Any]) -> dict[str, str]:
    assert all(each.append_action == 2 for each in options)
    return {each.header.key: each.header.value for each in options}


class QuotaCluster:
    """The quota services of a cluster, by member name."""

    def __init__(self, members: RegistryCluster, logins: LoginConfig | None) -> None:
        self.world = members
        self.apis: dict[str, GrpcApi] = {}
        self.services: dict[str, QuotaService] = {}
        for name, registry in members.registries.items():
            api = self.apis[name] = build_api(registry.member, registry.service, logins)
            self.services[name] = proxy_services(api).quotas
            self.services[name].register()

    async def check(self, member: str, key: str | None, **extensions: str) -> CheckResult:
        calls = InProcessCalls(self.apis[member].table)
        return decode_response(
            await calls.call_raw(CHECK, check_request(key, **extensions), ANONYMOUS)
        )

    async def admin(self, name: str, member: str = "a", /, **fields: Any) -> Any:
        """Calls a method of the Gateway service."""
        request: Message = getattr(gateway_pb2, f"{name}Request")(**fields)
        path = f"/kvstore.gateway.v1.Gateway/{name}"
        calls = InProcessCalls(self.apis[member].table)
        response = await calls.call_raw(path, request.SerializeToString(), ANONYMOUS)
        return getattr(gateway_pb2, f"{name}Response").FromString(response)

    async def key(self, client: str, plan: str = "gold", **calls: int) -> str:
        """Creates or replaces a plan, creates a client on it, and returns its API key."""
        await self.admin("SetPlan", plan={"name": plan, **calls})
        return str((await self.admin("CreateKey", client=client, plan=plan)).key)

    def leader(self) -> str:
        """Returns the leader's name."""
        return next(name for name, it in self.world.registries.items() if it.member.is_leader)


@asynccontextmanager
async def quota_cluster(
    directory: Path, *names: str, logins: LoginConfig | None = None, **settings: Any
) -> AsyncIterator[QuotaCluster]:
    async with registry_cluster(directory, *(names or ("a",)), **settings) as members:
        opened = QuotaCluster(members, logins)
        try:
            yield opened
        finally:
            for service in opened.services.values():
                await service.close()
