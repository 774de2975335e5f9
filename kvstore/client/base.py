"""Code shared by both clients: settings, channels, deadlines and error mapping."""

from __future__ import annotations

import math
import operator
import os
import random as random_module
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, Self
from urllib.parse import unquote

from kvstore.client.call import Effect, Method, Unary
from kvstore.client.errors import (
    ClientClosedError,
    ConnectError,
    DeadlineError,
    KvError,
    Outcome,
    TlsError,
    from_status,
)
from kvstore.client.limits import (
    CONNECT_TIMEOUT_S,
    DEFAULT_TIMEOUT_S,
    LOGINS_PER_CALL,
    LOOKUP_INTERVAL_S,
    PING_INTERVAL_S,
    PING_TIMEOUT_S,
    RECONNECT_MAX_S,
    SPARE_CHANNELS,
    TLS_DIAGNOSIS_INTERVAL_S,
    WATCH_BACKOFF_MAX_S,
)
from kvstore.client.logins import Login, Metadata, Secret
from kvstore.client.retry import HAS_LEADER, Attempts, backoff_s, blames_endpoint
from kvstore.client.transport.endpoints import Endpoint, Rotation, parse_endpoints
from kvstore.client.transport.forks import no_fork, reset_in_child, track_channel, unusable_reason
from kvstore.client.transport.tls import Pem, Tls
from kvstore.client.wakeup import Wakeup
from kvstore.errors import CATALOGUE, DETAIL_METADATA

if TYPE_CHECKING:
    from concurrent.futures import Future

    from kvstore.client.transport.insecure_tls import Tunnels
    from kvstore.client.transport.tls_diagnostics import TlsDiagnosis
    from kvstore.client.values import MembersResult

__all__ = (
    "AnySignal",
    "ClientBase",
    "ConnectionBase",
    "Pem",
    "check_process",
    "connection_of",
    "lease_clock",
    "may_be_tls",
    "method_on",
    "milliseconds",
    "unknown_if_write",
)

_serialize = operator.methodcaller("SerializeToString")

_LEASE_CLOCK = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
"""None on Windows, which has no `clock_gettime`."""

_LEADER_READS = ("/LeaseKeepAlive", "/Heartbeat", "/Authenticate")
"""Methods that need a leader, although they are retried like reads."""

_RETIRED_PREFIX = "before "
_RANDOM_ADDRESS = '{"loadBalancingConfig": [{"pick_first": {"shuffleAddressList": true}}]}'
_UNRESOLVED_MARKERS = ("resolution", "errors resolving")
_UNREACHABLE_MARKERS = (
    "refused",
    "No route",
    "unreachable",
    "imed out",
    "imeout",
    *_UNRESOLVED_MARKERS,
)
"""Fragments of gRPC error messages that indicate an unreachable server, not a TLS failure."""


class AnySignal(Protocol):
    """The part of either client's `Signal` that does not wait."""

    def __enter__(self) -> object: ...

    def __exit__(self, kind: Any, error: Any, trace: Any, /) -> None: ...

    def fire(self) -> None: ...


