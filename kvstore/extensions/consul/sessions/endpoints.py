"""Handlers for `/v1/session/`. Sessions own locks and are backed by leases."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from functools import partial
from http import HTTPStatus
from typing import Any, Final

from kvstore.api.context import ExtensionContext
from kvstore.base.audit_notes import note_kind
from kvstore.base.bounded_cache import BoundedCache
from kvstore.base.parsing.go_values import BadValueError, parse_duration
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.acl.access import Authorizer, is_record_visible
from kvstore.extensions.consul.catalog.lookups import serialize
from kvstore.extensions.consul.catalog.nodes import ALIVE
from kvstore.extensions.consul.http.request import ConsulRequest, agent_of
from kvstore.extensions.consul.http.response import ConsulResult, bytes_of, json_body, server_error
from kvstore.extensions.consul.kv.index import KeyIndex
from kvstore.extensions.consul.kv.watches import KeyWatches, RevisionedResult
from kvstore.extensions.consul.model.keys import lease_of, new_id, prefix_end
from kvstore.extensions.consul.sessions.checks import SessionChecks
from kvstore.extensions.consul.storage import Leases, Ranges, read_listing, read_values
from kvstore.frontends.grpc.keys import put_op
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.frontends.http.wait import Wait
from kvstore.pb.rpc_pb2 import RangeRequest, TxnRequest
from kvstore.registry.authorization import PRINCIPAL, note_key
from kvstore.registry.errors import CONTENDED
from kvstore.store.statemachine.consul.records import DELETE, RELEASE, SESSIONS, Session

_ALL_SESSIONS: Final = ((SESSIONS, prefix_end(SESSIONS)),)
_NODES_BYTES_MAX: Final = 4 * 1024 * 1024
_RENEWED_BYTES_MAX: Final = 16 * 1024 * 1024
_CREATE_ATTEMPTS: Final = 4
_NS_MAX: Final = 1 << 63
_SECONDS_BELOW: Final = 1000
"""A lock delay below this value is in seconds; any other is in nanoseconds."""


class _RenewedSession:
    """What the renewal of a session needs, for as long as its stored record is `pair`."""

    __slots__ = ("lease", "node", "pair", "result")

    def __init__(self, pair: bytes, lease: int, node: str, result: ConsulResult) -> None:
        self.pair = pair
        self.lease = lease
        self.node = node
        self.result = result


class SessionEndpoints:
    """Endpoints under `/v1/session/`."""

    def __init__(
        self,
        context: ExtensionContext,
        watches: KeyWatches,
        leases: Leases,
        checks: SessionChecks,
        index: KeyIndex,
    ) -> None:
        self._checks = checks
        self._index = index
        self._nodes: BoundedCache[str, str] = BoundedCache(
            size_max=_NODES_BYTES_MAX, size_of=lambda node: 200 + len(node)
        )
        """The node of each recently used session, for renewals while the store is unreadable."""
        self._renewed: BoundedCache[str, _RenewedSession] = BoundedCache(
            size_max=_RENEWED_BYTES_MAX, size_of=lambda each: 800 + 3 * len(each.pair)
        )
        self._authorizer = Authorizer(context)
        self._member = context.member
        self._store = context.store
        self._registry = context.registry
        self._access = context.access
        self._watches = watches
        self._leases = leases
        self.routes = {
            ("PUT", "session/create"): self.create,
            ("PUT", "session/destroy/"): self.destroy,
            ("PUT", "session/renew/"): self.renew,
            ("GET", "session/info/"): self.info,
            ("GET", "session/node/"): self.of_node,
            ("GET", "session/list"): self.all,
        }

    async def create(self, req: ConsulRequest) -> ConsulResult:
        """Grants a lease and attaches a key that describes the session."""
        fields = await _body(req)
        session = read_session(fields, agent_of(req, self._member))
        self._authorizer.require("session", session.node)
        await self._store.wait_for_sessions()
        lease_ttl_s = _ttl_s(session.ttl) * limits.SESSION_TTLS or limits.PERMANENT_LEASE_TTL_S
        # The checks are evaluated on the local state, and again after the write has updated it.
        for attempt in range(_CREATE_ATTEMPTS):
            lease = self._store.new_lease_id()
            # Sessions with consecutive prefixes share pages in the store.
            id_ = new_id(lease, (lease & 0xFFFF) << 48 | secrets.randbits(48))
            if attempt:
                await self._registry.catch_up_for_write()
            self._access.permit_change(_key(id_))  # before revealing the status of any check
            try:
                session = await self._checks.admit(session._replace(id=id_))
            except ApiError:
                if attempt:
                    raise
                continue
            request = TxnRequest(success=[put_op(_key(id_), session.stored(), lease)])
            confirm = partial(self._is_admitted, session)
            if await self._leases.grant_and_write(lease, lease_ttl_s, request, confirm):
                self._nodes.put(id_, session.node)
                return ConsulResult({"ID": id_})
        raise CONTENDED

    async def _is_admitted(self, session: Session) -> bool:
        return await self._checks.admit(session) == session

    async def destroy(self, req: ConsulRequest) -> ConsulResult:
        """Destroys a session and releases its locks. Idempotent."""
        id_ = req.require_name("session")
        note_key(_key(id_))
        if self._authorizer.rules is None:
            self._access.permit_write(PRINCIPAL.get(), _key(id_))
        if await self._find(id_):
            await self._leases.revoke(lease_of(req.name))
        return ConsulResult(True)

    async def renew(self, req: ConsulRequest) -> ConsulResult:
        """Restarts a session's TTL."""
        note_kind(None)
        id_ = req.require_name("session")
        session, pair = self._renewed.get(id_), self._index.pair(_key(id_))
        # A session may be hidden only because this member has not applied a grant yet.
        if session is None or session.pair != pair or req.has("pretty") or self._is_hidden(id_):
            return await self._read_and_renew(req, id_, pair)
        self._authorizer.require("session", session.node)
        if not await self._store.renew(session.lease, PRINCIPAL.get()):
            raise _not_found(id_)
        return session.result

    async def _read_and_renew(
        self, req: ConsulRequest, id_: str, pair: bytes | None
    ) -> ConsulResult:
        """Renews a session whose record must be read from the store, which can take long."""
        lease = lease_of(id_)
        if self._authorizer.rules is not None:  # only an authorized request keeps the lease alive
            node = self._nodes.get(id_)
            if node is not None and self._authorizer.allows("session", node):
                self._authorizer.require("session", node)
            else:
                await self._find(id_, stale=True)
        with self._store.keeping_alive((lease,), PRINCIPAL.get()):
            # A session never changes, and the leader decides whether its lease still exists.
            session = await self._find(id_, stale=True) or await self._find(id_)
            if session is None or not await self._store.renew(lease, PRINCIPAL.get()):
                raise _not_found(id_)
        body = json_body([session], pretty=req.has("pretty"))
        result = ConsulResult(body=body, index=session["CreateIndex"])
        if pair is not None and not req.has("pretty"):
            self._renewed.put(id_, _RenewedSession(pair, lease, session["Node"], result))
        return result

    async def info(self, req: ConsulRequest) -> ConsulResult | Wait:
        """Returns one session."""
        return await self._list_sessions(req, [(_key(req.require_name("session")), b"")])

    async def all(self, req: ConsulRequest) -> ConsulResult | Wait:
        """Lists all sessions."""
        return await self._list_sessions(req, _ALL_SESSIONS)

    async def of_node(self, req: ConsulRequest) -> ConsulResult | Wait:
        """Lists the sessions that belong to a node."""
        return await self._list_sessions(req, _ALL_SESSIONS, req.require_name("node name"))

    async def _list_sessions(
        self, req: ConsulRequest, ranges: Ranges, node: str = ""
    ) -> ConsulResult | Wait:
        build = partial(self._read, req, ranges, node)
        return await self._watches.blocking_query(req, ranges, build)

    # ---- store access --------------------------------------------------------------------

    async def _find(self, id_: str, *, stale: bool = False) -> dict[str, Any] | None:
        """Returns the JSON of a session that the client is about to change, if it exists."""
        _, (stored,) = await read_values(self._store, [_key(id_)], stale=stale)
        if (
            self._is_hidden(id_)
            or stored is None
            or (session := Session.read(stored.value)) is None
        ):
            return None
        self._authorizer.require("session", session.node)
        self._nodes.put(id_, session.node)
        return session.to_json(stored.modified)

    def _is_hidden(self, id_: str) -> bool:
        """Returns whether the client is a user who may not read a session."""
        user = self._access.current_permissions()
        return not (user is None or user.rules or user.readable.covers(_key(id_), b""))

    async def _read(self, req: ConsulRequest, ranges: Ranges, node: str) -> RevisionedResult:
        """Returns the sessions visible to the client, optionally only those of one node."""
        ((key, end),) = ranges
        revision, result = await read_listing(self._store, RangeRequest(key=key, range_end=end))
        sessions = []
        permissions = self._access.current_permissions()
        async for kv in time_sliced(result.kvs):
            session = Session.read(kv.value)
            if (
                session is not None
                and node in ("", session.node)
                and is_record_visible(permissions, "session", session.node, kv.key)
            ):
                sessions.append(session.to_json(kv.mod_revision))
        return revision, ConsulResult(body=await serialize(sessions, pretty=req.has("pretty")))


