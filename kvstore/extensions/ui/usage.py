"""The usage endpoint: what namespaces, users, roles and prefixes use, and their limits."""

from __future__ import annotations

from typing import Any, Final

from kvstore.extensions.ui.request import ApiRequest, HandlerGroup
from kvstore.extensions.ui.response import json_list, json_text, respond_json
from kvstore.frontends.http.response import Response
from kvstore.pb import quotas_pb2 as pb

_GET_USAGE: Final = "/kvstore.quotas.v1.Quotas/GetUsage"
_OF_KEYS: Final = ("bytes", "keys", "instances")
_OF_USERS: Final = ("leases", "watches", "rate")
_RESOURCES: Final = {
    "prefix": _OF_KEYS,
    "namespace": _OF_KEYS + _OF_USERS,
    "user": _OF_USERS,
    "role": _OF_USERS,
}


class UsageHandlers(HandlerGroup):
    """Serves GET /usage."""

    async def usage(self, req: ApiRequest) -> Response:
        """Returns the usage that the client may see, as the RPC decides."""
        response = await self._calls.call(_GET_USAGE, pb.GetUsageRequest(), req.caller)
        rows = await json_list(response.usage, _usage_json)
        missing = json_text(list(response.missing_members))
        return respond_json(f'{{"usage":{rows},"missing_members":{missing}}}'.encode())


def _usage_json(row: pb.Usage) -> dict[str, Any]:
    kind = pb.Subject.Kind.Name(row.subject.kind).lower()
    return {
        "kind": kind,
        "name": row.subject.name.decode(errors="backslashreplace"),
        "limits": {field.name: limit for field, limit in row.limits.ListFields()},
        "used": {name: getattr(row, name) for name in _RESOURCES[kind]},
        "on_one_member": {"watches": row.member_watches, "rate": row.member_rate},
        "unused_leases": row.unused_leases,
        "delayed": row.delayed,
        "rejected": row.rejected,
        "is_counting": row.is_counting,
    }
