"""The mesh's read-only endpoints of the HTTP API: traffic, resources, proxies and API keys."""

from __future__ import annotations

from typing import Any, Final

from kvstore.api.context import ExtensionContext
from kvstore.base.timestamps import format_time
from kvstore.extensions.mesh.proxies import Proxy
from kvstore.extensions.mesh.quotas.names import CLIENT_CHARS_MAX
from kvstore.extensions.mesh.quotas.records import USAGE_DAYS, client_json, plan_json, usage_json
from kvstore.extensions.mesh.services.proxy_status import ProxyCollector, may_see_proxy
from kvstore.extensions.mesh.status.summary import with_status
from kvstore.extensions.mesh.traffic_stats import edge_json, edges_of
from kvstore.extensions.ui.request import ANY_NAMESPACE, ApiRequest, ApiRoute, HandlerGroup, Param
from kvstore.extensions.ui.response import respond
from kvstore.extensions.ui.schemas import (
    ANY_OBJECT,
    AT_REVISION,
    FLAG,
    STRINGS,
    list_of,
    object_of,
    string_up_to,
    with_fields,
)
from kvstore.frontends.grpc.in_process import InProcessCalls
from kvstore.frontends.http.response import Response
from kvstore.pb import gateway_pb2
from kvstore.pb import mesh_pb2 as pb

_GET: Final = "/kvstore.mesh.v1.Mesh/Get"
_TRAFFIC: Final = "/kvstore.mesh.v1.Mesh/GetTraffic"

CLIENT: Final = string_up_to(
    CLIENT_CHARS_MAX, pattern="^([A-Za-z0-9]([A-Za-z0-9._@+-]*[A-Za-z0-9])?)?$"
)
CALLS: Final = with_fields(AT_REVISION, calls=list_of(ANY_OBJECT))
POLICIES: Final = with_fields(
    AT_REVISION, policies=list_of(ANY_OBJECT), invalid=list_of(ANY_OBJECT)
)
PROXIES: Final = with_fields(AT_REVISION, proxies=list_of(ANY_OBJECT), silent_members=STRINGS)
CLIENTS: Final = object_of(keys=list_of(ANY_OBJECT))
PLANS: Final = object_of(plans=list_of(ANY_OBJECT))
USAGE: Final = object_of(usage=list_of(ANY_OBJECT), more=FLAG)


class MeshHandlers(HandlerGroup):
    """Serves the /mesh endpoints."""

    routes = (
        ApiRoute(
            "mesh_calls",
            "GET",
            "/mesh/calls",
            "Get request rate, latency and errors between services. Sidecars report only while "
            "this endpoint is being polled.",
            CALLS,
            (ANY_NAMESPACE,),
        ),
        ApiRoute(
            "mesh_policies",
            "GET",
            "/mesh/policies",
            "List the applied mesh resources, including the status of Gateway API resources, and "
            "those whose stored value is invalid.",
            POLICIES,
            (ANY_NAMESPACE,),
        ),
        ApiRoute(
            "mesh_proxies",
            "GET",
            "/mesh/proxies",
            "List the connected proxies and any configuration that they rejected.",
            PROXIES,
        ),
    )

    def __init__(self, context: ExtensionContext, calls: InProcessCalls) -> None:
        super().__init__(context, calls)
        self._proxies = self._member.shared(ProxyCollector)

    async def mesh_calls(self, req: ApiRequest) -> Response:
        """GET /mesh/calls"""
        request = pb.TrafficRequest(namespace=req.text("namespace"))
        response = await self._calls.call(_TRAFFIC, request, req.caller)
        calls = [edge_json(each) for each in edges_of(response.reports)]
        return respond({"revision": self._store.revision, "calls": calls})

    async def mesh_policies(self, req: ApiRequest) -> Response:
        """GET /mesh/policies"""
        request = pb.GetRequest(namespace=req.text("namespace"), with_status=True)
        response = await self._calls.call(_GET, request, req.caller)
        policies = [
            with_status(each.value, each.generation, each.status)
            for each in response.documents
            if not each.problem
        ]
        invalid = [_invalid(each) for each in response.documents if each.problem]
        return respond({"revision": response.revision, "policies": policies, "invalid": invalid})

    async def mesh_proxies(self, req: ApiRequest) -> Response:
        """GET /mesh/proxies"""
        proxies, unresponsive = await self._proxies.collect() if self._proxies else ([], [])
        permissions = self._access.current_permissions()
        return respond(
            {
                "revision": self._store.revision,
                "proxies": [_proxy(each) for each in proxies if may_see_proxy(permissions, each)],
                "silent_members": [f"{each:x}" for each in unresponsive],
            }
        )


def _invalid(document: pb.Document) -> dict[str, str]:
    name = document.name
    return {
        "kind": name.kind,
        "namespace": name.namespace,
        "name": name.name,
        "problem": document.problem,
    }


def _proxy(proxy: Proxy) -> dict[str, Any]:
    return {
        "id": proxy.name,
        "agent": proxy.agent,
        "peer": proxy.peer,
        "user": proxy.user,
        "since": format_time(proxy.since_ms),
        "revision": proxy.revision,
        "refused": [
            {"kind": each.kind, "name": each.name, "document": document, "text": each.text}
            for each in proxy.refused
            for document in each.documents or ("",)
        ],
    }


_SERVICE: Final = "/kvstore.gateway.v1.Gateway/"


class GatewayHandlers(HandlerGroup):
    """Serves the data that `kvstore gateway key list`, `plan list` and `usage` print."""

    routes = (
        ApiRoute(
            "gateway_keys",
            "GET",
            "/gateway/keys",
            "List the gateway's clients with their usage plans and the age of their API keys.",
            CLIENTS,
        ),
        ApiRoute(
            "gateway_plans",
            "GET",
            "/gateway/plans",
            "List the usage plans and their quotas.",
            PLANS,
        ),
        ApiRoute(
            "gateway_usage",
            "GET",
            "/gateway/usage",
            "Get request counts per client, newest first. Times are in UTC.",
            USAGE,
            (
                Param("client", "Return only this client's usage.", form=CLIENT),
                Param("by", "Aggregation period.", "day", choices=("day", "hour")),
                Param("days", "Number of days to include.", USAGE_DAYS, USAGE_DAYS),
            ),
        ),
    )

    async def gateway_keys(self, req: ApiRequest) -> Response:
        """GET /gateway/keys"""
        response = await self._calls.call(
            f"{_SERVICE}ListKeys", gateway_pb2.ListKeysRequest(), req.caller
        )
        return respond({"keys": [client_json(each) for each in response.clients]})

    async def gateway_plans(self, req: ApiRequest) -> Response:
        """GET /gateway/plans"""
        response = await self._calls.call(
            f"{_SERVICE}ListPlans", gateway_pb2.ListPlansRequest(), req.caller
        )
        return respond({"plans": [plan_json(each) for each in response.plans]})

    async def gateway_usage(self, req: ApiRequest) -> Response:
        """GET /gateway/usage"""
        by_hour = req.text("by") == "hour"
        request = gateway_pb2.GetUsageRequest(
            client=req.text("client"), by_hour=by_hour, days=req.number("days")
        )
        response = await self._calls.call(f"{_SERVICE}GetUsage", request, req.caller)
        usage = [usage_json(each, by_hour=by_hour) for each in response.usage]
        return respond({"usage": usage, "more": response.more})


HANDLERS: Final = (MeshHandlers, GatewayHandlers)
