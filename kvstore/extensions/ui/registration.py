"""Registry write endpoints: registration, deregistration, heartbeats and status overrides."""

from __future__ import annotations

import json
from http import HTTPStatus
from typing import Any, Final

from aiohttp import web

from kvstore.base.audit_notes import note_kind
from kvstore.extensions.ui import representations
from kvstore.extensions.ui.request import ApiRequest, HandlerGroup, reject
from kvstore.extensions.ui.response import UiApiError, respond
from kvstore.model.checks.interface import BadAddressError, split_address
from kvstore.model.instances import Instance, Status, ValidationError, decode
from kvstore.model.interface import DEFAULT_GRACE_S, InstanceName, check_instance_id, instance_key
from kvstore.pb import registry_pb2 as pb
from kvstore.registry.interface import permit_key

_HEARTBEAT: Final = "/kvstore.registry.v1.Registry/Heartbeat"
_OUTPUT_ONLY: Final = frozenset(
    (
        "changed_at",
        "check",
        "lease",
        "override",
        "reason",
        "registered_at",
        "revision",
        "routable",
        "silent",
        "stale",
        "status",
        "why",
    )
)
"""Output-only fields. They are ignored in requests, so a client can send back an instance that it
read."""


class RegistrationHandlers(HandlerGroup):
    """Serves the registry's write endpoints."""

    async def register(self, req: ApiRequest) -> web.StreamResponse:
        """POST /services/{service}/instances"""
        service = req.service()
        body = await req.json()
        persistent = body.pop("lasting", False)
        if type(persistent) is not bool:
            reject("`lasting` must be true or false")
        id_ = body.get("id") or ""
        if not isinstance(id_, str):
            reject("id must be a string")
        name = InstanceName(*service, check_instance_id(id_) if id_ else "")
        done = await self._registry.register(read_instance(body, name), persistent=persistent)
        status = HTTPStatus.CREATED if done.created else HTTPStatus.OK
        return respond(
            {"created": done.created, "instance": representations.entry(done.entry)}, status
        )

    async def heartbeat(self, req: ApiRequest) -> web.StreamResponse:
        """PUT /services/{service}/instances/{id}/heartbeat"""
        note_kind(None)
        name = req.instance()
        request = pb.HeartbeatRequest(instances=[pb.InstanceName(**name._asdict())])
        (ttl_s,) = (await self._calls.call(_HEARTBEAT, request, req.caller)).ttl_s
        if not ttl_s:
            raise UiApiError(
                HTTPStatus.NOT_FOUND,
                "not_found",
                f"instance {name} is not registered or does not use heartbeats",
                "Register it again.",
            )
        return respond({"ttl_s": ttl_s})

    async def deregister(self, req: ApiRequest) -> web.StreamResponse:
        """DELETE /services/{service}/instances/{id}"""
        name = req.instance()
        permit_key(self._node, instance_key(name))
        last = (await self._registry.deregister(name, req.text("reason"))).last
        is_instance = last is not None and last.instance is not None
        instance_json = representations.entry(last) if last is not None and is_instance else None
        return respond({"existed": last is not None, "instance": instance_json})

    async def set_status(self, req: ApiRequest) -> web.StreamResponse:
        """POST /services/{service}/instances/{id}/status"""
        name = req.instance()
        permit_key(self._node, instance_key(name))
        body = await req.string_fields("status", "reported", "reason", "expected")
        if ("status" in body) == ("reported" in body):
            reject(
                "specify exactly one of status (an operator override) or reported (the instance's "
                "own status)"
            )
        if "expected" in body and "reported" in body:
            reject("expected applies only to an operator override; remove it, or specify status")
        text = body.get("reason", "")
        if "reported" in body:
            entry = await self._registry.report(name, _status(body["reported"], Status), text)
        else:
            status = _status(body["status"], (Status.UP, Status.DRAINING, Status.OUT_OF_SERVICE))
            # UP removes the override, so the instance's reported status applies again.
            override = None if status is Status.UP else status
            entry = await self._registry.override(name, override, text, body.get("expected"))
        return respond({"instance": representations.entry(entry)})


def _status(text: str, allowed: Any) -> Status:
    normalized = text.strip().upper().replace("-", "_")
    if normalized not in [str(each) for each in allowed]:
        reject(f"invalid status {text!r:.60}: must be one of {', '.join(allowed)}")
    return Status(normalized)


def read_instance(body: dict[str, Any], name: InstanceName) -> Instance:
    """Parses the instance in a registration request. Raises ValidationError or `UiApiError`."""
    fields = {key: value for key, value in body.items() if key not in _OUTPUT_ONLY}
    fields.setdefault("grace_s", DEFAULT_GRACE_S)
    address, ports = fields.get("address"), fields.get("ports")
    if isinstance(address, str) and not (ports or "port" in fields):
        try:  # accept host:port, such as 10.0.0.1:8080
            fields["address"], fields["ports"] = split_address(address, {})
        except BadAddressError as error:
            raise ValidationError(str(error)) from None
    instance = decode(json.dumps(fields).encode(), name)
    if instance.extra:
        reject(f"unknown field {min(instance.extra)!r:.60}")
    return instance
