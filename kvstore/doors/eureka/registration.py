"""Eureka write endpoints: register, renew, cancel, status overrides and metadata."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus

from aiohttp import web

from kvstore.doors.eureka.request import Ask, instance_name
from kvstore.doors.eureka.response import NO_CONTENT, WholeText, empty, respond
from kvstore.doors.http.door import Refusal
from kvstore.doors.http.surroundings import Surroundings
from kvstore.model.addresses import is_wildcard, wildcard_message
from kvstore.model.eureka import (
    app_of,
    dirty_ms,
    to_eureka,
)
from kvstore.model.instances import Instance, Reason, Status, check
from kvstore.model.names import InstanceName, instance_key
from kvstore.registry.lifecycle import after_override, after_report
from kvstore.registry.rights import ASKER, permit_key

__all__ = ("Changes",)


class Changes:
    """Handlers of the write endpoints."""

    def __init__(self, surroundings: Surroundings) -> None:
        self._node = surroundings.node
        self._registry = surroundings.registry
        self._callers = surroundings.callers

    async def register(self, ask: Ask, app: str) -> web.StreamResponse:
        """POST apps/APP"""
        wanted = await ask.instance()
        if app.upper() != app_of(wanted):
            text = f"Mismatched appName, expecting {app.upper()} but was {app_of(wanted)}"
            raise WholeText(HTTPStatus.BAD_REQUEST, text)
        host = wanted.extra["eureka"].get("hostName", "")  # Eureka clients connect to this
        if is_wildcard(host):
            raise Refusal(HTTPStatus.BAD_REQUEST, wildcard_message(host))
        name = wanted.name
        if _is_outdated(wanted, self._known(name)) and await self._beat(
            name, await self._may(name)
        ):
            return empty(NO_CONTENT)
        await self._registry.register(wanted, portless=True)
        return empty(NO_CONTENT)

    async def renew(self, ask: Ask, app: str, id_: str) -> web.StreamResponse:
        """PUT apps/APP/ID: a heartbeat, which writes nothing to the store.

        A 404 makes the client register again. It is returned if the instance is unknown or the
        client has newer state. Its body must be empty: Netflix's client parses any body as an
        instance, and never registers again after a parse failure.
        """
        name = instance_name(app, id_)
        told_ms = ask.dirty_ms
        permitted = await self._may(name)
        instance = self._known(name)
        if instance is not None and _must_register(instance, told_ms):
            # The client may have just registered through another member.
            await self._registry.catalog.catch_up()
            instance = self._known(name)
        if instance is not None:
            if _must_register(instance, told_ms):
                return empty(HTTPStatus.NOT_FOUND)
            if ask.is_replication and told_ms is not None and told_ms < dirty_ms(instance):
                return await _conflict(ask, instance)
        return empty(HTTPStatus.OK if await self._beat(name, permitted) else HTTPStatus.NOT_FOUND)

    def _known(self, name: InstanceName) -> Instance | None:
        entry = self._registry.catalog.entry(name)
        return entry.instance if entry is not None else None

    async def _may(self, name: InstanceName) -> bool:
        """Raises unless the client may modify the instance. Returns False if permissions are not
        enforced.

        A heartbeat does not go through the log, so this is its only permission check.
        """
        if not self._callers.matter:
            return False
        with self._registry.keeping_alive((), (name,), ASKER.get()):
            await self._node.linearize()
        permit_key(self._node, instance_key(name))
        return True

    async def _beat(self, name: InstanceName, permitted: bool) -> bool:
        """Sends a heartbeat. Returns False if the instance does not exist or has no TTL."""
        (ttl_s,) = await self._registry.heartbeat((), (name,), permitted)
        return ttl_s > 0

    async def cancel(self, _ask: Ask, app: str, id_: str) -> web.StreamResponse:
        """DELETE apps/APP/ID"""
        done = await self._registry.deregister(instance_name(app, id_))
        if done.last is None:
            raise _unknown(app, id_)
        return empty()

    async def override(self, ask: Ask, app: str, id_: str) -> web.StreamResponse:
        """PUT apps/APP/ID/status?value=OUT_OF_SERVICE"""
        status = ask.status()
        if status is None:
            raise Refusal(HTTPStatus.BAD_REQUEST, "missing query parameter: value")
        name = instance_name(app, id_)
        if status is Status.UP:
            await self._registry.amend(name, _in_service)
        else:
            await self._registry.override(name, status)
        return empty()

    async def release(self, ask: Ask, app: str, id_: str) -> web.StreamResponse:
        """DELETE apps/APP/ID/status

        Without a `value`, the status becomes UNKNOWN until the client registers again, which it
        does after its next heartbeat. An instance registered through another API would never do
        that, so it retains its own status.
        """
        name = instance_name(app, id_)
        hint = ask.status()
        instance = self._known(name)
        if instance is not None and instance.override is not None:
            if hint is None and "eureka" in instance.extra:
                hint = Status.UNKNOWN
            if hint is not None:
                await self._registry.report(name, hint)
        await self._registry.override(name, None)
        return empty()

    async def annotate(self, ask: Ask, app: str, id_: str) -> web.StreamResponse:
        """PUT apps/APP/ID/metadata?rack=r2"""
        more = dict(ask.request.query)
        await self._registry.amend(
            instance_name(app, id_), lambda instance, now_ms: _with_metadata(instance, more, now_ms)
        )
        return empty()


def _is_outdated(wanted: Instance, known: Instance | None) -> bool:
    """Returns whether a registration is older than the stored state.

    A different address means a different process, whose clock may be behind, so it is never
    outdated.
    """
    told = wanted.extra["eureka"].get("lastDirtyTimestamp")
    if told is None or known is None or "eureka" not in known.extra:
        return False
    if wanted.address != known.address:
        return False
    return int(told) < dirty_ms(known)


def _must_register(instance: Instance, told_ms: int | None) -> bool:
    """Returns whether the client must register again because the stored state is outdated or
    UNKNOWN."""
    if told_ms is not None and told_ms > dirty_ms(instance):
        return True
    return instance.reported is Status.UNKNOWN and instance.override is None


async def _conflict(ask: Ask, instance: Instance) -> web.StreamResponse:
    """Builds the 409 response that gives a replicating server the newer state."""
    form = ask.wanted.form
    start, end = form.around_instance
    body = start + form.instance(to_eureka(instance)) + end
    response = await respond(ask.request, form, body)
    response.set_status(HTTPStatus.CONFLICT)
    return response


def _in_service(instance: Instance, now_ms: int) -> Instance:
    """Puts an instance back in service. As in Eureka, a later DOWN or STARTING report takes
    effect."""
    if instance.reported in (Status.OUT_OF_SERVICE, Status.UNKNOWN):
        instance = after_report(instance, Status.UP, "", now_ms)
    return after_override(instance, None, "", now_ms)


def _with_metadata(instance: Instance, more: Mapping[str, str], now_ms: int) -> Instance:
    metadata = {**instance.metadata, **more}
    if metadata == instance.metadata:
        return instance
    after = instance.changed(Reason("updated", "metadata changed"), now_ms, metadata=metadata)
    check(after, instance)
    return after


def _unknown(app: str, id_: str) -> Refusal:
    return Refusal(HTTPStatus.NOT_FOUND, f"{app.upper()}/{id_} is not registered")