@dataclass(eq=False, repr=False)
class ConnectionBase(ABC):
    """Non-blocking state that a client shares with its leases, watches, recipes and registry.

    Channels are created on demand and stay open until the client is closed.
    """

    rotation: Rotation
    secure: bool
    """Whether endpoints without a scheme use TLS."""
    timeout_s: float
    """The default timeout of a call."""
    tls: Tls
    options: Sequence[tuple[str, Any]]
    login: Login
    clock: Callable[[], float]
    random: Callable[[], float]
    uses_aio: ClassVar[bool] = False

    def __post_init__(self) -> None:
        self.lock = reset_in_child(threading.Lock())
        self.closed = False
        self.closing = Wakeup(lambda: ClientClosedError("the client was closed"))
        """Triggered by `close`. Background workers subscribe to it in order to stop."""
        self.pid = os.getpid()
        self.lease_clock = lease_clock if self.clock is time.monotonic else self.clock
        """The clock for lease expiry. An injected clock is used for leases too."""
        self.leader_confirmed = False
        """Whether the current member has accepted a request with `HAS_LEADER`."""
        self._singletons: dict[object, Any] = {}
        self._channels: dict[str, Any] = {}
        self._callables: dict[tuple[str, str], Any] = {}
        self._pinned: dict[str, Endpoint] = {}
        self._changes = 0
        """How often `_change_connection` has moved to another channel."""
        self._looked_up_at: dict[str, float] = {}
        self._addresses: dict[str, set[str]] = {}
        """The last addresses of the named endpoints that have been unreachable."""
        self._tunnels: Tunnels | None = None
        self._tls_diagnoses: dict[str, tuple[float, TlsDiagnosis | None]] = {}

    @abstractmethod
    def make_channel(self, endpoint: Endpoint) -> Any:
        """Creates a blocking or asyncio gRPC channel."""

    @property
    def threads_gone(self) -> bool:
        """Whether background threads are gone, possibly while holding locks.

        This is the case during interpreter shutdown and in a forked child.
        """
        return sys.is_finalizing() or self.pid != os.getpid()

    def check_usable(self) -> None:
        """Raises ClientClosedError if the client is closed or cannot work after a fork."""
        if self.closed:
            raise ClientClosedError("the client is closed")
        check_process(self.pid)
        if reason := unusable_reason(aio=self.uses_aio):
            raise ClientClosedError(f"cannot use gRPC in forked process {self.pid}: {reason}")

    def singleton[T](self, factory: Callable[[Self], T]) -> T:
        """Returns this connection's only instance of `factory`, creating it on first use."""
        with self.lock:
            if factory not in self._singletons:
                self._singletons[factory] = factory(self)
            instance: T = self._singletons[factory]
            return instance

    def endpoint(self, text: str) -> Endpoint:
        """Returns the endpoint for `text`, or the current endpoint if `text` is empty."""
        if not text:
            return self.rotation.current
        endpoint = self._pinned.get(text)
        if endpoint is None:
            endpoint = self._pinned[text] = Endpoint.parse(text, secure=self.secure)
        return endpoint

    def unary(self, endpoint: Endpoint, method: Method) -> Any:
        """Returns the cached gRPC callable for a unary method on `endpoint`."""
        name = (endpoint.text, method.path)
        callable_ = self._callables.get(name)
        if callable_ is None or self.closed or self.pid != os.getpid():
            callable_ = self._callables[name] = method_on(self._channel(endpoint), method)
        return callable_

    def stream(self, endpoint: Endpoint, method: Method, kind: str = "unary_stream") -> Any:
        """Returns the gRPC callable for a streaming method. `kind` is grpcio's name for its
        type."""
        return method_on(self._channel(endpoint), method, kind)

    def _channel(self, endpoint: Endpoint) -> Any:
        check_process(self.pid)  # must precede the lock; see `threads_gone`
        with no_fork(), self.lock:
            self.check_usable()
            channel = self._channels.get(endpoint.text)
            if channel is None:
                channel = self._channels[endpoint.text] = track_channel(self.make_channel(endpoint))
            return channel

    def timeout_of(self, call: Unary[Any]) -> float:
        """Returns the call's timeout in seconds, which may be infinite."""
        if call.timeout_s is None:
            return max(self.timeout_s, call.default_timeout_s)
        return call.timeout_s

    def attempts(self, call: Unary[Any], deadline: float, *, own_token: bool) -> Attempts:
        """Returns the retry state for a call that must finish by the time `deadline`."""
        return Attempts(
            call.effect,
            min(self.clock() + self.timeout_of(call), deadline),
            len(self.rotation.all),
            self.random,
            single=bool(call.endpoint),
            waits_s=call.waits_s,
            logins=LOGINS_PER_CALL if own_token else 0,
        )

    def retry_delay_s(
        self, attempts: Attempts, error: KvError, sent_metadata: Metadata, probe: Metadata
    ) -> float:
        """Returns the backoff after a failed attempt, or raises the call's final error."""
        if self.closed:
            raise ClientClosedError("the client was closed", outcome=error.outcome)
        if attempts.logins and self.login.handle_stale_token(error, sent_metadata):
            attempts.logins -= 1
            return 0.0
        backoff = attempts.failed(error, self.clock(), probed=bool(probe))
        if backoff is None:
            raise error
        return backoff

    def leader_probe(self, call: Unary[Any], attempts: Attempts | None = None) -> Metadata:
        """Returns `HAS_LEADER` if the next attempt should skip a member without a leader.

        Once a member is confirmed, calls wait there during an election. Failing over instead could
        send a write to the unresponsive former leader, where its outcome would be unknown.
        """
        if self.leader_confirmed or not (attempts is None or attempts.has_untried_member):
            return ()
        is_linearizable = not getattr(call.request, "serializable", True)
        is_write = call.effect is not Effect.READ
        needs_leader = is_write or is_linearizable or call.method.path.endswith(_LEADER_READS)
        return HAS_LEADER if needs_leader else ()

    def failure(self, status: Any, endpoint: Endpoint, effect: Effect = Effect.READ) -> KvError:
        """Converts a failed RPC to a KvError, and fails over if the endpoint is at fault."""
        code, message = status.code().value[0], status.details() or ""
        error = self.failure_of(code, message, endpoint, effect, _detail_of(status))
        if isinstance(error, ConnectError) and not self.threads_gone:
            self._check_name(endpoint, error)
        return error

    def _change_connection(self, endpoint: Endpoint) -> None:
        """Moves to another channel to the only endpoint, which may have several members.

        A few channels take turns, so that a cluster without a quorum does not get ever more.
        """
        with no_fork(), self.lock:
            self._changes += 1
            self._callables.clear()
            names = (endpoint.text, f"spare {self._changes % SPARE_CHANNELS} {endpoint.text}")
            channels = [self._channels.pop(each, None) for each in reversed(names)]
            swapped = zip(names, channels, strict=True)
            self._channels.update((name, channel) for name, channel in swapped if channel)

    def _check_name(self, endpoint: Endpoint, error: ConnectError) -> None:
        """Replaces an unreachable endpoint's channel if its name is back or has other addresses.

        After failed lookups, a channel backs off for up to two minutes, which no option changes.
        """
        from kvstore.base.network.name_lookups import LOOKUPS, addresses_of, is_name

        def renew(lookup: Future[list[str]]) -> None:
            found = set() if lookup.exception() else set(lookup.result())
            is_unresolved = any(marker in error.message for marker in _UNRESOLVED_MARKERS)
            if found and (is_unresolved or found != self._addresses.get(text)):
                with no_fork(), self.lock:
                    self._addresses[text] = found
                    self._callables.clear()
                    if text in self._channels:
                        # A call may be about to use it. It is released when it is next replaced.
                        self._channels[_RETIRED_PREFIX + text] = self._channels.pop(text)

        text, now = endpoint.text, self.clock()
        is_tunneled = endpoint.secure and not self.tls.verify
        is_due = now - self._looked_up_at.get(text, -math.inf) >= LOOKUP_INTERVAL_S
        if is_due and endpoint.host and is_name(endpoint.host) and not is_tunneled:
            self._looked_up_at[text] = now
            with suppress(OSError):
                LOOKUPS.submit(addresses_of, endpoint.host).add_done_callback(renew)

    def options_for(self, endpoint: Endpoint) -> list[tuple[str, Any]]:
        """Returns the options of a new channel.

        Calls wait for a channel's first lookup, so it gets the connect timeout if they can fail
        over. If the name is merely slow, `_check_name` replaces the channel with one that waits.
        """
        options = dict(self.options)
        if len(self.rotation.all) > 1 and endpoint.text not in self._addresses:
            options.setdefault(
                "grpc.dns_ares_query_timeout", options["grpc.min_reconnect_backoff_ms"]
            )
        if self._changes:
            options.setdefault("grpc.service_config", _RANDOM_ADDRESS)
        return list(options.items())

    def failure_of(
        self, code: int, message: str, endpoint: Endpoint, effect: Effect, detail: str = ""
    ) -> KvError:
        """Like `failure`, for a status code and message."""
        error = from_status(code, message, write=effect is not Effect.READ, endpoint=endpoint.text)
        error.detail = detail
        if blames_endpoint(error):
            self.leader_confirmed = False
            self.rotation.failed(endpoint)
            # After other errors, the connection is closed, and the channel opens a new one.
            is_connected = isinstance(error, DeadlineError) or error.message in CATALOGUE
            if is_connected and not self.threads_gone and self.rotation.renew(endpoint):
                self._change_connection(endpoint)
            if endpoint.secure and self.tls.reread():
                self._retire_channels()
        self.login.explain(error)
        return error

    def diagnose_tls(self, error: KvError, endpoint: Endpoint) -> KvError:
        """Returns a TlsError if TLS caused the connection failure, and otherwise `error`.

        Blocks while it probes the server.
        """
        if not may_be_tls(error):
            return error
        now = self.clock()
        diagnosed_at, cause = self._tls_diagnoses.get(endpoint.text, (-math.inf, None))
        if now - diagnosed_at > TLS_DIAGNOSIS_INTERVAL_S:
            from kvstore.client.transport.tls_diagnostics import diagnose

            cause = diagnose(endpoint, self.tls)
            self._tls_diagnoses[endpoint.text] = now, cause
        if cause is None:
            return error
        tls_error = TlsError(cause.message, endpoint=endpoint.text)
        tls_error.permanent = cause.permanent
        return tls_error

    def insecure_target(self, endpoint: Endpoint) -> str:
        """Returns the target for an insecure channel: the endpoint, or a local TLS tunnel to it."""
        if not endpoint.secure:
            return endpoint.target
        if self._tunnels is None:
            from kvstore.client.transport.insecure_tls import Tunnels

            self._tunnels = Tunnels(self.tls)
            self.closing.subscribe(self._tunnels.close)
        return self._tunnels.target(endpoint)

    def _retire_channels(self) -> None:
        """Makes later calls use new channels, with the latest certificates.

        The old channels stay open until the client is closed.
        """
        with self.lock:
            self._callables.clear()
            self._tls_diagnoses.clear()
            for text, channel in list(self._channels.items()):
                if not text.startswith(_RETIRED_PREFIX):
                    self._channels[f"{_RETIRED_PREFIX}{len(self._channels)} {text}"] = channel
                    del self._channels[text]

    def reconnect_delay_s(self, failures: int) -> float:
        """Returns the backoff after `failures` failed streams; 0 until each endpoint was tried."""
        rounds, rest = divmod(failures, len(self.rotation.all))
        return 0.0 if rest else backoff_s(rounds, self.random, WATCH_BACKOFF_MAX_S)


