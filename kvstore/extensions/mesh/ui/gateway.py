"""Read-only API gateway endpoints: clients and their API keys, usage plans and usage."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from kvstore.extensions.mesh.quotas.records import client_json, plan_json, usage_json
from kvstore.extensions.ui.request import ApiRequest, HandlerGroup
from kvstore.extensions.ui.response import respond
from kvstore.pb import gateway_pb2 as pb

_SERVICE: Final = "/kvstore.gateway.v1.Gateway/"


class GatewayHandlers(HandlerGroup):
    """Serves the data that `kvstore gateway key list`, `plan list` and `usage` print."""

    async def gateway_keys(self, req: ApiRequest) -> web.StreamResponse:
        """GET /gateway/keys"""
        response = await self._calls.call(f"{_SERVICE}ListKeys", pb.ListKeysRequest(), req.caller)
        return respond({"keys": [client_json(each) for each in response.clients]})

    async def gateway_plans(self, req: ApiRequest) -> web.StreamResponse:
        """GET /gateway/plans"""
        response = await self._calls.call(f"{_SERVICE}ListPlans", pb.ListPlansRequest(), req.caller)
        return respond({"plans": [plan_json(each) for each in response.plans]})

    async def gateway_usage(self, req: ApiRequest) -> web.StreamResponse:
        """GET /gateway/usage"""
        by_hour = req.text("by") == "hour"
        request = pb.GetUsageRequest(
            client=req.text("client"), by_hour=by_hour, days=req.number("days")
        )
        response = await self._calls.call(f"{_SERVICE}GetUsage", request, req.caller)
        usage = [usage_json(each, by_hour=by_hour) for each in response.usage]
        return respond({"usage": usage, "more": response.more})
