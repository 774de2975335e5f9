"""Read-only mesh endpoints: traffic between services, applied resources and proxy status."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from aiohttp import web

from kvstore.doors.http.surroundings import Surroundings
from kvstore.doors.web import limits
from kvstore.doors.web.request import Ask, Group
from kvstore.doors.web.response import respond
from kvstore.doors.web.shapes import moment
from kvstore.errors import EtcdError, detach
from kvstore.mesh.figures import FIGURES_PREFIX, ONLOOKERS_PREFIX, Reports, shape
from kvstore.mesh.proxies import Proxy
from kvstore.mesh.status.summary import with_status
from kvstore.model.names import ServiceName
from kvstore.pb import mesh_pb2 as pb
from kvstore.pb.rpc_pb2 import LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse
from kvstore.registry.rights import ASKER, may_read
from kvstore.store.node.answers import Answer
from kvstore.store.node.callbacks import awaited
from kvstore.store.node.node import CommandKind, Node
from kvstore.store.node.users import MEMBER, Rights

__all__ = ("Mesh",)

_GET: Final = "/kvstore.mesh.v1.Mesh/Get"
_FIGURES_END: Final = FIGURES_PREFIX[:-1] + b"0"


class Mesh(Group):
    """Serves the /mesh endpoints."""

    def __init__(self, surroundings: Surroundings) -> None:
        super().__init__(surroundings)
        self._proxies = None if surroundings.mesh is None else surroundings.mesh.proxies
        self._traffic = _Traffic(surroundings.node)

    async def mesh_calls(self, ask: Ask) -> web.StreamResponse:
        """GET /mesh/calls"""
        users = self._node.users
        users.permit_range(ASKER.get(), FIGURES_PREFIX, _FIGURES_END)
        calls = await self._traffic.look()
        users.permit_range(ASKER.get(), FIGURES_PREFIX, _FIGURES_END)
        return respond({"revision": self._node.revision, "calls": calls})

    async def mesh_policies(self, ask: Ask) -> web.StreamResponse:
        """GET /mesh/policies"""
        request = pb.GetRequest(namespace=ask.text("namespace"), with_status=True)
        answer = await self._calls.call(_GET, request, ask.caller)
        policies = [
            with_status(each.value, each.generation, each.status)
            for each in answer.documents
            if not each.problem
        ]
        return respond({"revision": answer.revision, "policies": policies})

    async def mesh_proxies(self, ask: Ask) -> web.StreamResponse:
        """GET /mesh/proxies"""
        proxies: list[Proxy] = []
        silent: list[int] = []
        if self._proxies is not None:
            proxies, silent = await self._proxies.everywhere()
        rights = self._callers.rights()
        return respond(
            {
                "revision": self._node.revision,
                "proxies": [_proxy(each) for each in proxies if _may_see(rights, each)],
                "silent_members": [f"{each:x}" for each in silent],
            }
        )


def _may_see(rights: Rights | None, proxy: Proxy) -> bool:
    """Returns whether the client may read the proxy's service. A proxy without a service requires
    unrestricted access."""
    if rights is None:
        return True
    namespace, _, rest = proxy.name.partition("/")
    service, _, id_ = rest.partition("/")
    return bool(id_) and may_read(rights, ServiceName(namespace, service))


def _proxy(proxy: Proxy) -> dict[str, Any]:
    return {
        "id": proxy.name,
        "agent": proxy.agent,
        "peer": proxy.peer,
        "user": proxy.user,
        "since": moment(proxy.since_ms),
        "revision": proxy.revision,
        "refused": [
            {"kind": each.kind, "name": each.name, "document": document, "text": each.text}
            for each in proxy.refused
            for document in each.documents or ("",)
        ],
    }


class _Traffic:
    """Reads the agents' traffic reports. Agents report only while a viewer key exists in the
    store."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._reports = Reports()
        self._lease = 0
        self._looked_at = float("-inf")
        self._lock = asyncio.Lock()

    async def look(self) -> list[dict[str, Any]]:
        """Returns the traffic of the last few seconds. Concurrent requests share one read."""
        async with self._lock:
            now = asyncio.get_running_loop().time()
            if now - self._looked_at >= limits.TRAFFIC_S:
                self._looked_at = now
                await self._say_so()
                request = RangeRequest(
                    key=FIGURES_PREFIX, range_end=_FIGURES_END, serializable=True
                )
                answer: Answer = await awaited(lambda done: self._node.range(request, done))
                self._reports.take(RangeResponse.FromString(answer.body).kvs, now)
            return [shape(each) for each in self._reports.ways]

    async def _say_so(self) -> None:
        """Creates or renews the viewer key. Errors are ignored: without a leader, existing reports
        can still be read."""
        node = self._node
        try:
            async with asyncio.timeout(limits.ONLOOKER_WRITE_S):
                if self._lease and await awaited(
                    lambda done: node.lease_keep_alive(self._lease, done, True)
                ):
                    return
                lease = node.new_lease_id()
                grant = LeaseGrantRequest(ID=lease, TTL=limits.ONLOOKER_LEASE_S)
                await node.submit(CommandKind.LEASE_GRANT, grant.SerializeToString(), MEMBER)
                put = PutRequest(key=ONLOOKERS_PREFIX + f"{lease:x}".encode(), lease=lease)
                await node.submit(CommandKind.PUT, put.SerializeToString(), MEMBER)
                # Store the lease last. If the request were canceled earlier, later requests would
                # renew a lease that has no key.
                self._lease = lease
        except EtcdError as error:
            detach(error)
        except TimeoutError:
            pass
