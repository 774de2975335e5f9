"""Handlers for `/v1/session/`. Sessions own locks and are backed by leases."""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from kvstore.base.values import BadValueError, parse_duration
from kvstore.doors.consul import limits
from kvstore.doors.consul.key_changes import Changes, Made
from kvstore.doors.consul.lookups import written
from kvstore.doors.consul.request import Ask, agent_of
from kvstore.doors.consul.response import Answer, bytes_of
from kvstore.doors.consul.storage import Leases, Ranges, read_ranges, readable, write
from kvstore.doors.grpc.keys import putting
from kvstore.doors.http.door import Refusal
from kvstore.doors.http.surroundings import Surroundings
from kvstore.doors.http.turns import in_turns
from kvstore.model.consul_keys import (
    DELETE,
    RELEASE,
    SESSIONS,
    Session,
    lease_of,
    new_id,
    prefix_end,
)
from kvstore.pb.rpc_pb2 import RangeRequest, TxnRequest
from kvstore.registry.rights import ASKER, permit_key

__all__ = ("Sessions", "read_session")

_NODE_CHECK: Final = "serfHealth"
_EVERYWHERE: Final = ((SESSIONS, prefix_end(SESSIONS)),)
_NS_MAX: Final = 1 << 63
_SECONDS_BELOW: Final = 1000
"""A lock delay below this value is in seconds; any other is in nanoseconds."""


class _Listed(NamedTuple):
    revision: int
    sessions: Sequence[dict[str, Any]]


class Sessions:
    """Endpoints under `/v1/session/`."""

    def __init__(self, surroundings: Surroundings, changes: Changes, leases: Leases) -> None:
        self._surroundings = surroundings
        self._node = surroundings.node
        self._changes = changes
        self._leases = leases
        self.routes = {
            ("PUT", "session/create"): self.create,
            ("PUT", "session/destroy/"): self.destroy,
            ("PUT", "session/renew/"): self.renew,
            ("GET", "session/info/"): self.info,
            ("GET", "session/node/"): self.of_node,
            ("GET", "session/list"): self.all,
        }

    async def create(self, ask: Ask) -> Answer:
        """Grants a lease and attaches a key that describes the session."""
        told = await _body(ask)
        session = read_session(told, agent_of(ask, self._surroundings))
        lasts_s = _ttl_s(session.ttl) * limits.SESSION_TTLS or limits.LASTING_LEASE_S
        async with self._leases.granted(lasts_s) as lease:
            session = session._replace(id=new_id(lease, secrets.randbits(64)))
            put = putting(_key(session.id), session.stored(), lease)
            await write(self._node, TxnRequest(success=[put]))
        return Answer({"ID": session.id})

    async def destroy(self, ask: Ask) -> Answer:
        """Destroys a session and releases its locks. Idempotent."""
        id_ = ask.named("session")
        permit_key(self._node, _key(id_))
        if (await self._find(id_)).sessions:
            await self._leases.revoke(lease_of(ask.name))
        return Answer(True)

    async def renew(self, ask: Ask) -> Answer:
        """Restarts a session's TTL."""
        id_ = ask.named("session")
        lease = lease_of(id_)
        with self._node.renewals.keeping_alive((lease,), ASKER.get()):
            found = await self._find(id_)
            renewed = found.sessions and await self._leases.renew(lease)
        if not renewed:
            raise Refusal(HTTPStatus.NOT_FOUND, f"Session id '{id_}' not found")
        return Answer(found.sessions, found.revision)

    async def info(self, ask: Ask) -> Answer:
        """Returns one session."""
        return await self._tell(ask, [(_key(ask.named("session")), b"")])

    async def all(self, ask: Ask) -> Answer:
        """Lists all sessions."""
        return await self._tell(ask, _EVERYWHERE)

    async def of_node(self, ask: Ask) -> Answer:
        """Lists the sessions that belong to a node."""
        return await self._tell(ask, _EVERYWHERE, ask.named("node name"))

    async def _tell(self, ask: Ask, ranges: Ranges, node: str = "") -> Answer:
        async def make() -> Made:
            found = await self._read(ranges, node)
            body = await written(found.sessions, pretty=ask.has("pretty"))
            return found.revision, Answer(body=body)

        return await self._changes.answer(ask, ranges, make)

    # ---- store access --------------------------------------------------------------------

    async def _find(self, id_: str) -> _Listed:
        return await self._read([(_key(id_), b"")])

    async def _read(self, ranges: Ranges, node: str = "") -> _Listed:
        """Returns the sessions visible to the client, optionally only those of one node."""
        wanted = [RangeRequest(key=key, range_end=end) for key, end in ranges]
        revision, (answer,) = await read_ranges(self._node, wanted)
        told = []
        async for kv in in_turns(readable(self._surroundings.callers.rights(), answer.kvs)):
            session = Session.read(kv.value)
            if session is not None and node in ("", session.node):
                told.append(session.shown(kv.mod_revision))
        return _Listed(revision, told)


