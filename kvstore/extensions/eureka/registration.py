"""Eureka write endpoints: register, renew, cancel, status overrides and metadata."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus

from kvstore.api.context import ExtensionContext
from kvstore.base.audit_notes import note_kind
from kvstore.extensions.eureka.model import (
    app_of,
    dirty_ms,
    to_eureka,
    with_metadata,
)
from kvstore.extensions.eureka.request import EurekaRequest, instance_name
from kvstore.extensions.eureka.response import NO_CONTENT, RawBodyError, empty, respond
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.bodies import BodyTooLargeError
from kvstore.frontends.http.response import Response
from kvstore.model.addresses import is_wildcard, wildcard_message
from kvstore.model.fields import InstanceName, Status
from kvstore.model.instances import Instance, Reason, check
from kvstore.model.names import ValidationError, instance_key
from kvstore.registry.authorization import note_instance
from kvstore.registry.lifecycle import after_override, after_report


class WriteEndpoints:
    """Handlers of the write endpoints."""

    def __init__(self, context: ExtensionContext) -> None:
        self._store = context.store
        self._registry = context.registry
        self._access = context.access

    async def register(self, req: EurekaRequest, app: str) -> Response:
        """POST apps/APP"""
        requested = await req.instance()
        if app.upper() != app_of(requested):
            text = f"Mismatched appName, expecting {app.upper()} but was {app_of(requested)}"
            raise RawBodyError(HTTPStatus.BAD_REQUEST, text)
        host = requested.extra["eureka"].get("hostName", "")  # Eureka clients connect to this
        if is_wildcard(host):
            raise ApiError(HTTPStatus.BAD_REQUEST, wildcard_message(host))
        name = requested.name

        async def attempt() -> None:
            revision = self._registry.revision_of(name)
            if _is_outdated(requested, self._stored(name)):
                permitted = await self._authorize(name)
                if await self._registry.heartbeat(name, permitted=permitted):
                    return
            await self._registry.register(
                requested, portless=True, caught_up=True, only_at=revision
            )

        revives = requested.reported is Status.UP
        await self._registry.change_instance(name, attempt, revives=revives)
        return empty(NO_CONTENT)

    async def reports_health(self, req: EurekaRequest) -> bool:
        """Returns whether a registration changes the status of an existing instance, which is how
        clients report their health, or is one without which its heartbeats would fail."""
        try:
            requested = await req.instance()
        except ApiError, BodyTooLargeError, ValidationError:
            return False
        stored = self._stored(requested.name)
        if stored is None:
            return False
        timestamp = requested.extra["eureka"].get("lastDirtyTimestamp")
        client_dirty_ms = None if timestamp is None else int(timestamp)
        return requested.reported is not stored.reported or _must_register(stored, client_dirty_ms)

    async def renew(self, req: EurekaRequest, app: str, id_: str) -> Response:
        """PUT apps/APP/ID: a heartbeat, which writes nothing to the store.

        A 404 makes the client register again. It is returned if the instance is unknown or the
        client has newer state. Its body must be empty: Netflix's client parses any body as an
        instance, and never registers again after a parse failure.
        """
        note_kind(None)
        name = instance_name(app, id_)
        client_dirty_ms = req.dirty_ms
        permitted = await self._authorize(name, client_dirty_ms)
        instance = self._stored(name)
        if instance is not None and _must_register(instance, client_dirty_ms):
            # The client may have just registered through another member.
            await self._catch_up(name)
            instance = self._stored(name)
        if instance is not None:
            if _must_register(instance, client_dirty_ms):
                return empty(HTTPStatus.NOT_FOUND)
            if (
                req.is_replication
                and client_dirty_ms is not None
                and client_dirty_ms < dirty_ms(instance)
            ):
                return _conflict(req, instance)
        is_renewed = await self._registry.heartbeat(name, permitted=permitted)
        return empty(HTTPStatus.OK if is_renewed else HTTPStatus.NOT_FOUND)

    async def _catch_up(self, name: InstanceName) -> None:
        """Waits for every committed change. The client sends no heartbeat in the meantime, so the
        instance is kept alive."""
        with self._registry.keeping_alive(name, revives=False):
            await self._registry.catch_up_for_write()

    def _stored(self, name: InstanceName) -> Instance | None:
        entry = self._registry.entry(name)
        return entry.instance if entry is not None else None

    async def _authorize(self, name: InstanceName, client_dirty_ms: int | None = None) -> bool:
        """Raises unless the client may modify the instance. Returns False if permissions are not
        enforced.

        A heartbeat does not go through the log, so this is its only permission check.
        """
        note_instance(name)
        if not self._access.enabled:
            return False
        stored = self._stored(name)
        revives = stored is None or not _must_register(stored, client_dirty_ms)
        with self._registry.keeping_alive(name, revives=revives):
            await self._store.linearize()
        self._access.permit_change(instance_key(name))
        return True

    async def cancel(self, _req: EurekaRequest, app: str, id_: str) -> Response:
        """DELETE apps/APP/ID"""
        done = await self._registry.deregister(instance_name(app, id_))
        if done.last is None:
            raise ApiError(HTTPStatus.NOT_FOUND, f"{app.upper()}/{id_} is not registered")
        return empty()

    async def override(self, req: EurekaRequest, app: str, id_: str) -> Response:
        """PUT apps/APP/ID/status?value=OUT_OF_SERVICE"""
        status = req.status()
        if status is None:
            raise ApiError(HTTPStatus.BAD_REQUEST, "missing query parameter: value")
        name = instance_name(app, id_)
        if status is Status.UP:
            await self._registry.update(name, _in_service)
        else:
            await self._registry.override(name, status)
        return empty()

    async def release(self, req: EurekaRequest, app: str, id_: str) -> Response:
        """DELETE apps/APP/ID/status

        Without a `value`, the status becomes UNKNOWN until the client registers again, which it
        does after its next heartbeat. An instance registered through another API would never do
        that, so it retains its own status.
        """
        name = instance_name(app, id_)
        hint = req.status()
        await self._catch_up(name)
        instance = self._stored(name)
        if instance is not None and instance.override is not None:
            if hint is None and "eureka" in instance.extra:
                hint = Status.UNKNOWN
            if hint is not None:
                await self._registry.report(name, hint)
        with self._registry.keeping_alive(name, revives=False):
            await self._registry.override(name, None)
        return empty()

    async def annotate(self, req: EurekaRequest, app: str, id_: str) -> Response:
        """PUT apps/APP/ID/metadata?rack=r2"""
        more = dict(req.request.query)
        await self._registry.update(
            instance_name(app, id_), lambda instance, now_ms: _annotated(instance, more, now_ms)
        )
        return empty()


def _is_outdated(requested: Instance, stored: Instance | None) -> bool:
    """Returns whether a registration is older than the stored state.

    A different address means a different process, whose clock may be behind, so it is never
    outdated.
    """
    timestamp = requested.extra["eureka"].get("lastDirtyTimestamp")
    if timestamp is None or stored is None or "eureka" not in stored.extra:
        return False
    if requested.address != stored.address:
        return False
    return int(timestamp) < dirty_ms(stored)


def _must_register(instance: Instance, client_dirty_ms: int | None) -> bool:
    """Returns whether the client must register again because the stored state is outdated or
    UNKNOWN."""
    if client_dirty_ms is not None and client_dirty_ms > dirty_ms(instance):
        return True
    return instance.reported is Status.UNKNOWN and instance.override is None


def _conflict(req: EurekaRequest, instance: Instance) -> Response:
    """Builds the 409 response that gives a replicating server the newer state."""
    output_format = req.variant.output_format
    start, end = output_format.instance_envelope
    body = start + output_format.instance(to_eureka(instance)) + end
    return respond(output_format, body, status=HTTPStatus.CONFLICT)


def _in_service(instance: Instance, now_ms: int) -> Instance:
    """Puts an instance back in service. As in Eureka, a later DOWN or STARTING report takes
    effect."""
    if instance.reported in (Status.OUT_OF_SERVICE, Status.UNKNOWN):
        instance = after_report(instance, Status.UP, "", now_ms)
    return after_override(instance, None, "", now_ms)


def _annotated(instance: Instance, more: Mapping[str, str], now_ms: int) -> Instance:
    after = with_metadata(instance, more)
    if after == instance:
        return instance
    check(after, instance)
    return after.changed(Reason("updated", "metadata changed"), now_ms)
