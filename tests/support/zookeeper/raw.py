"""A blocking ZooKeeper connection that never reconnects, for tests of the transport."""

from __future__ import annotations

import socket
import ssl
import struct

from tests.support.time_limits import within_s
from tests.support.zookeeper import frames

__all__ = ("RawZooKeeper", "four_letters")


def four_letters(port: int, command: str) -> str:
    """Runs a command as `echo COMMAND | nc` does."""
    with socket.create_connection(("127.0.0.1", port), within_s(15)) as connection:
        connection.sendall(f"{command}\n".encode())
        connection.shutdown(socket.SHUT_WR)
        return b"".join(iter(lambda: connection.recv(65_536), b"")).decode()


class RawZooKeeper:
    """A new or resumed session. Methods raise ConnectionError once the server has disconnected."""

    def __init__(
        self,
        port: int,
        tls: ssl.SSLContext | None = None,
        resume: frames.Connected | None = None,
        timeout_ms: int = 40_000,
    ) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), within_s(15))
        try:
            if tls is not None:
                self.socket = tls.wrap_socket(self.socket, server_hostname="127.0.0.1")
            self.socket.sendall(frames.connect(timeout_ms, *(resume[1:] if resume else ())))
            self.session = frames.Connected.parse(self._frame())
        except OSError:
            self.socket.close()
            raise

    def __enter__(self) -> RawZooKeeper:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()

    def _exactly(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            if not (chunk := self.socket.recv(size - len(data))):
                raise ConnectionResetError("the server closed the connection")
            data += chunk
        return data

    def _frame(self) -> bytes:
        return self._exactly(int.from_bytes(self._exactly(4)))

    def receive(self) -> frames.Reply:
        return frames.Reply(self._frame())

    def call(self, request: bytes, xid: int = 1) -> frames.Reply:
        self.socket.sendall(frames.frame(request, xid))
        return self.receive()

    def log_in(self, credentials: str) -> int:
        """Sends `addauth digest` and returns the error code."""
        return self.call(self.add_auth(credentials), -4).error

    @staticmethod
    def add_auth(credentials: str) -> bytes:
        data = credentials.encode()
        return struct.pack(">iii6si", 100, 0, 6, b"digest", len(data)) + data
