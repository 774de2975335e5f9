"""Read-only API gateway endpoints: clients and their API keys, usage plans and usage."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from kvstore.doors.web.request import Ask, Group
from kvstore.doors.web.response import respond
from kvstore.mesh.plans.records import client_shape, plan_shape, usage_shape
from kvstore.pb import gateway_pb2 as pb

__all__ = ("Gateway",)

_SERVICE: Final = "/kvstore.gateway.v1.Gateway/"


class Gateway(Group):
    """Serves the data that `kvstore gateway key list`, `plan list` and `usage` print."""

    async def gateway_keys(self, ask: Ask) -> web.StreamResponse:
        """GET /gateway/keys"""
        answer = await self._calls.call(f"{_SERVICE}ListKeys", pb.ListKeysRequest(), ask.caller)
        return respond({"keys": [client_shape(each) for each in answer.clients]})

    async def gateway_plans(self, ask: Ask) -> web.StreamResponse:
        """GET /gateway/plans"""
        answer = await self._calls.call(f"{_SERVICE}ListPlans", pb.ListPlansRequest(), ask.caller)
        return respond({"plans": [plan_shape(each) for each in answer.plans]})

    async def gateway_usage(self, ask: Ask) -> web.StreamResponse:
        """GET /gateway/usage"""
        by_hour = ask.text("by") == "hour"
        request = pb.GetUsageRequest(
            client=ask.text("client"), by_hour=by_hour, days=ask.number("days")
        )
        answer = await self._calls.call(f"{_SERVICE}GetUsage", request, ask.caller)
        usage = [usage_shape(each, by_hour=by_hour) for each in answer.usage]
        return respond({"usage": usage, "more": answer.more})
