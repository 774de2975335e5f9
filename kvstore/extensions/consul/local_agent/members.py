"""Sends requests to the Consul API of one member, and fails over to the others.

A request is retried if it cannot have been applied, or if applying it twice is harmless. A blocking
query cannot tell a quiet member from a stalled or partitioned one, so `monitor` probes the member.
"""

from __future__ import annotations

import asyncio
import json
import logging
import random
import ssl
import time
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode, urlsplit

from kvstore.base.network.name_lookups import connect_async
from kvstore.errors import CATALOGUE, Code
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.catalog.nodes import SECRET_HEADER
from kvstore.extensions.consul.federation.connection import Connection
from kvstore.extensions.consul.federation.remote import describe_os_error, encode_request
from kvstore.extensions.consul.http.consistency import NO_CLUSTER_LEADER
from kvstore.extensions.consul.http.forwarding import relayed_headers
from kvstore.frontends.http.api_base import ApiError

_LOG = logging.getLogger(__name__)
AGENT_HEADER: Final = "X-Kvstore-Agent"
"""Marks an agent's requests, so that an agent never forwards to itself."""
_AUTHORIZE_BATCH: Final = 64
"""Consul's limit for `internal/acl/authorize`."""
Resource = tuple[str, str]
"""The kind and the name of what an ACL rule protects."""
REGISTRATION: Final = "registration"
"""The kind of a service that is to be registered. Members then also authorize the other spellings
of its name, and respond with 403 if they deny one."""
Credential = str | None
"""A token, or None for the agent's certificate. No text from a client or a file is None."""


def protected(resource: Resource) -> Resource:
    """Returns a resource as ACL rules name it."""
    return ("service", resource[1]) if resource[0] == REGISTRATION else resource


class NoMemberError(ApiError):
    """No member has handled the request."""

    def __init__(self, reason: str) -> None:
        super().__init__(HTTPStatus.INTERNAL_SERVER_ERROR, f"{NO_CLUSTER_LEADER}: {reason}")


class _NoLeaderError(ConnectionError):
    """A member has waited for a leader in vain, for as long as a request should be held."""


class MemberRequest(NamedTuple):
    """A request for any member."""

    method: str
    target: str
    token: Credential
    headers: Mapping[str, str]
    body: bytes = b""
    is_idempotent: bool = True
    wait_s: float = 0.0
    """The wait time of a blocking query."""
    timeout_s: float = limits.RESPONSE_TIMEOUT_S
    is_own: bool = False
    """Whether the agent has composed it, so that any status but success is an error."""


