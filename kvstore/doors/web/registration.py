"""Registry write endpoints: registration, deregistration, heartbeats and status overrides."""

from __future__ import annotations

import json
from http import HTTPStatus
from typing import Any, Final

from aiohttp import web

from kvstore.doors.web import shapes
from kvstore.doors.web.request import Ask, Group, refuse
from kvstore.doors.web.response import Problem, respond
from kvstore.model.checks.places import BadPlace, place
from kvstore.model.instances import Instance, Invalid, Status, decode
from kvstore.model.limits import DEFAULT_GRACE_S
from kvstore.model.names import InstanceName, check_instance_id, instance_key
from kvstore.pb import registry_pb2 as pb
from kvstore.registry.rights import permit_key

__all__ = ("Changes", "read_instance")

_HEARTBEAT: Final = "/kvstore.registry.v1.Registry/Heartbeat"
_OF_ANSWERS: Final = frozenset(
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


class Changes(Group):
    """Serves the registry's write endpoints."""

    async def register(self, ask: Ask) -> web.StreamResponse:
        """POST /services/{service}/instances"""
        service = ask.service()
        told = await ask.json()
        lasting = told.pop("lasting", False)
        if type(lasting) is not bool:
            refuse("`lasting` must be true or false")
        id_ = told.get("id") or ""
        if not isinstance(id_, str):
            refuse("id must be a string")
        name = InstanceName(*service, check_instance_id(id_) if id_ else "")
        done = await self._registry.register(read_instance(told, name), lasting=lasting)
        status = HTTPStatus.CREATED if done.created else HTTPStatus.OK
        return respond({"created": done.created, "instance": shapes.entry(done.entry)}, status)

    async def heartbeat(self, ask: Ask) -> web.StreamResponse:
        """PUT /services/{service}/instances/{id}/heartbeat"""
        name = ask.instance()
        request = pb.HeartbeatRequest(instances=[pb.InstanceName(**name._asdict())])
        (ttl_s,) = (await self._calls.call(_HEARTBEAT, request, ask.caller)).ttl_s
        if not ttl_s:
            raise Problem(
                HTTPStatus.NOT_FOUND,
                "not_found",
                f"instance {name} is not registered or does not use heartbeats",
                "Register it again.",
            )
        return respond({"ttl_s": ttl_s})

    async def deregister(self, ask: Ask) -> web.StreamResponse:
        """DELETE /services/{service}/instances/{id}"""
        name = ask.instance()
        permit_key(self._node, instance_key(name))
        last = (await self._registry.deregister(name, ask.text("reason"))).last
        is_one = last is not None and last.instance is not None
        shown = shapes.entry(last) if last is not None and is_one else None
        return respond({"existed": last is not None, "instance": shown})

    async def set_status(self, ask: Ask) -> web.StreamResponse:
        """POST /services/{service}/instances/{id}/status"""
        name = ask.instance()
        permit_key(self._node, instance_key(name))
        told = await ask.texts("status", "reported", "reason")
        if ("status" in told) == ("reported" in told):
            refuse(
                "specify exactly one of status (an operator override) or reported (the instance's "
                "own status)"
            )
        text = told.get("reason", "")
        if "reported" in told:
            entry = await self._registry.report(name, _status(told["reported"], Status), text)
        else:
            status = _status(told["status"], (Status.UP, Status.DRAINING, Status.OUT_OF_SERVICE))
            # UP removes the override, so the instance's reported status applies again.
            override = None if status is Status.UP else status
            entry = await self._registry.override(name, override, text)
        return respond({"instance": shapes.entry(entry)})


def _status(text: str, known: Any) -> Status:
    told = text.strip().upper().replace("-", "_")
    if told not in [str(each) for each in known]:
        refuse(f"invalid status {text!r:.60}: must be one of {', '.join(known)}")
    return Status(told)


def read_instance(told: dict[str, Any], name: InstanceName) -> Instance:
    """Parses the instance in a registration request. Raises Invalid or `Problem`."""
    fields = {key: value for key, value in told.items() if key not in _OF_ANSWERS}
    fields.setdefault("grace_s", DEFAULT_GRACE_S)
    address, ports = fields.get("address"), fields.get("ports")
    if isinstance(address, str) and not (ports or "port" in fields):
        try:  # accept host:port, such as 10.0.0.1:8080
            fields["address"], fields["ports"] = place(address, {})
        except BadPlace as error:
            raise Invalid(str(error)) from None
    instance = decode(json.dumps(fields).encode(), name)
    if instance.extra:
        refuse(f"unknown field {min(instance.extra)!r:.60}")
    return instance