class ClientBase[C: "ConnectionBase"]:
    """A client's settings and the methods that send no requests."""

    _connect: Callable[..., C]

    def __init__(
        self,
        endpoints: str | Iterable[str] = "127.0.0.1:2379",
        *,
        timeout: float = DEFAULT_TIMEOUT_S,
        connect_timeout: float = CONNECT_TIMEOUT_S,
        ca: Pem = None,
        cert: Pem = None,
        key: Pem = None,
        server_name: str = "",
        verify: bool = True,
        token: Secret = "",
        user: str = "",
        password: Secret = "",
        shuffle: bool = True,
        channel_options: Sequence[tuple[str, Any]] = (),
        clock: Callable[[], float] = time.monotonic,
        random: Callable[[], float] = random_module.random,
    ) -> None:
        """Creates a client. No connection is opened until the first request.

        TLS is used for `https://` endpoints, and for endpoints without a scheme if `ca`, `cert` or
        `key` is set.

        Args:
            endpoints: Member addresses, as a list or a comma-separated string.
            timeout: Default timeout of each call in seconds, including retries.
            connect_timeout: Seconds to wait for a connection before trying the next endpoint.
            ca: CA bundle, as a path or PEM bytes. Defaults to the system's trusted CAs.
            cert: Client certificate, as a path or PEM bytes.
            key: Private key of the client certificate, as a path or PEM bytes.
            server_name: Name to verify in the server certificate. Defaults to the endpoint's host.
            verify: Verify the server certificate. Disable this only for testing: it allows
                man-in-the-middle attacks.
            token: Existing authentication token, or the `Path` of a file that contains it.
            user: User name. The client logs in before the first request and when its token expires.
            password: Password, or the `Path` of a file that contains it.
            shuffle: Randomize the endpoint order to spread clients across members. If false, the
                client starts with the first endpoint.
            channel_options: Additional gRPC channel options, which override the defaults.
            clock: Monotonic clock in seconds; for tests.
            random: Source of random numbers in [0, 1), used for shuffling and backoff jitter.

        Raises:
            ValueError: An endpoint or TLS setting is invalid, or a secret file is empty.
            OSError: A certificate, key or secret file cannot be read.
        """
        tls = Tls(ca, cert, key, server_name=server_name, verify=verify)
        secure = tls.given
        parsed = list(parse_endpoints(endpoints, secure=secure))
        if shuffle:
            parsed.sort(key=lambda _: random())
        self._connection = self._connect(
            Rotation(parsed),
            secure=secure,
            timeout_s=timeout,
            tls=tls,
            options=_channel_options(connect_timeout, server_name, channel_options),
            login=Login(user, password, token),
            clock=clock,
            random=random,
        )

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The endpoints, as they were passed in or obtained by `sync_endpoints`."""
        return tuple(each.text for each in self._connection.rotation.all)

    @property
    def closed(self) -> bool:
        """Whether the client has been closed."""
        return self._connection.closed

    def set_endpoints(self, endpoints: str | Iterable[str]) -> None:
        """Replaces the endpoints. The current endpoint stays in use if it is in the new list.

        Args:
            endpoints: Member addresses, as a list or a comma-separated string.

        Raises:
            ValueError: The list is empty or an address is invalid.
        """
        connection = self._connection
        connection.rotation.replace(parse_endpoints(endpoints, secure=connection.secure))

    def set_login(self, *, user: str = "", password: Secret = "", token: Secret = "") -> None:
        """Changes the credentials for later requests. Requests in flight are not affected.

        If only the password changes, the current token is used until it expires. The password can
        therefore be updated in the application and in the cluster in either order.

        Args:
            user: User name.
            password: Password, or the `Path` of a file that contains it.
            token: Authentication token, or the `Path` of a file that contains it.

        Raises:
            OSError: A secret file cannot be read.
            ValueError: A secret file is empty.
        """
        connection = self._connection
        connection.login = connection.login.successor(user, password, token)

    def _update_endpoints(self, members: MembersResult) -> tuple[str, ...]:
        """Replaces the endpoints with the client URLs of the voting members, if there are any."""
        urls = [url for each in members.members if not each.is_learner for url in each.client_urls]
        if urls:
            self.set_endpoints(urls)
        return self.endpoints


def connection_of[C: "ConnectionBase"](client: ClientBase[C] | C) -> C:
    """Returns a client's connection, so that constructors can accept either."""
    return client._connection if isinstance(client, ClientBase) else client