class Members:
    """The members' Consul listeners. Must be closed."""

    def __init__(
        self,
        urls: Sequence[str],
        tls: Callable[[], ssl.SSLContext],
        timeout_s: float,
        *,
        has_certificate: bool,
    ) -> None:
        """`timeout_s` is how long `call` waits for one member."""
        self._timeout_s, self._has_certificate = timeout_s, has_certificate
        self._urls = random.sample(urls, len(urls))
        """The current member is first."""
        self._tls = tls
        self._idle: dict[str, list[Connection]] = {url: [] for url in urls}
        self._waiting: dict[Connection, str] = {}
        """The member of each idempotent request that has no response yet."""
        self.are_down = False
        """Whether every member has failed since the last response."""
        self.on_acl_mode: Callable[[bool], None] = lambda _: None
        """Receives whether ACLs are enabled, after each successful `call`."""

    async def call(
        self,
        method: str,
        path: str,
        token: Credential,
        body: Any = None,
        *,
        wait_s: float = 0.0,
        secret: str = "",
    ) -> tuple[Any, str]:
        """Makes an idempotent request, and returns its result and index. Raises `ApiError`."""
        # With escapes, a heartbeat could exceed the size that members read without a token.
        text = "" if body is None else json.dumps(body, ensure_ascii=False)
        request = MemberRequest(
            method,
            f"/v1/{path}",
            token,
            {SECRET_HEADER: secret} if secret else {},
            text.encode(errors="backslashreplace"),
            wait_s=wait_s,
            timeout_s=self._timeout_s,
            is_own=True,
        )
        async with self.send(request) as connection:
            received = (await connection.head()).headers
            self.on_acl_mode(received.get("x-consul-default-acl-policy") != "allow")
            index = received.get("x-consul-index", "")
            try:
                return json.loads(await connection.body(limits.SNAPSHOT_BYTES_MAX)), index
            except ValueError:
                raise NoMemberError("the response is not JSON; check --consul-endpoints") from None

    async def authorize(
        self, token: Credential, access: str, resources: Collection[Resource]
    ) -> set[Resource]:
        """Returns the resources to which a token has this access. Raises `ApiError`."""
        allowed = set()
        for start in range(0, len(resources) or 1, _AUTHORIZE_BATCH):
            batch = list(resources)[start : start + _AUTHORIZE_BATCH]
            body = [
                {"Resource": kind, "Segment": name, "Access": access}
                for kind, name in map(protected, batch)
            ]
            query = urlencode([each for each in batch if each[0] == REGISTRATION])
            rows, _ = await self.call("POST", f"internal/acl/authorize?{query}", token, body)
            allowed |= {each for each, row in zip(batch, rows, strict=True) if row["Allow"] is True}
        return allowed

    @asynccontextmanager
    async def send(self, request: MemberRequest) -> AsyncIterator[Connection]:
        """Yields a connection that has the response's headers. Raises `ApiError`."""
        url, connection = await self._send_to_any(request)
        self.are_down = False
        try:
            yield connection
        except OSError as error:
            raise NoMemberError(f"{url}: {describe_os_error(error)}") from None
        finally:
            self._release(url, connection)

    async def _send_to_any(self, request: MemberRequest) -> tuple[str, Connection]:
        wait_until, deadline = time.monotonic() + request.wait_s, 0.0
        errors: dict[str, str] = {}
        attempt = request
        while True:
            for url in list(self._urls):
                started = time.monotonic()
                try:
                    return url, await self._send_to(url, attempt)
                except OSError as error:
                    errors[url] = f"{url}: {describe_os_error(error)}"
                    has_waited = isinstance(error, _NoLeaderError)
                if has_waited and not any(await asyncio.gather(*map(self._has_leader, self._urls))):
                    self.are_down = True
                    raise NoMemberError(errors[url])
                self._urls.sort(key=url.__eq__)  # moves it to the end
                now = time.monotonic()
                if not deadline or started + limits.CONNECT_TIMEOUT_S * 2 < now < wait_until:
                    deadline = now + limits.HOLD_S  # a blocking query can outlive several members
                if request.wait_s:  # the first `wait` applies
                    left_s = max(wait_until - now, 0.001)
                    target = request.target.replace("?", f"?wait={left_s:.3f}s&", 1)
                    attempt = request._replace(target=target, wait_s=left_s)
            self.are_down = True
            if time.monotonic() > deadline:
                raise NoMemberError("; ".join(sorted(errors.values())))
            await asyncio.sleep(limits.RETRY_S)

    async def _send_to(self, url: str, request: MemberRequest) -> Connection:
        """Raises OSError if the request may be retried, and otherwise `ApiError`."""
        headers = {**request.headers, "Host": urlsplit(url).netloc, AGENT_HEADER: "1"}
        token = (request.token or "").strip()
        if token or (self._has_certificate and request.token is not None):
            # A member prefers this header to all other credentials. If it is missing or blank, the
            # member may identify the client by the agent's certificate.
            headers["X-Consul-Token"] = token or "anonymous"
        data = encode_request(request.method, request.target, headers, request.body)
        connection = await self._connect(url)
        if request.is_idempotent:
            self._waiting[connection] = url
        try:
            connection.send(data, is_head=request.method == "HEAD")
            wait_s = request.wait_s * (1 + 1 / limits.WAIT_JITTER_DIVISOR)
            status, received = await connection.head(wait_s + request.timeout_s)
            if status < (
                HTTPStatus.MULTIPLE_CHOICES if request.is_own else HTTPStatus.INTERNAL_SERVER_ERROR
            ):
                return connection
            text = (await connection.body(limits.BODY_BYTES_MAX)).decode(errors="replace")
        except BaseException as error:
            connection.close()
            if isinstance(error, OSError) and not request.is_idempotent:
                raise ApiError(
                    HTTPStatus.INTERNAL_SERVER_ERROR,
                    f"rpc error making call: {url}: {describe_os_error(error)}; the request may or "
                    "may not have been applied",
                ) from None
            raise
        finally:
            self._waiting.pop(connection, None)
        self._release(url, connection)
        raise _failure(request, ApiError(status, text, relayed_headers(received)))

    async def _connect(self, url: str) -> Connection:
        while self._idle[url]:
            connection = self._idle[url].pop()
            if connection.is_free and connection.idle_since > time.monotonic() - limits.IDLE_S:
                return connection
            connection.close()
        parts = urlsplit(url)
        context = self._tls() if parts.scheme == "https" else None
        async with asyncio.timeout(limits.CONNECT_TIMEOUT_S):
            return await connect_async(Connection, parts.hostname or "", parts.port or 0, context)

    def _release(self, url: str, connection: Connection) -> None:
        if connection.is_free and len(self._idle[url]) < limits.IDLE_CONNECTIONS_MAX:
            connection.idle_since = time.monotonic()
            self._idle[url].append(connection)
        else:
            connection.close()

    async def monitor(self, on_healthy: Callable[[str], None]) -> None:
        """Moves requests from a member that is silent or has no leader to one that is healthy.

        `on_healthy` receives the current member's URL after each successful probe.
        """
        while len(self._urls) > 1:
            await asyncio.sleep(limits.MEMBER_PROBE_S)
            for url in {self._urls[0], *self._waiting.values()}:
                if not await self._has_leader(url):
                    await self._leave(url)
                elif url == self._urls[0]:
                    on_healthy(url)

    async def _leave(self, failed: str) -> None:
        for url in list(self._urls):
            if url != failed and await self._has_leader(url):
                _LOG.warning("member %s is unavailable; using %s", failed, url)
                self._urls.sort(key=url.__ne__)
                for connection, member in list(self._waiting.items()):
                    if member == failed:
                        connection.close()
                return

    async def _has_leader(self, url: str) -> bool:
        with suppress(OSError, ApiError):
            async with asyncio.timeout(limits.MEMBER_PROBE_S):
                probe = MemberRequest("GET", "/v1/status/leader", None, {}, is_own=True)
                connection = await self._send_to(url, probe)
                try:
                    return await connection.body(limits.HEAD_BYTES_MAX) != b'""'
                finally:
                    self._release(url, connection)
        return False

    def close(self) -> None:
        for connections in self._idle.values():
            while connections:
                connections.pop().close()


def _failure(request: MemberRequest, response: ApiError) -> Exception:
    """Converts an error response to an OSError if another member should get the request."""
    status, text = response.status, response.text
    if text == NO_CLUSTER_LEADER and request.is_idempotent:
        return _NoLeaderError("this member has no leader")
    error = CATALOGUE.get(text)
    if error is not None and error.code is Code.UNAVAILABLE:
        may_retry = request.is_idempotent or error.outcome_known
    else:
        is_from_proxy = status > HTTPStatus.NOT_IMPLEMENTED
        may_retry = status == HTTPStatus.LOOP_DETECTED or (is_from_proxy and request.is_idempotent)
    return ConnectionError(text[:200]) if may_retry else response
