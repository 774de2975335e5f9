"""A fake API server with what the Kubernetes agent uses: paginated lists, watches and writes.

`tests/compat/deployment/test_kubernetes_convergence.py` runs the same agent against a real API
server.
"""

from __future__ import annotations

import asyncio
import copy
import json
import re
from typing import Any

from aiohttp import web

from tests.support.consul.other_registries import _Fake

__all__ = ("FakeKubernetes",)

_PATH = re.compile(
    r"(/api/v1|/apis/[^/]+/v1)(/namespaces/(?P<ns>[^/]+))?/(?P<kind>[a-z]+)(/(?P<name>[^/]+))?"
)
Object = dict[str, Any]


class FakeKubernetes(_Fake):
    """Stores objects by kind, namespace and name, and sends versioned changes to watches."""

    def __init__(self) -> None:
        super().__init__()
        self.objects: dict[tuple[str, str, str], Object] = {}
        self.namespaces = {"shop"}
        self.version = 100
        self.oldest = 0
        """Watches from before this version fail, as after a compaction."""
        self._events: list[tuple[int, str, str, Object]] = []
        self._change_condition = asyncio.Condition()

    def _route(self, router: web.UrlDispatcher) -> None:
        router.add_route("*", "/{path:.*}", self._handle)

    async def put(self, kind: str, name: str, resource: Object, namespace: str = "shop") -> Object:
        """Creates or replaces an object, like `kubectl apply`."""
        resource = copy.deepcopy(resource)
        resource.setdefault("metadata", {}).update(name=name, namespace=namespace)
        known = (kind, namespace, name) in self.objects
        return await self._record_event("MODIFIED" if known else "ADDED", kind, resource)

    async def delete(self, kind: str, name: str, namespace: str = "shop") -> None:
        """Deletes an object, like `kubectl delete`."""
        await self._record_event("DELETED", kind, self.objects.pop((kind, namespace, name)))

    def named(self, kind: str, namespace: str = "shop") -> dict[str, Object]:
        """Returns all objects of a kind in a namespace."""
        return {
            name: each
            for (k, ns, name), each in self.objects.items()
            if (k, ns) == (kind, namespace)
        }

    async def compact(self) -> None:
        """Terminates all watches with 410 Gone."""
        self.oldest = self.version = self.version + 1
        async with self._change_condition:
            self._change_condition.notify_all()

    async def _record_event(self, what: str, kind: str, resource: Object) -> Object:
        self.version += 1
        resource = copy.deepcopy(resource)
        resource["metadata"]["resourceVersion"] = str(self.version)
        if what != "DELETED":
            metadata = resource["metadata"]
            self.objects[kind, metadata["namespace"], metadata["name"]] = resource
        async with self._change_condition:
            self._events.append((self.version, what, kind, resource))
            self._change_condition.notify_all()
        return resource

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        found = _PATH.fullmatch(request.path)
        assert found is not None, request.path
        kind, namespace, name = found["kind"], found["ns"] or "", found["name"] or ""
        before = self.objects.get((kind, namespace, name))
        if request.method == "GET" and "watch" in request.query:
            return await self._watch(request, kind, namespace)
        if request.method == "GET":
            return self._list(request, kind, namespace)
        if request.method == "POST":
            resource = await request.json()
            name = resource["metadata"]["name"]
            if namespace not in self.namespaces:
                return _error_response(404, f'namespaces "{namespace}" not found')
            if (kind, namespace, name) in self.objects:
                return _error_response(409, f"{kind} {name} already exists")
            return web.json_response(await self._record_event("ADDED", kind, resource), status=201)
        if before is None:
            return _error_response(404, f"{kind} {name} not found")
        if request.method == "DELETE":
            expected = (await request.json())["preconditions"]["resourceVersion"]
            if expected != before["metadata"]["resourceVersion"]:
                return _error_response(409, "precondition failed")
            await self.delete(kind, name, namespace)
            return web.json_response({"status": "Success"})
        resource = await request.json()
        if resource["metadata"].get("resourceVersion") != before["metadata"]["resourceVersion"]:
            return _error_response(409, "the object has been modified")
        return web.json_response(await self._record_event("MODIFIED", kind, resource))

    def _list(self, request: web.Request, kind: str, namespace: str) -> web.Response:
        items = [
            each
            for (k, ns, _), each in sorted(self.objects.items())
            if k == kind and namespace in ("", ns)
        ]
        first = int(request.query.get("continue", 0))
        # Use smaller pages than requested, so that every test paginates.
        end = first + min(int(request.query["limit"]), 2)
        metadata = {"resourceVersion": str(self.version)}
        if end < len(items):
            metadata["continue"] = str(end)
        return web.json_response({"metadata": metadata, "items": items[first:end]})

    async def _watch(self, request: web.Request, kind: str, namespace: str) -> web.StreamResponse:
        seen = int(request.query["resourceVersion"])
        response = web.StreamResponse()
        await response.prepare(request)
        while seen >= self.oldest and not self.unavailable:
            for version, what, of, resource in list(self._events):
                within = namespace in ("", resource["metadata"]["namespace"])
                if version > seen and of == kind and within:
                    await _send(response, {"type": what, "object": resource})
            seen = self.version
            async with self._change_condition:
                while self.version == seen and not self.unavailable:
                    await self._change_condition.wait()
        if not self.unavailable:
            await _send(response, {"type": "ERROR", "object": {"code": 410, "message": "too old"}})
        return response


async def _send(response: web.StreamResponse, event: Object) -> None:
    # Split the line, as the network might.
    line = json.dumps(event).encode() + b"\n"
    await response.write(line[:30])
    await response.write(line[30:])


def _error_response(status: int, message: str) -> web.Response:
    return web.json_response({"kind": "Status", "message": message}, status=status)
