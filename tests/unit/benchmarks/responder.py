"""A no-op server that immediately returns a fixed response to every call."""

from __future__ import annotations

import select
import socket
import struct

from benchmarks.generator.requests import framed
from kvstore.frontends.grpc.http2 import frames
from kvstore.frontends.grpc.http2.headers import encode

__all__ = ("Responder",)

_HEAD = struct.Struct(">BHBBL")
_WINDOW = 2**30


def _response_fragments(message: bytes, status: bytes) -> tuple[bytes, ...]:
    """Returns the fragments of a response, to be joined with the 4-byte stream ID."""
    head = encode(((b":status", b"200"), (b"content-type", b"application/grpc")))
    tail = encode(((b"grpc-status", status), (b"grpc-message", b"")))
    body = framed(message)

    def start(length: int, kind: int, flags: int) -> bytes:
        return length.to_bytes(3, "big") + bytes((kind, flags))

    return (
        start(len(head), frames.HEADERS, frames.END_HEADERS),
        head + start(len(body), frames.DATA, 0),
        body + start(len(tail), frames.HEADERS, frames.END_HEADERS | frames.END_STREAM),
        tail,
    )


class Responder:
    """Listens on a free loopback port. `serve` runs until `stop` is called."""

    def __init__(self, message: bytes = bytes(40), status: bytes = b"0") -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self.calls = 0
        self._fragments = _response_fragments(message, status)
        self._rests: dict[socket.socket, bytes] = {}
        self._stopped = False

    def stop(self) -> None:
        """Makes `serve` return. Thread-safe."""
        self._stopped = True

    def serve(self) -> None:
        poll = select.epoll()
        poll.register(self._listener, select.EPOLLIN)
        by_file: dict[int, socket.socket] = {}
        try:
            while not self._stopped:
                for file, _ in poll.poll(0.1):
                    if file == self._listener.fileno():
                        one, _ = self._listener.accept()
                        one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                        one.sendall(
                            frames.settings([(frames.Setting.INITIAL_WINDOW_SIZE, _WINDOW)])
                            + frames.window_update(0, _WINDOW)
                        )
                        by_file[one.fileno()] = one
                        self._rests[one] = b"?"
                        poll.register(one, select.EPOLLIN)
                    elif not self._respond(by_file[file]):
                        poll.unregister(file)
                        by_file.pop(file).close()
        finally:
            poll.close()
            for one in (*by_file.values(), self._listener):
                one.close()

    def _respond(self, one: socket.socket) -> bool:
        """Reads once and responds to complete requests. Returns False if the client is gone."""
        try:
            data = one.recv(256 * 1024)
        except OSError:
            return False
        if not data:
            return False
        rest = self._rests[one]
        if rest == b"?":
            # The generator sends the preface in one write, so on loopback it arrives in one read.
            data = data[len(frames.PREFACE) :]
        elif rest:
            data = rest + data
        out: list[bytes] = []
        fragments, unpack = self._fragments, _HEAD.unpack_from
        position, end, taken = 0, len(data), 0
        while end - position >= 9:
            high, low, kind, flags, stream = unpack(data, position)
            stop = position + 9 + (high << 16 | low)
            if stop > end:
                break
            position = stop
            if kind == frames.DATA:
                taken += high << 16 | low
                if flags & frames.END_STREAM:
                    out.append(stream.to_bytes(4, "big").join(fragments))
        self._rests[one] = data[position:]
        self.calls += len(out)
        if taken:
            out.append(frames.window_update(0, taken))
        try:
            one.setblocking(True)
            one.sendall(b"".join(out))
        except OSError:
            return False
        return True
