"""One TCP connection: splits it into frames, applies the limits and coalesces writes."""

from __future__ import annotations

import asyncio
import logging
import struct
from collections.abc import Awaitable, Callable, Coroutine
from time import monotonic
from typing import Any, Final, Protocol, cast

from kvstore.base.memory import MEMORY, SMALL_BYTES, Reservation
from kvstore.base.network.read_timeout import read_timeout_s
from kvstore.errors import EtcdError, detach
from kvstore.extensions.zookeeper import auditing
from kvstore.extensions.zookeeper.access import AccessPolicy, ConnectionAccess
from kvstore.extensions.zookeeper.identities import x509_id
from kvstore.extensions.zookeeper.jute import JuteError, RequestDecoder, decode_connect
from kvstore.extensions.zookeeper.messages import AddAuth, OpCode, Request, Unsupported
from kvstore.extensions.zookeeper.metrics import ZooKeeperMetrics
from kvstore.extensions.zookeeper.server import ZooKeeperServer
from kvstore.extensions.zookeeper.session import Session
from kvstore.frontends.grpc.http2.client_socket import peer_name
from kvstore.security.settings import certificate_user
from kvstore.store.statemachine.auth.principal import Principal

_LOG = logging.getLogger(__name__)
HANDSHAKE_TIMEOUT_S: Final = 10.0
"""The time to send the connect request and, if one is required, a login."""
_CREDENTIALS_GAP_S: Final = 0.5
"""The time after a client's credentials in which more of them may follow."""
_RESUMED_CREDENTIALS_GAP_S: Final = 0.1
"""The same for a resumed session, which is not renewed until the login."""
_FLUSH_BYTES: Final = 64 * 1024
_FRAMES_PER_SLICE: Final = 512
_STALLED_S: Final = 10.0
_BYTES_PER_SLICE: Final = 64 * 1024
_unpack_length: Final = struct.Struct(">I").unpack_from


class Listener(Protocol):
    """What the connections of one member share. `ZooKeeperListener` implements it."""

    server: ZooKeeperServer
    policy: AccessPolicy
    metrics: ZooKeeperMetrics
    connections: dict[Connection, None]
    ports: dict[bool, int]
    run_command: Callable[[str], Awaitable[str]]
    """Returns the output of a four-letter command."""

    def add(self, connection: Connection) -> None: ...

    def flush_soon(self, connection: Connection) -> None: ...

    def warn(self, address: str, message: str) -> None: ...


