"""A single-threaded client for unary calls that imports grpcio only when it is needed.

Settings, retry policy, login and errors are those of `kvstore.client`; only the transport differs.
If `Channel` meets anything unusual before the server has processed the request, grpcio makes that
attempt and all later ones. If it fails on something unusual afterwards, grpcio repeats only a read.
"""

from __future__ import annotations

import math
import os
import time
from typing import TYPE_CHECKING, Any

from google.protobuf.message import DecodeError

from kvstore.cli.direct.channel import Channel
from kvstore.cli.direct.http2 import NotProcessedError, StatusError
from kvstore.cli.grpc_log import importing_grpc
from kvstore.client.base import ClientBase, ConnectionBase
from kvstore.client.call import Effect, Unary
from kvstore.client.errors import DESERIALIZATION_ERROR, KvError
from kvstore.errors import Code

if TYPE_CHECKING:
    from kvstore.client.blocking.platform import Transport
    from kvstore.client.logins import Metadata
    from kvstore.client.transport.endpoints import Endpoint


_TIMEOUT_MIN_S = 0.1
"""grpcio adjusts connection and keepalive timeouts below this value."""

_IRRELEVANT_VARIABLES = ("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", "GRPC_XDS_")
"""The default CAs are always left to grpcio, and endpoints are never xDS targets."""


def is_supported(flags: dict[str, Any]) -> bool:
    """Returns whether `DirectClient` honors these global flags and the environment."""
    timeouts = flags["dial_timeout"], flags["keepalive_time"], flags["keepalive_timeout"]
    return (
        not flags["debug"]
        and min(timeouts) >= _TIMEOUT_MIN_S
        and not any(_configures_grpcio(name) for name in os.environ)
    )


def _configures_grpcio(variable: str) -> bool:
    return variable.startswith("GRPC_") and not variable.startswith(_IRRELEVANT_VARIABLES)


class _Connection(ConnectionBase):
    """Executes calls like `kvstore.client.blocking.connection.Connection`, without threads."""

    _grpcio: Transport | None = None

    def make_channel(self, endpoint: Endpoint) -> Channel:
        return Channel(endpoint, self.tls, dict(self.options))

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()
        if self._grpcio is not None:
            self._grpcio.close()

    def call[T](
        self, call: Unary[T], deadline: float = math.inf, metadata: Metadata | None = None
    ) -> T:
        """Executes `call` with failover and safe retries. `metadata` replaces the token."""
        attempts = self.attempts(call, deadline, own_token=metadata is None)
        while True:
            endpoint = self.endpoint(call.endpoint)
            sent = self._logged_in(attempts.deadline) if metadata is None else metadata
            timeout_s = attempts.timeout_s(self.clock())
            probe = self.leader_probe(call, attempts)
            try:
                response = self._send(call, endpoint, timeout_s, sent + probe)
            except StatusError as status:
                error = self.failure_of(status.code, status.message, endpoint, call.effect)
                error = self.diagnose_tls(error, endpoint)
            else:
                return call.convert(response)
            time.sleep(self.retry_delay_s(attempts, error, sent, probe))

    def _logged_in(self, deadline: float) -> Metadata:
        login = self.login
        if login.metadata is not None:
            return login.metadata
        try:
            return login.succeeded(self.call(login.call(), deadline, ()))
        except KvError as error:
            return login.failed(error)

    def _send(
        self, call: Unary[Any], endpoint: Endpoint, timeout_s: float | None, metadata: Metadata
    ) -> Any:
        """Makes one attempt. Raises StatusError."""
        deadline = self.clock() + (math.inf if timeout_s is None else timeout_s)
        if endpoint.secure and self.tls.verify and self.tls.ca is None:  # grpcio has its own CAs
            return self._send_with_grpcio(call, endpoint, deadline, metadata)
        channel = self._channel(endpoint)
        try:
            data = channel.call(
                call.method.path,
                call.request.SerializeToString(),
                deadline - self.clock(),
                metadata,
            )
            return call.method.response.FromString(data)
        except DecodeError:
            raise StatusError(Code.INTERNAL, DESERIALIZATION_ERROR) from None
        except StatusError:
            if not channel.unsupported or call.effect is not Effect.READ:
                raise
        except NotProcessedError:
            pass
        return self._send_with_grpcio(call, endpoint, deadline, metadata)

    def _send_with_grpcio(
        self, call: Unary[Any], endpoint: Endpoint, deadline: float, metadata: Metadata
    ) -> Any:
        started = time.monotonic()
        with importing_grpc():
            import grpc

            from kvstore.client.blocking.platform import Transport
        if self._grpcio is None:
            self._grpcio = Transport(
                *(self.rotation, self.secure, self.timeout_s, self.tls),
                *(self.options, self.login, self.clock, self.random),
            )
            import_s, clock = time.monotonic() - started, self.clock
            self.clock = lambda: clock() - import_s  # the import does not count toward a timeout
        timeout_s = None if math.isinf(deadline) else max(deadline - self.clock(), 0.0)
        try:
            return self._grpcio.send(call, endpoint, timeout_s, metadata)
        except grpc.RpcError as failure:
            raise StatusError(Code(failure.code().value[0]), failure.details() or "") from None

    def _change_connection(self, endpoint: Endpoint) -> None:
        super()._change_connection(endpoint)
        if self._grpcio is not None:
            self._grpcio._change_connection(endpoint)

    def _retire_channels(self) -> None:
        super()._retire_channels()
        if self._grpcio is not None:
            self._grpcio._retire_channels()


class DirectClient(ClientBase[_Connection]):
    """Provides the `call` and `close` methods of `Client`, and takes the same arguments."""

    _connect = _Connection

    def call[T](self, call: Unary[T]) -> T:
        """Executes an operation, with failover and with retries where they are safe."""
        return self._connection.call(call)

    def close(self) -> None:
        """Closes all connections."""
        self._connection.close()