def _key(id_: str) -> bytes:
    return SESSIONS + bytes_of(id_)


def _not_found(id_: str) -> ApiError:
    return ApiError(HTTPStatus.NOT_FOUND, f"Session id '{id_}' not found")


async def _body(req: ConsulRequest) -> Mapping[str, Any]:
    """Returns the fields of the optional request body, keyed by lowercase name."""
    if not (await req.body()).strip():
        return {}
    return {name.lower(): value for name, value in (await req.object()).items()}


def read_session(fields: Mapping[str, Any], agent: str) -> Session:
    """Parses a session definition, without assigning an ID. Like Consul, ignores unknown fields."""
    behavior = _text(fields, "Behavior") or RELEASE
    if behavior not in (RELEASE, DELETE):
        raise server_error(f"Invalid Behavior setting '{behavior}'")
    node_checks, legacy_checks = _check_ids(fields, "NodeChecks"), _check_ids(fields, "Checks")
    # Both fields default to serfHealth, and an empty list in either one empties the other.
    if not legacy_checks:
        node_checks = ()
    elif legacy_checks == (ALIVE,) or not node_checks:
        legacy_checks = ()
    service_checks = tuple(
        _text({name.lower(): value for name, value in each.items()}, "ID")
        for each in _list(fields, "ServiceChecks", dict)
    )
    ttl = _text(fields, "TTL")
    _ttl_s(ttl)
    return Session(
        "",
        _text(fields, "Name"),
        _text(fields, "Node") or agent,
        _lock_delay_ns(fields.get("lockdelay")),
        behavior,
        ttl,
        node_checks,
        service_checks,
        legacy_checks,
    )


