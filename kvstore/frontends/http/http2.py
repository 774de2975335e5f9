"""Serves a request that has arrived on an HTTP/2 stream of the client port.

The gRPC server owns the connection, and has checked the header fields against HTTP/2's rules. The
handler gets the same `Request` as over HTTP/1, within the same limits.
"""

from __future__ import annotations

import asyncio
import logging
import re
from typing import Any, Final, cast

from multidict import CIMultiDict

from kvstore.frontends.grpc.http2.headers import Field
from kvstore.frontends.grpc.http2.http_stream import HttpStream
from kvstore.frontends.http.cached_responses import EncodedResponse
from kvstore.frontends.http.channel import Channel
from kvstore.frontends.http.flow_control import FlowControl
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.request_line import (
    HEADERS_MAX,
    LINE_BYTES_MAX,
    METHOD_SYNTAX,
    TARGET_SYNTAX,
    BadRequestError,
    RequestLine,
)
from kvstore.frontends.http.response import WITHOUT_BODY, Response, current_second, http_date
from kvstore.frontends.http.site import Site
from kvstore.frontends.http.wait import Wait
from kvstore.frontends.http.wait_table import ParkedQuery

_LOG = logging.getLogger(__name__)

_METHOD: Final = re.compile(METHOD_SYNTAX)
_TARGET: Final = re.compile(TARGET_SYNTAX)
_CONTROL_CHARACTER: Final = re.compile(rb"[\0-\x08\n-\x1f\x7f]")


def _request_line(pseudo: dict[bytes, bytes]) -> RequestLine:
    """Returns the method and the target. Raises `BadRequestError`."""
    method = pseudo[b":method"].decode("latin-1")
    path = pseudo[b":path"].decode("latin-1").replace(" ", "%20")
    if len(path) > LINE_BYTES_MAX:
        raise BadRequestError(f"the path exceeds {LINE_BYTES_MAX} bytes", 414)
    if not _METHOD.fullmatch(method):
        raise BadRequestError("invalid method")
    if (found := _TARGET.fullmatch(path)) is None:
        raise BadRequestError("invalid path")
    return RequestLine(method, found[1])


def _headers(fields: list[Field]) -> CIMultiDict[str]:
    """Returns the headers, in which `:authority` replaces Host. Raises `BadRequestError`."""
    if len(fields) > HEADERS_MAX:
        raise BadRequestError(f"the request has more than {HEADERS_MAX} headers", 431)
    headers = CIMultiDict[str]()
    for name, value in fields:
        if _CONTROL_CHARACTER.search(value):
            raise BadRequestError(f"invalid character in the {name.decode()} header")
        if name == b":authority" or not name.startswith(b":"):
            headers.add(name.decode(), value.decode(errors="surrogateescape").strip(" \t"))
    if ":authority" in headers:
        headers["host"] = headers.pop(":authority")
    if "host" not in headers:
        raise BadRequestError("the :authority header is missing")
    if len(headers.getall("host")) > 1:
        raise BadRequestError("duplicate Host header")
    if "cookie" in headers:  # HTTP/2 may split it into several fields
        headers["cookie"] = "; ".join(headers.getall("cookie"))
    return headers


def _send_continue(channel: Channel, stream: HttpStream) -> None:
    """Requests the body, if the client waits for that."""
    if channel.owes_continue:
        channel.owes_continue = False
        stream.send_headers(100, [])


class Http2Body:
    """Reads a request's body from its stream. Implements `Body`."""

    def __init__(self, channel: Channel, stream: HttpStream) -> None:
        self._channel = channel
        self._stream = stream

    def is_eof(self) -> bool:
        return self._stream.has_whole_body

    def read_nowait(self) -> bytes:
        _send_continue(self._channel, self._stream)
        return self._stream.read()

    async def readany(self) -> bytes:
        while not (data := self.read_nowait()) and not self.is_eof():
            await self._stream.wait()
        return data


