"""Helpers that start in-process members with the quota service and call it as a gateway would."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

from google.protobuf.message import Message

from kvstore.doors.grpc.gateway_calls import Caller, Calls
from kvstore.doors.grpc.services.registration import Api, build_api
from kvstore.doors.quotas.service import LimitsService
from kvstore.pb import authorization_pb2, gateway_pb2
from kvstore.security.settings import LoginConfig
from tests.unit.registry.world import World, world

__all__ = ("CHECK", "NOBODY", "Answered", "Offices", "answered", "offices", "question")

CHECK = "/envoy.service.auth.v3.Authorization/Check"
NOBODY = Caller({}, "test", 10.0)


class Answered(NamedTuple):
    """A decoded CheckResponse."""

    status: int
    headers: dict[str, str]
    """Headers for the client."""
    program: dict[str, str]
    """Headers for the upstream service."""
    body: str


def question(key: str | None, **extensions: str) -> bytes:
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


def answered(body: bytes) -> Answered:
    answer = authorization_pb2.CheckResponse.FromString(body)
    if answer.HasField("denied_response"):
        denied = answer.denied_response
        assert answer.status.code
        return Answered(denied.status.code, _headers(denied.headers), {}, denied.body)
    assert not answer.status.code
    passes = answer.ok_response
    assert list(passes.headers_to_remove) == ["x-api-key"]
    return Answered(200, _headers(passes.response_headers_to_add), _headers(passes.headers), "")


def _headers(options: Sequence[Any]) -> dict[str, str]:
    assert all(each.append_action == 2 for each in options)
    return {each.header.key: each.header.value for each in options}


class Offices:
    """The quota services of a cluster, by member name."""

    def __init__(self, made: World, logins: LoginConfig | None) -> None:
        self.world = made
        self.apis: dict[str, Api] = {}
        self.services: dict[str, LimitsService] = {}
        for name, registry in made.registries.items():
            api = self.apis[name] = build_api(registry.node, registry.service, logins)
            self.services[name] = LimitsService(registry.service, api)
            self.services[name].register()

    async def check(self, member: str, key: str | None, **extensions: str) -> Answered:
        calls = Calls(self.apis[member].table)
        return answered(await calls.ask(CHECK, question(key, **extensions), NOBODY))

    async def tell(self, name: str, member: str = "a", /, **fields: Any) -> Any:
        """Calls a method of the Gateway service."""
        request: Message = getattr(gateway_pb2, f"{name}Request")(**fields)
        path = f"/kvstore.gateway.v1.Gateway/{name}"
        calls = Calls(self.apis[member].table)
        answer = await calls.ask(path, request.SerializeToString(), NOBODY)
        return getattr(gateway_pb2, f"{name}Response").FromString(answer)

    async def key(self, client: str, plan: str = "gold", **calls: int) -> str:
        """Creates or replaces a plan, creates a client on it, and returns its API key."""
        await self.tell("SetPlan", plan={"name": plan, **calls})
        return str((await self.tell("CreateKey", client=client, plan=plan)).key)

    def leader(self) -> str:
        """Returns the leader's name."""
        return next(name for name, it in self.world.registries.items() if it.node.is_leader)


@asynccontextmanager
async def offices(
    directory: Path, *names: str, logins: LoginConfig | None = None, **settings: Any
) -> AsyncIterator[Offices]:
    async with world(directory, *(names or ("a",)), **settings) as made:
        opened = Offices(made, logins)
        try:
            yield opened
        finally:
            for service in opened.services.values():
                await service.close()