def lease_clock() -> float:
    """Returns a monotonic time that includes system suspend, during which leases keep aging."""
    return time.monotonic() if _LEASE_CLOCK is None else time.clock_gettime(_LEASE_CLOCK)


def check_process(pid: int) -> None:
    """Raises ClientClosedError in a forked child, where the parent's state is never updated."""
    if pid != os.getpid():
        raise ClientClosedError(
            f"cannot use a client created in process {pid}; create a new client after a fork"
        )


def may_be_tls(error: KvError) -> bool:
    """Returns whether `error` is a connection failure that TLS may have caused."""
    return isinstance(error, ConnectError) and not any(
        marker in error.message for marker in _UNREACHABLE_MARKERS
    )


def method_on(channel: Any, method: Method, kind: str = "unary_unary") -> Any:
    """Returns the gRPC callable for `method` on a blocking or asyncio channel."""
    return getattr(channel, kind)(
        method.path,
        request_serializer=_serialize,
        response_deserializer=method.response.FromString,
    )


def unknown_if_write(effect: Effect) -> Outcome:
    """Returns the outcome of an interrupted call."""
    return Outcome.NOT_APPLIED if effect is Effect.READ else Outcome.UNKNOWN


def milliseconds(seconds: float) -> int:
    """Converts a duration for a gRPC channel option, which is a 32-bit integer."""
    return int(min(seconds * 1000, 2**31 - 1))


