"""Registry write endpoints: registration, deregistration, heartbeats and status overrides."""

from __future__ import annotations

import json
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final

from aiohttp import web

from kvstore.base.audit_notes import note_kind
from kvstore.errors import Code, EtcdError
from kvstore.extensions.ui import representations
from kvstore.extensions.ui.request import ApiRequest, HandlerGroup, reject
from kvstore.extensions.ui.response import UiApiError, respond
from kvstore.model.checks.interface import BadAddressError, split_address
from kvstore.model.instances import Instance, Status, ValidationError, decode
from kvstore.model.interface import DEFAULT_GRACE_S, InstanceName, check_instance_id, instance_key
from kvstore.pb import registry_pb2 as pb
from kvstore.registry.interface import PRINCIPAL, CatalogEntry, permit_key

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
"""Output-only fields. They are ignored in an instance that a client has read and sends back."""
_NOT_SETTINGS: Final = {
    "check": "Use `checks` to define health checks.",
    "lease": "Use `ttl_s` or `lasting`.",
    "override": "Use `reported`, or set the status after registering.",
}
"""The output-only fields that look like settings, with remedies. A new instance must not have
them."""


class RegistrationHandlers(HandlerGroup):
    """Serves the registry's write endpoints."""

    async def register(self, req: ApiRequest) -> web.StreamResponse:
        """POST /services/{service}/instances"""
        service = req.service()
        body = await req.json()
        persistent = _pop_persistent(body)
        id_ = body.get("id") or ""
        if not isinstance(id_, str):
            reject("id must be a string")
        name = InstanceName(*service, check_instance_id(id_) if id_ else "")
        requested = read_instance(body, name)
        if id_ and _was_read(body):
            entry, created = await self._edit(requested, body.get("revision"), persistent)
        else:
            entry, created = await self._registry.register(requested, persistent=persistent)
        status = HTTPStatus.CREATED if created else HTTPStatus.OK
        return respond({"created": created, "instance": representations.entry(entry)}, status)

    async def _edit(
        self, requested: Instance, read_at: object, persistent: bool
    ) -> tuple[CatalogEntry, bool]:
        """Registers an instance that was read at revision `read_at`. Returns its entry, and whether
        it is new."""
        registry, name = self._registry, requested.name

        async def attempt() -> tuple[CatalogEntry, bool]:
            extra = _retained_extra(requested, registry.catalog.entry(name), read_at)
            return await registry.register(
                requested._replace(extra=extra),
                persistent=persistent,
                portless=bool(extra),
                caught_up=True,
                only_at=registry.catalog.revision_of(name),
            )

        with registry.keeping_alive((), (name,), PRINCIPAL.get(), requested.reported is Status.UP):
            await registry.catch_up()
            permit_key(self._node, instance_key(name))
            return await registry.writes.run((instance_key(name),), attempt)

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
        instance_json = representations.entry(last) if last and last.instance else None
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


def _was_read(body: Mapping[str, Any]) -> bool:
    """Returns whether a registration is an instance that the client has read and sends back."""
    return "revision" in body or "registered_at" in body


def _pop_persistent(body: dict[str, Any]) -> bool:
    """Removes `lasting` from a registration, and returns whether the instance is persistent.

    Responses have no `lasting`: a persistent instance has a TTL of 0 and no lease. In a new
    instance, 0 selects the default TTL, as in gRPC.
    """
    has_no_ttl = body.get("ttl_s") == 0 and _was_read(body)
    persistent = body.pop("lasting", has_no_ttl and not body.get("lease"))
    if type(persistent) is not bool:
        reject("`lasting` must be true or false")
    if has_no_ttl and not persistent:
        reject("invalid ttl_s 0: must be at least 1", 'For no heartbeats, send "lasting": true.')
    return persistent


def _retained_extra(
    requested: Instance, entry: CatalogEntry | None, read_at: object
) -> Mapping[str, Any]:
    """Returns what other APIs have stored in an edited instance, which responses omit. It describes
    one endpoint, so it is obsolete if the address or ports change."""
    if entry is None or (stored := entry.instance) is None:
        return {}
    if (stored.address, stored.ports) != (requested.address, requested.ports):
        return {}
    if stored.extra and stored.reported is not requested.reported and read_at != entry.revision:
        # The other API would not report the status again until it changes.
        raise EtcdError(
            Code.FAILED_PRECONDITION,
            f"cannot update {stored.name}: it has changed and now reports {stored.reported}; read "
            "it again",
        )
    return stored.extra


def read_instance(body: dict[str, Any], name: InstanceName) -> Instance:
    """Parses the instance in a registration request. Raises ValidationError or `UiApiError`."""
    fields = {key: value for key, value in body.items() if key not in _OUTPUT_ONLY}
    if not _was_read(body):
        for field, remedy in _NOT_SETTINGS.items():
            if body.get(field):
                reject(f"{field} cannot be set in a registration", remedy)
        if body.get("status") and fields.setdefault("reported", body["status"]) != body["status"]:
            reject("status and reported differ", "Send only `reported`.")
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
