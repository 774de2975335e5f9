"""Calls `grpc.health.v1.Health/Check` on an open connection, using h2.

`grpcio` is unsuitable here: it cannot use TLS without verifying the certificate, and it trusts its
own CA bundle instead of the host's.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

from kvstore.base.async_import import load
from kvstore.errors import Code
from kvstore.model.checks import limits

if TYPE_CHECKING:
    from h2.connection import H2Connection


PROTOCOL: Final = "h2"
"""ALPN protocol ID."""
_HEADERS, _GOAWAY, _CONTINUATION = 1, 7, 9
_STREAM: Final = 1
_FRAME_BYTES_MAX: Final = 16_384
"""HTTP/2's default maximum frame size. Also limits an encoded header block."""
_FRAMES_MAX: Final = 256
"""Maximum number of frames per response. A typical response has about six."""
_NAMES: Final = {int(code): code.name for code in Code}


class NotGrpcError(Exception):
    """The server's response is not valid gRPC."""


class GrpcStatusError(Exception):
    """The call failed with a status other than OK."""


async def check_health(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    *,
    authority: str,
    service: str,
    secure: bool,
    user_agent: str,
) -> str:
    """Returns the service's health status, such as SERVING. Raises `NotGrpcError`,
    `GrpcStatusError` or OSError."""
    await load("h2.connection")
    from google.protobuf.message import DecodeError
    from h2.config import H2Configuration
    from h2.connection import H2Connection
    from h2.settings import SettingCodes, Settings

    from kvstore.pb import health_pb2 as health

    # Header validation is off: only the gRPC status and the message decide the result.
    connection = H2Connection(
        H2Configuration(
            header_encoding="utf-8", validate_inbound_headers=False, validate_outbound_headers=False
        )
    )
    connection.local_settings = Settings(initial_values={SettingCodes.ENABLE_PUSH: 0})
    connection.initiate_connection()
    connection.send_headers(
        _STREAM,
        [
            (":method", "POST"),
            (":scheme", "https" if secure else "http"),
            (":path", "/grpc.health.v1.Health/Check"),
            (":authority", authority),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
            ("user-agent", user_agent),
        ],
    )
    request = health.HealthCheckRequest(service=service).SerializeToString()
    message = b"\0" + len(request).to_bytes(4, "big") + request
    connection.send_data(_STREAM, message, end_stream=True)
    writer.write(connection.data_to_send())
    try:
        headers, body = await _read_response(connection, reader, writer)
    except asyncio.IncompleteReadError:
        raise NotGrpcError("connection closed before the response was complete") from None
    _check_status(headers)
    if len(body) < 5 or body[0] or int.from_bytes(body[1:5], "big") != len(body) - 5:
        raise NotGrpcError("response body is not a gRPC message")
    try:
        response = health.HealthCheckResponse.FromString(body[5:])
        return str(health.HealthCheckResponse.ServingStatus.Name(response.status))
    except DecodeError, ValueError:
        raise NotGrpcError("cannot decode the response message") from None


def _check_status(headers: dict[str, str]) -> None:
    number = headers.get("grpc-status", "")
    if not number.isdecimal() or len(number) > 3:
        raise NotGrpcError(f"HTTP {headers.get(':status', 'without a status')}")
    if int(number):
        name = _NAMES.get(int(number), number)
        raise GrpcStatusError(f"{name}: {unquote(headers.get('grpc-message', ''))}")


async def _read_response(
    connection: H2Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> tuple[dict[str, str], bytes]:
    """Returns the response's headers, merged with its trailers, and its body."""
    from h2 import events
    from h2.exceptions import H2Error

    headers: dict[str, str] = {}
    body = b""
    frames = _FrameReader(reader)
    while True:
        frame = await frames.read()
        if frame[3] > _CONTINUATION:  # an extension such as ORIGIN, on which h2 raises KeyError
            continue
        try:
            received = connection.receive_data(frame)
        except (H2Error, ValueError) as error:
            raise NotGrpcError(f"invalid HTTP/2 response: {error!s:.100}") from None
        if acknowledgments := connection.data_to_send():
            writer.write(acknowledgments)
        for event in received:
            if isinstance(event, events.ResponseReceived | events.TrailersReceived):
                headers |= {str(name): str(value) for name, value in event.headers}
            elif isinstance(event, events.DataReceived):
                body += event.data
                if len(body) > limits.OUTPUT_BYTES_MAX:
                    raise NotGrpcError("response body is too long")
            elif isinstance(event, events.StreamReset):
                raise NotGrpcError(f"stream was reset (HTTP/2 error {int(event.error_code):02x})")
            elif isinstance(event, events.StreamEnded):
                return headers, body


class _FrameReader:
    """Splits the input into frames in order to enforce limits before h2 buffers anything."""

    def __init__(self, reader: asyncio.StreamReader) -> None:
        self._reader = reader
        self._frames = 0
        self._header_bytes = 0

    async def read(self) -> bytes:
        """Returns the next frame to pass to h2. Raises NotGrpcError or IncompleteReadError."""
        while self._frames < _FRAMES_MAX:
            self._frames += 1
            header = await self._reader.readexactly(9)
            size, kind = int.from_bytes(header[:3], "big"), header[3]
            if size > _FRAME_BYTES_MAX:
                raise NotGrpcError("response is not HTTP/2")
            payload = await self._reader.readexactly(size)
            if kind in (_HEADERS, _CONTINUATION):
                self._header_bytes = size + (self._header_bytes if kind == _CONTINUATION else 0)
                if self._header_bytes > _FRAME_BYTES_MAX:
                    raise NotGrpcError("response headers are too long")
            if kind != _GOAWAY:
                return header + payload
            # h2 rejects every frame after a GOAWAY, but a server that is shutting down gracefully
            # still completes the streams it has accepted.
            if int.from_bytes(payload[:4], "big") < _STREAM:
                raise NotGrpcError("server accepts no calls on this connection")
        raise NotGrpcError("response has too many frames")