def _text(fields: Mapping[str, Any], name: str) -> str:
    value = fields.get(name.lower())
    if value is not None and not isinstance(value, str):
        raise ApiError(HTTPStatus.BAD_REQUEST, f"Request decode failed: {name} must be a string")
    return value or ""


def _check_ids(fields: Mapping[str, Any], name: str) -> tuple[str, ...]:
    return tuple(_list(fields, name, str)) if name.lower() in fields else (ALIVE,)


def _list(fields: Mapping[str, Any], name: str, kind: type) -> list[Any]:
    value = fields.get(name.lower())
    if value is None:
        return []
    if not isinstance(value, list) or not all(isinstance(each, kind) for each in value):
        items = "objects" if kind is dict else "strings"
        raise ApiError(
            HTTPStatus.BAD_REQUEST, f"Request decode failed: {name} must be a list of {items}"
        )
    return value


def _ttl_s(ttl: str) -> int:
    """Parses a TTL, rounded up to whole seconds. Returns 0 if there is none."""
    try:
        seconds = parse_duration(ttl) if ttl else 0
    except BadValueError as error:
        raise server_error(f"Session TTL '{ttl:.100}' invalid: {error}") from None
    if seconds and not limits.SESSION_TTL_MIN_S <= seconds <= limits.SESSION_TTL_MAX_S:
        raise server_error(
            f"Invalid Session TTL '{round(seconds * 1e9)}', must be between [10s=24h0m0s]"
        )
    return -int(-seconds // 1)


def _lock_delay_ns(value: Any) -> int:
    """Parses a lock delay given as a string such as `"15s"` or as a number."""
    if value is None:
        return Session("").lock_delay_ns
    if isinstance(value, str):
        try:
            return max(0, round(parse_duration(value) * 1e9))
        except BadValueError as error:
            raise ApiError(HTTPStatus.BAD_REQUEST, f"Request decode failed: {error}") from None
    if type(value) not in (int, float) or not -_NS_MAX < value < _NS_MAX:
        raise ApiError(
            HTTPStatus.BAD_REQUEST, "Request decode failed: LockDelay must be a duration"
        )
    return max(0, int(value * 1e9 if value < _SECONDS_BELOW else value))