class Http2Writer:
    """Sends a response on its stream. Implements `ResponseWriter`."""

    def __init__(self, channel: Channel, stream: HttpStream, method: str) -> None:
        self._channel = channel
        self._stream = stream
        self._method = method
        self._unsent: int | None = None
        """The bytes that the body still lacks, or None if its length is unknown."""

    def send(self, response: Response) -> None:
        """Sends a whole response."""
        self._send_head(response, len(response.body))
        self._write(response.body)
        self.end()

    def start(self, response: Response, length: int | None) -> None:
        _send_continue(self._channel, self._stream)
        self._send_head(response, length)
        if self._unsent == 0:
            self.end()

    async def write(self, data: bytes | bytearray) -> None:
        if self._channel.transport.is_closing():
            raise ConnectionResetError("the client has disconnected")
        self._write(data)
        if self._channel.writable is not None:
            await self._channel.writable.wait()

    def switch_protocol(self, protocol: asyncio.Protocol, head: bytes) -> bool:
        return False

    def end(self) -> None:
        """Ends the response, or resets the stream if the body lacks a part of its length."""
        self._stream.is_complete = not self._unsent
        self._channel.transport.close()

    def _send_head(self, response: Response, length: int | None) -> None:
        status, lines = response.status, response.all_lines(length, self._method)
        fields: list[Field] = []
        for line in f"{lines}\r\nDate: {http_date(current_second())}".split("\r\n")[1:]:
            name, _, value = line.partition(": ")
            fields.append((name.lower().encode(), value.encode("utf-8", "surrogateescape").strip()))
        self._stream.send_headers(status, fields)
        self._unsent = 0 if self._method == "HEAD" or status in WITHOUT_BODY else length

    def _write(self, data: bytes | bytearray) -> None:
        if self._unsent is not None:
            data = data if len(data) <= self._unsent else data[: self._unsent]
            self._unsent -= len(data)
        if data:
            self._channel.transport.write(data)


class Http2Protocol(asyncio.Protocol):
    """Runs the handler of one stream in a task, which is canceled if the stream is reset."""

    def __init__(self, site: Site, stream: HttpStream) -> None:
        self._site = site
        self._stream = stream
        self.task: asyncio.Task[None] | None = None
        self._parked: ParkedQuery | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._channel = Channel(cast("FlowControl", transport), self._site.port)
        if self._site.closed:
            self.close()
            return
        self._site.connections.add(self)
        self._start(None)

    def connection_lost(self, exc: Any) -> None:
        self._site.connections.discard(self)
        if self._parked is not None:
            self._site.waits.leave(self._parked)
            self._parked = None
        task, self.task = self.task, None
        if task is not None:
            task.cancel()

    def pause_writing(self) -> None:
        self._channel.pause_writing()

    def resume_writing(self) -> None:
        self._channel.resume_writing()

    def close(self) -> None:
        """Ends the stream, with a reset unless its response is complete."""
        self._channel.transport.close()

    def resume(self, query: ParkedQuery, response: EncodedResponse | None) -> None:
        """Runs the handler again. The request has no `cache_key`, so its wait was not shared."""
        assert query.request is not None
        self._parked = None
        query.report_to(query.request)
        self._start(query.request)

    def _start(self, resumed: Request | None) -> None:
        self.task = asyncio.create_task(self._run(resumed), context=self._channel.new_context())

    async def _run(self, resumed: Request | None) -> None:
        try:
            request = None if self._stream.is_closing() else resumed or self._new_request()
            if request is not None:
                await self._serve(request)
        except asyncio.CancelledError:
            # A canceled task keeps its traceback, in which `asyncio.timeout` refers to the task.
            pass
        except Exception:
            _LOG.exception("cannot send an HTTP response; please report this error")
        finally:
            self.task = None
            if self._parked is None:
                self.close()

    def _new_request(self) -> Request | None:
        """Returns the stream's request, or responds to an invalid one and returns None."""
        channel, stream = self._channel, self._stream
        pseudo = {name: value for name, value in stream.fields if name.startswith(b":")}
        writer = Http2Writer(channel, stream, pseudo[b":method"].decode("latin-1"))
        try:
            line, headers = _request_line(pseudo), _headers(stream.fields)
        except BadRequestError as error:
            writer.send(error.response())
            return None
        length = None if stream.content_length < 0 else stream.content_length
        request = Request(channel, line, headers, {}, length, Http2Body(channel, stream), writer)
        if self._site.sample is not None:
            request.trace = self._site.sample(headers)
        return request

    async def _serve(self, request: Request) -> None:
        result = await self._site.respond(request)
        writer = cast("Http2Writer", request.writer)
        if result is None or self._stream.is_closing():
            return
        if isinstance(result, Wait):
            self._parked = self._site.waits.park(self, request, result)
        elif request.is_responding:
            writer.end()
        else:
            writer.send(result)