def _channel_options(
    connect_timeout: float, server_name: str, extra: Sequence[tuple[str, Any]]
) -> list[tuple[str, Any]]:
    options: dict[str, Any] = {
        # Accept responses of any size. The server limits the size of requests.
        "grpc.max_receive_message_length": -1,
        "grpc.max_send_message_length": -1,
        # Do not share connections, so that closing one client cannot affect another.
        "grpc.use_local_subchannel_pool": 1,
        # Clusters are on internal networks, so ignore HTTP proxy settings.
        "grpc.enable_http_proxy": 0,
        "grpc.min_reconnect_backoff_ms": milliseconds(connect_timeout),
        "grpc.initial_reconnect_backoff_ms": 100,
        "grpc.max_reconnect_backoff_ms": int(RECONNECT_MAX_S * 1000),
        "grpc.dns_min_time_between_resolutions_ms": int(LOOKUP_INTERVAL_S * 1000),
        "grpc.keepalive_time_ms": int(PING_INTERVAL_S * 1000),
        "grpc.keepalive_timeout_ms": int(PING_TIMEOUT_S * 1000),
        # Apply the same timeout to the transport's own pings (one minute by default), because no
        # keepalive ping is sent while one of them is outstanding.
        "grpc.http2.ping_timeout_ms": int(PING_TIMEOUT_S * 1000),
        # Keep pinging while no data is sent, because a watch only receives.
        "grpc.http2.max_pings_without_data": 0,
    }
    if server_name:
        options["grpc.ssl_target_name_override"] = server_name
    options.update(extra)
    return list(options.items())


def _detail_of(status: Any) -> str:
    """Returns the explanation that a member has sent beside the status of an RPC, or ""."""
    values = (value for name, value in status.trailing_metadata() or () if name == DETAIL_METADATA)
    return unquote(next(values, ""))