def _key(id_: str) -> bytes:
    return SESSIONS + bytes_of(id_)


async def _body(ask: Ask) -> Mapping[str, Any]:
    """Returns the fields of the optional request body, keyed by lowercase name."""
    if not (await ask.body()).strip():
        return {}
    return {name.lower(): value for name, value in (await ask.object()).items()}


def read_session(told: Mapping[str, Any], agent: str) -> Session:
    """Parses a session definition, without assigning an ID. Like Consul, ignores unknown fields."""
    behavior = _text(told, "Behavior") or RELEASE
    if behavior not in (RELEASE, DELETE):
        raise _impossible(f"Invalid Behavior setting '{behavior}'")
    checks = _list(told, "NodeChecks")
    if checks is None:
        checks = _list(told, "Checks")
    for check in (*(checks or ()), *(_list(told, "ServiceChecks") or ())):
        if check != _NODE_CHECK:
            raise _impossible(
                f"Missing check {check!r:.100} registration: sessions are invalidated only by "
                "their TTL, not by checks"
            )
    ttl = _text(told, "TTL")
    _ttl_s(ttl)
    return Session(
        "",
        _text(told, "Name"),
        _text(told, "Node") or agent,
        _lock_delay_ns(told.get("lockdelay")),
        behavior,
        ttl,
        (_NODE_CHECK,) if checks is None else tuple(checks),
    )


def _text(told: Mapping[str, Any], name: str) -> str:
    value = told.get(name.lower()) or ""
    if not isinstance(value, str):
        raise Refusal(HTTPStatus.BAD_REQUEST, f"Request decode failed: {name} must be a string")
    return value


def _list(told: Mapping[str, Any], name: str) -> list[Any] | None:
    value = told.get(name.lower())
    if not isinstance(value, (list, type(None))):
        raise Refusal(HTTPStatus.BAD_REQUEST, f"Request decode failed: {name} must be a list")
    return value


def _ttl_s(ttl: str) -> int:
    """Parses a TTL, rounded up to whole seconds. Returns 0 if there is none."""
    try:
        seconds = parse_duration(ttl) if ttl else 0
    except BadValueError as error:
        raise _impossible(f"Session TTL '{ttl:.100}' invalid: {error}") from None
    if seconds and not limits.SESSION_TTL_MIN_S <= seconds <= limits.SESSION_TTL_MAX_S:
        raise _impossible(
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
            raise Refusal(HTTPStatus.BAD_REQUEST, f"Request decode failed: {error}") from None
    if type(value) not in (int, float) or not -_NS_MAX < value < _NS_MAX:
        raise Refusal(HTTPStatus.BAD_REQUEST, "Request decode failed: LockDelay must be a duration")
    return max(0, int(value * 1e9 if value < _SECONDS_BELOW else value))


def _impossible(text: str) -> Refusal:
    return Refusal(HTTPStatus.INTERNAL_SERVER_ERROR, text)
