"""Registry write endpoints: registration, deregistration, heartbeats and status overrides."""

from __future__ import annotations

import json
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final, NoReturn

from kvstore.base.audit_notes import note_kind
from kvstore.extensions.ui import representations
from kvstore.extensions.ui.request import ApiRequest, HandlerGroup, reject
from kvstore.extensions.ui.response import UiApiError, respond
from kvstore.frontends.http.response import Response
from kvstore.model.checks.addresses import BadAddressError, split_address
from kvstore.model.fields import ROUTABLE, InstanceName, Status
from kvstore.model.instances import Instance, decode
from kvstore.model.limits import DEFAULT_GRACE_S
from kvstore.model.names import ValidationError, check_instance_id, instance_key
from kvstore.pb import registry_pb2 as pb
from kvstore.registry.catalog_entries import CatalogEntry
from kvstore.registry.ownership import with_token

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
"""Output-only fields, which a client may send back with an instance that it has read."""
_NOT_SETTINGS: Final = {
    "check": "Use `checks` to define health checks.",
    "lease": "Use `ttl_s` or `lasting`.",
    "override": "Use `reported`, or set the status after registering.",
}
"""The output-only fields that look like settings, with remedies. A new instance must not have
them."""
_ZERO_TIMES: Final = (None, "", "0001-01-01T00:00:00Z")
"""What clients send for a time that is not set."""


class RegistrationHandlers(HandlerGroup):
    """Serves the registry's write endpoints."""

    async def register(self, req: ApiRequest) -> Response:
        """POST /services/{service}/instances"""
        service = req.service()
        body = await req.json()
        persistent = body.pop("lasting", False)
        if type(persistent) is not bool:
            reject("`lasting` must be true or false")
        id_ = body.get("id") or ""
        if not isinstance(id_, str):
            reject("id must be a string")
        revision = body.get("revision")
        if revision is not None and (type(revision) is not int or revision < 0):
            reject(f"invalid revision {revision!r:.60}: must be the number that was read")
        if revision and not id_:
            reject("an instance with a revision needs its id", "Remove `revision` to create one.")
        name = InstanceName(*service, check_instance_id(id_) if id_ else "")
        requested = read_instance(body, name)
        if id_ and _was_read(body):
            entry, created = await self._register_copy(requested, body, persistent)
        else:
            entry, created = await self._registry.register(requested, persistent=persistent)
        status = HTTPStatus.CREATED if created else HTTPStatus.OK
        return respond({"created": created, "instance": representations.entry(entry)}, status)

    async def _register_copy(
        self, requested: Instance, body: Mapping[str, Any], persistent: bool
    ) -> tuple[CatalogEntry, bool]:
        """Registers an instance that the client has read, unless that would lose something. Returns
        its entry, and whether it is new."""
        registry, name = self._registry, requested.name

        async def attempt() -> tuple[CatalogEntry, bool]:
            entry = registry.entry(name)
            stored = entry.instance if entry is not None else None
            if body.get("revision"):
                _check_copy(requested, body, entry)
            if not persistent and body.get("ttl_s", stored.ttl_s if stored else None) == 0:
                reject(
                    "invalid ttl_s 0: must be at least 1",
                    'For no heartbeats, send "lasting": true.',
                )
            revision = registry.revision_of(name)
            return await registry.register(
                requested, persistent=persistent, caught_up=True, only_at=revision
            )

        return await registry.change_instance(name, attempt, revives=False)

    async def heartbeat(self, req: ApiRequest) -> Response:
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

    async def deregister(self, req: ApiRequest) -> Response:
        """DELETE /services/{service}/instances/{id}"""
        name = req.instance()
        self._access.permit_change(instance_key(name))
        last = (await self._registry.deregister(name, req.text("reason"))).last
        instance_json = representations.entry(last) if last and last.instance else None
        return respond({"existed": last is not None, "instance": instance_json})

    async def set_status(self, req: ApiRequest) -> Response:
        """POST /services/{service}/instances/{id}/status"""
        name = req.instance()
        self._access.permit_change(instance_key(name))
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
    return bool(body.get("revision")) or body.get("registered_at") not in _ZERO_TIMES


def _conflict(name: InstanceName, cause: str, remedy: str) -> NoReturn:
    raise UiApiError(HTTPStatus.CONFLICT, "conflict", f"cannot register {name}: {cause}", remedy)


def _check_copy(requested: Instance, body: Mapping[str, Any], entry: CatalogEntry | None) -> None:
    """Raises if replacing `entry` with a copy would undo a later change, lose stored data or an
    edit of the copy, or revive an instance that has failed."""
    name = requested.name
    if entry is None:
        _conflict(name, "it is not registered", "Remove `revision` to create it.")
    if body["revision"] != entry.revision:
        _conflict(
            name,
            f"the copy has revision {body['revision']}, but the instance has {entry.revision}",
            "Read it again, or remove `revision` to replace it.",
        )
    if requested.routable and (body.get("silent") or body.get("stale")):
        _conflict(
            name,
            "it had missed its heartbeats when it was read, and registering counts as one",
            "Read it again after it has recovered, or remove `revision` if it is running.",
        )
    if (stored := entry.instance) is None:
        return
    if with_token(stored, "").extra or (entry.lease and not entry.owned):
        _conflict(
            name,
            "it would lose the fields, checks or lease that it has from another API",
            "Change it through the API that registered it, or remove `revision` to replace it.",
        )
    # The results of unchanged cluster-run checks take precedence over `reported`.
    is_checked = bool(stored.checks) and stored.checks == requested.checks
    revives = requested.routable and stored.reported not in ROUTABLE and not is_checked
    if revives and "reported" not in body:
        _conflict(name, f"it reports {stored.reported}", "Send `reported` to keep or change that.")
    if (
        body.get("status") not in (None, "", stored.status, requested.reported)
        or (body.get("override", stored.override) or None) != stored.override
    ):
        reject(
            "status and override cannot be changed in a registration",
            "Use `reported`, or the instance's /status endpoint.",
        )


def read_instance(body: dict[str, Any], name: InstanceName) -> Instance:
    """Parses the instance in a registration request. Raises ValidationError or `UiApiError`."""
    fields = {key: value for key, value in body.items() if key not in _OUTPUT_ONLY}
    if not _was_read(body):
        for field, remedy in _NOT_SETTINGS.items():
            if body.get(field):
                reject(f"{field} cannot be set in a registration", remedy)
        status = body.get("status")
        if status and str(status).upper() != (body.get("reported") or Status.UP):
            reject(f"status {status!r:.60} cannot be set in a registration", "Use `reported`.")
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