class Connection(asyncio.Protocol):
    """A client connection. It is the `Client` of its session."""

    def __init__(self, listener: Listener) -> None:
        self._listener = listener
        self._metrics = listener.metrics
        self._transport: asyncio.Transport
        self._permissions: ConnectionAccess
        self._session: Session | None = None
        self._task: asyncio.Task[None] | None = None
        """The login or four-letter command in progress."""
        self._logging_in = False
        self._credentials_at = 0.0
        self._resumes = False
        self._login_timer: asyncio.TimerHandle | None = None
        self._input = bytearray()
        self._decoder: RequestDecoder | None = None
        """The state of the first frame in `_input`, if it is partly decoded."""
        self._reservation = Reservation(MEMORY.requests)
        self._unsent = Reservation(MEMORY.responses)
        """The large writes in the transport's buffer."""
        self._unread: tuple[int, float] = (0, 0.0)
        """The size of that buffer at the last check, and since when it has had that size."""
        self._output: list[bytes] = []
        self._output_bytes = 0
        self._closed = False
        self._held = False
        """Whether the session has too many requests in progress."""
        self._reading = True
        self._scheduled = False
        self._waiting_since = monotonic()
        """When the connection began to wait for the rest of a frame, or 0."""
        self._handshake_deadline = monotonic() + HANDSHAKE_TIMEOUT_S
        self._sampled_xid = b""
        self._sampled_at = 0.0
        self.address = ""
        self.port = 0
        self.certificate_name: str | None = None
        self.principal: Principal | None = None
        self.may_read = self.may_write = False
        self.audit: Callable[..., None] | None = None
        self.slow_s = listener.policy.slow_requests.threshold_s
        self.received = self.sent = 0

    # ---- asyncio.Protocol ----------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not subclass it
        self._transport = cast("asyncio.Transport", transport)
        name = transport.get_extra_info("peername")
        if isinstance(name, tuple):
            self.address, self.port = str(name[0]).removeprefix("::ffff:"), name[1]
        self._reservation.client = self._unsent.client = self.address
        if transport.get_extra_info("peercert"):  # Empty unless it has been verified.
            try:
                certificate = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
                self.certificate_name = x509_id(certificate) or None
            except ValueError:
                self.warn("certificate is not valid DER, and so gives no x509 identity; reissue it")
        policy = self._listener.policy
        self._permissions = ConnectionAccess(
            policy, peer_name(self._transport), certificate_user(transport)
        )
        self._permissions.has_subject = bool(self.certificate_name)
        if policy.access.audit_log is not None:
            self.audit = self._permissions.record
        self.update_access()
        self._listener.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._closed = True
        self._listener.connections.pop(self, None)
        self._input.clear()
        self._decoder = None
        self._output.clear()
        self._reservation.release()
        self._unsent.release()
        if self._task is not None:
            self._task.cancel()
        if self._login_timer is not None:
            self._login_timer.cancel()
        if self._session is not None:
            self._session.connection_lost()
            self._session = None

    def data_received(self, data: bytes) -> None:
        if not self._closed:
            self._input += data
            self._process()

    def eof_received(self) -> bool:
        # `echo srvr | nc` half-closes the connection before it has the response.
        return self._session is None and self._task is not None

    def pause_writing(self) -> None:
        if self._session is not None:
            self._session.pause_writing()

    def resume_writing(self) -> None:
        self._unsent.release()
        if self._session is not None:
            self._session.resume_writing()

    # ---- receiving -----------------------------------------------------------------------

    def _process(self) -> None:
        """Passes the complete frames to the session, for at most one time slice."""
        if self._closed:
            return
        if self._listener.policy.stale and self._session is not None:
            self.abort()
            return
        try:
            wants_more = self._read_frames()
            if self._session is not None and not self._closed:
                self._session.process()
        except JuteError as error:
            self._drop("malformed", str(error))
        except Exception:
            _LOG.exception("cannot process a ZooKeeper request; please report this bug")
            self._drop("error")
        else:
            self.flush()
            self._set_reading(wants_more and not self._held)
            self._charge()

    def _charge(self) -> None:
        """Charges the requests that this connection buffers to the member's account."""
        if self._closed:
            return
        size = len(self._input)
        if self._session is not None:
            size += self._session.queued_bytes
        try:
            self._reservation.resize(size)
        except EtcdError as error:
            detach(error)
            self._drop("overload", "the member's buffers for requests are full")

    def _read_frames(self) -> bool:
        """Returns whether progress now depends on more input."""
        buffer, at, count = self._input, 0, 0
        size = len(buffer)
        wants_more = True
        while size - at >= 4 and not self._closed:
            length: int = _unpack_length(buffer, at)[0]
            if (self._logging_in or self._permissions.pending) and self._awaits_login(at, length):
                wants_more = False
                break
            if length > SMALL_BYTES and not self._admit_large(length):
                wants_more = False
                break
            end = at + 4 + length
            if end > size:
                break
            is_spent = count == _FRAMES_PER_SLICE or at > _BYTES_PER_SLICE
            if self._held or is_spent or not self._dispatch(at + 4, end):
                wants_more = False
                if not self._held:
                    self._schedule()
                break
            at = end
            count += 1
        del buffer[:at]
        self.received += count
        self._metrics.received += count
        if not buffer or not wants_more:
            self._waiting_since = 0.0
        elif count or not self._waiting_since:
            self._waiting_since = monotonic()
        return wants_more

    def _admit_large(self, length: int) -> bool:
        """Returns whether to receive a large frame now. Before a login, it has to wait."""
        if self._session is None:
            word = length.to_bytes(4)
            if not (word.isalpha() and word.islower()):
                raise JuteError("not a ZooKeeper client, or TLS on a plaintext port")
            if self._task is None:
                self._start(self._run_command(word.decode()))
            return False
        if length > (limit := self._listener.server.settings.max_request_bytes):
            self._drop(
                "too_large",
                f"request has {length} bytes; the limit is {limit} (--zookeeper-max-request-bytes)",
            )
            return False
        return self.may_read

    def _dispatch(self, start: int, end: int) -> bool:
        """Passes a frame to the session. Returns false if decoding it needs another time slice."""
        decoder = self._decoder or RequestDecoder(bytes(self._input[start:end]))
        frame = decoder.frame
        if self._session is None:
            connect = decode_connect(frame)
            if self._listener.policy.stale:
                self.abort()
            else:
                self._resumes = bool(connect.session_id)
                self._session = self._listener.server.connection(self)
                self._session.connect(connect)
            return True
        if (decoded := decoder.step()) is None:
            self._decoder, self._session.active = decoder, True
            return False
        self._decoder = None
        xid, request = decoded
        if type(request) is AddAuth and request.scheme == "digest":
            self._permissions.add_credentials(request[1])
            self._credentials_at = monotonic()
            if self._resumes:
                self._start_login_soon()
        if type(request) is Unsupported and request.opcode == OpCode.RECONFIG:
            self.warn("reconfig is not supported; use `kvstore member add` and `member remove`")
        elif not self._sampled_xid and xid > 0:
            self._sampled_xid, self._sampled_at = frame[:4], monotonic()
        self._session.request(xid, request, len(frame))
        return True

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._run_scheduled)

    def _run_scheduled(self) -> None:
        self._scheduled = False
        self._process()

    def _set_reading(self, reading: bool) -> None:
        if reading != self._reading and not self._closed:
            self._reading = reading
            (self._transport.resume_reading if reading else self._transport.pause_reading)()

    def pause_reading(self) -> None:
        """Stops passing requests to the session."""
        self._held = True
        self._waiting_since = 0.0
        self._set_reading(False)

    def resume_reading(self) -> None:
        """Undoes `pause_reading`."""
        self._held = False
        self._schedule()

    def check_limits(self, now: float) -> None:
        """Closes the connection if the client is too slow. The session handles idle clients."""
        self._charge()
        self._check_unread(now)
        established = self._session is not None and self.may_read
        working = self._task is not None and not self._task.done()
        if (self._closed or not (established or working)) and now > self._handshake_deadline:
            if self._session is not None and self._permissions.admitted and not self.may_read:
                self.log_denial()
            self._drop("timeout")
        elif self._waiting_since and now - self._waiting_since > read_timeout_s(len(self._input)):
            self._drop("timeout")
        if now - self._credentials_at > _CREDENTIALS_GAP_S:
            self._start_login()  # For a client that has sent nothing after its credentials.

    def _check_unread(self, now: float) -> None:
        """Closes the connection if the client has stopped reading, and others lack that memory."""
        size = self._transport.get_write_buffer_size() if self._unsent.size_bytes else 0
        if not size or size != self._unread[0]:
            self._unread = size, now
        elif now - self._unread[1] > _STALLED_S and self._unsent.share.is_contended:
            self._evict()

    def _evict(self) -> None:
        self._unsent.share.evictions += 1
        self._drop("overload", "the member's memory for responses is full")

    # ---- sending -------------------------------------------------------------------------

    def send(self, data: bytes) -> None:
        """Queues a frame. The frames of one event loop iteration are written together."""
        if self._closed:
            return
        if not self._output:
            self._listener.flush_soon(self)
        self._append(data)
        if self._output_bytes >= _FLUSH_BYTES:
            self.flush()

    def send_now(self, data: bytes) -> None:
        """Writes a frame, after the queued ones."""
        if not self._closed:
            self._append(data)
            self.flush()

    def _append(self, data: bytes) -> None:
        if self._sampled_xid and data.startswith(self._sampled_xid, 4):
            self._sampled_xid = b""
            self._metrics.observe(monotonic() - self._sampled_at)
        self._output.append(data)
        self._output_bytes += len(data)

    def flush(self) -> None:
        """Writes the queued frames."""
        output = self._output
        if not output or self._transport.is_closing():
            return
        self._output, self._output_bytes = [], 0
        self.sent += len(output)
        self._metrics.sent += len(output)
        data = b"".join(output)
        self._transport.write(data)
        if self._transport.get_write_buffer_size() > SMALL_BYTES:
            self._unsent.charge(len(data))
            if self._unsent.share.is_overdrawn:
                self._evict()

    def close(self) -> None:
        """Closes the connection after the queued frames have been sent."""
        if not self._closed:
            self.flush()
            self._closed = True
            self._handshake_deadline = monotonic() + HANDSHAKE_TIMEOUT_S
            self._transport.close()

    def abort(self) -> None:
        """Closes the connection immediately. The client fails over to another member."""
        self._closed = True
        self._output.clear()
        self._transport.abort()

    def warn(self, message: str) -> None:
        """Logs a problem with this client, at a limited rate."""
        self._listener.warn(self.address, message)

    def log_denial(self) -> None:
        """Logs the permission that this client lacks, at a limited rate."""
        self._listener.policy.warn(self.address, self.principal)

    def log_slow(self, request: Request, took_s: float, size: int, sent: int | None) -> None:
        """Adds a request to the log of slow requests."""
        self._listener.policy.slow_requests.record(
            took_s, *self._permissions.actor[:3], *auditing.summary(request), size, sent
        )

    def _drop(self, reason: str, message: str = "") -> None:
        if not self._closed:
            self._metrics.dropped[reason] += 1
            if message:
                self.warn(f"closing the connection: {message}")
        self.abort()

    # ---- logins and commands -------------------------------------------------------------

    def update_access(self) -> None:
        """Applies the current users and permissions."""
        permissions = self._permissions
        keep = permissions.update()
        self.principal = permissions.principal
        self.may_read, self.may_write = permissions.may_read, permissions.may_write
        if not keep:
            self._drop("denied")
        elif self._input:
            self._schedule()

    def auth_changed(self) -> None:
        """Applies a change to the users or their permissions."""
        could_write = self.may_write
        self.update_access()
        if could_write and not self.may_write and not self._closed and self._session is not None:
            self._session.lost_write_permission()

    def sasl_finished(self, user: str, accepted: bool) -> None:
        """Records the result of SASL authentication, and updates the permissions."""
        self._permissions.sasl_finished(user, accepted)
        self.update_access()

    def _awaits_login(self, at: int, length: int) -> bool:
        """Returns whether the frame at `at` must wait until earlier credentials are verified."""
        if not self._logging_in and length <= SMALL_BYTES:
            opcode = self._input[at + 8 : at + 12]
            if len(opcode) < 4 or int.from_bytes(opcode) == OpCode.AUTH:
                return False
        self._start_login()
        return True

    def _start_login_soon(self) -> None:
        if self._login_timer is not None:
            self._login_timer.cancel()
        loop = asyncio.get_running_loop()
        self._login_timer = loop.call_later(_RESUMED_CREDENTIALS_GAP_S, self._start_login)

    def _start_login(self) -> None:
        if self._permissions.pending and not self._logging_in and not self._closed:
            self._logging_in = True
            self._start(self._log_in())

    async def _log_in(self) -> None:
        could_write = self.may_write
        await self._permissions.log_in()
        self._logging_in = False
        self.update_access()
        if not self.may_read and monotonic() > self._handshake_deadline:
            self._drop("timeout")
        elif self._session is not None and not could_write:
            self._session.logged_in()

    async def _run_command(self, name: str) -> None:
        self._transport.write((await self._listener.run_command(name)).encode())
        self.close()

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        self._task = asyncio.get_running_loop().create_task(work)
        self._task.add_done_callback(self._finished)

    def _finished(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            if isinstance(error, EtcdError):
                detach(error)
            else:
                _LOG.error("ZooKeeper request failed; please report this bug", exc_info=error)
            # Not AUTH_FAILED, after which a client would never retry.
            self.abort()
