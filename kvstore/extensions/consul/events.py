"""Handlers for `/v1/event/`: broadcasts user events and retains the most recent ones.

The index of an event list is derived from the ID of its last event. Clients compute the same value
for each event to skip those they have seen. If the index decreases, they reset and report every
event again, so IDs are generated to yield increasing indexes.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from functools import partial
from http import HTTPStatus
from random import getrandbits
from typing import Any, Final
from uuid import UUID

from kvstore.api.context import ExtensionContext
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.acl.access import Authorizer, is_record_visible
from kvstore.extensions.consul.catalog.lookups import serialize
from kvstore.extensions.consul.http.filtering import Pattern, PatternError
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.extensions.consul.http.response import ConsulResult
from kvstore.extensions.consul.kv.watches import KeyWatches, RevisionedResult
from kvstore.extensions.consul.model.keys import EVENTS, prefix_end
from kvstore.extensions.consul.storage import Leases, read_listing, write
from kvstore.frontends.grpc.keys import delete_op, put_op
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.frontends.http.wait import Wait
from kvstore.pb.rpc_pb2 import RangeRequest, TxnRequest

_FILTERS: Final = {"node": "NodeFilter", "service": "ServiceFilter", "tag": "TagFilter"}
_ALL_EVENTS: Final = ((EVENTS, prefix_end(EVENTS)),)


class EventEndpoints:
    """Endpoints under `/v1/event/`."""

    def __init__(self, context: ExtensionContext, watches: KeyWatches, leases: Leases) -> None:
        self._store = context.store
        self._access = context.access
        self._authorizer = Authorizer(context)
        self._watches = watches
        self._leases = leases
        self.routes = {
            ("PUT", "event/fire/"): self.fire,
            ("GET", "event/list"): self.list,
        }

    async def fire(self, req: ConsulRequest) -> ConsulResult:
        """Stores a new event and evicts the oldest ones beyond the limit."""
        self._authorizer.require("event", req.require_name("name"))
        payload = await req.body(limits.EVENT_BYTES_MAX)
        request = _oldest_first(keys_only=True)
        revision, (existing,) = await self._store.ranges([request], linearizable=True)
        event: dict[str, Any] = {
            "ID": _new_id(revision),
            "Name": req.name,
            "Payload": b64encode(payload).decode() or None,
            **{field: _pattern(req, name) for name, field in _FILTERS.items()},
            "Version": 1,
            "LTime": 0,
        }
        value = json.dumps(event).encode()
        writes = [delete_op(kv.key) for kv in existing.kvs[: 1 - limits.EVENTS_MAX]]
        async with self._leases.granted(limits.EVENT_TTL_S) as lease:
            writes.append(put_op(EVENTS + event["ID"].encode(), value, lease))
            await write(self._store, TxnRequest(success=writes))
        return ConsulResult(event)

    async def list(self, req: ConsulRequest) -> ConsulResult | Wait:
        """Lists recent events, oldest first. If the client has seen the latest, blocks until a new
        event or the timeout."""
        min_revision = await self._watches.min_revision(req)
        while True:
            build = partial(self._read, req)
            revision, result = await self._watches.shared_result(
                req, _ALL_EVENTS, build, min_revision
            )
            if result.index != req.index or not req.request.may_wait:
                return result
            if (wait := await self._watches.wait_after(req, revision, _ALL_EVENTS)) is not None:
                return wait
            min_revision = self._store.revision
            await req.authenticate(self._access)

    async def _read(self, req: ConsulRequest) -> RevisionedResult:
        name = req.text("name")
        revision, result = await read_listing(self._store, _oldest_first())
        events = []
        permissions = self._access.current_permissions()
        async for kv in time_sliced(result.kvs):
            event = _parse_event(kv.value)
            if (
                event
                and name in ("", event["Name"])
                and is_record_visible(permissions, "event", event["Name"], kv.key)
            ):
                events.append({**event, "LTime": kv.create_revision})
        return revision, ConsulResult(
            body=await serialize(events, pretty=req.has("pretty")), index=index_of(events)
        )


_HALF_BITS: Final = 64
_RANDOM_BITS: Final = 20
"""Number of random bits that distinguish events fired at the same revision."""


def _new_id(revision: int) -> str:
    """Returns a UUID whose index exceeds that of every event up to `revision`."""
    index = (revision + 1 << _RANDOM_BITS) % (1 << _HALF_BITS - 2) + getrandbits(_RANDOM_BITS)
    # No index reaches the top two bits, so both halves start with the UUID variant bits. The 4 is
    # the version number of a random UUID.
    first = 0b10 << _HALF_BITS - 2 | getrandbits(_HALF_BITS - 2) & ~0xF000 | 0x4000
    return str(UUID(int=first << _HALF_BITS | first ^ index))


def index_of(events: Sequence[Mapping[str, Any]]) -> int:
    """Returns the XOR of the two halves of the last event's ID, as Consul clients compute it."""
    number = UUID(events[-1]["ID"]).int if events else 1
    return number >> _HALF_BITS ^ number & (1 << _HALF_BITS) - 1


def _parse_event(value: bytes) -> dict[str, Any]:
    """Parses a stored event. Returns an empty dict for an invalid value."""
    try:
        event = json.loads(value)
        UUID(event["ID"])
        return {
            "ID": event["ID"],
            "Name": str(event["Name"]),
            "Payload": b64encode(b64decode(event.get("Payload") or "")).decode() or None,
            **{field: str(event.get(field) or "") for field in _FILTERS.values()},
            "Version": 1,
        }
    except ValueError, RecursionError, LookupError, TypeError, AttributeError:
        return {}


def _oldest_first(**fields: Any) -> RangeRequest:
    return RangeRequest(
        key=EVENTS,
        range_end=prefix_end(EVENTS),
        sort_order=RangeRequest.ASCEND,
        sort_target=RangeRequest.CREATE,
        **fields,
    )


def _pattern(req: ConsulRequest, name: str) -> str:
    text = req.text(name)
    try:
        Pattern(text)
    except PatternError as error:
        raise ApiError(
            HTTPStatus.INTERNAL_SERVER_ERROR, f"Invalid {name} filter: {error}"
        ) from None
    return text
