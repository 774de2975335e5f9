"""Loopback trace collectors for Zipkin and for OTLP over gRPC."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler
from typing import Any

import grpc

from tests.support.mesh.web_backends import LoopbackServer

__all__ = ("OtlpCollector", "ZipkinCollector")

_EXPORT = "/opentelemetry.proto.collector.trace.v1.TraceService/Export"


class ZipkinCollector(LoopbackServer):
    """Records the spans it receives."""

    def __init__(self) -> None:
        super().__init__(_Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/api/v2/spans"
        self.spans: list[Any] = []
        self.start()


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        assert isinstance(self.server, ZipkinCollector)
        body = b""  # Envoy uses chunked encoding
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size)
            self.rfile.readline()
        self.rfile.readline()
        if self.path == "/api/v2/spans":
            self.server.spans += json.loads(body)
        self.send_response(202)
        self.end_headers()

    def log_message(self, *_: Any) -> None:
        """Suppresses the request log."""


class OtlpCollector:
    """Records raw export requests, in which the service name appears verbatim."""

    def __init__(self) -> None:
        self.messages: list[bytes] = []
        self.response = b""
        self._server = grpc.server(ThreadPoolExecutor(1))
        export = grpc.unary_unary_rpc_method_handler(self._take)
        service, method = _EXPORT.strip("/").split("/")
        self._server.add_generic_rpc_handlers(
            (grpc.method_handlers_generic_handler(service, {method: export}),)
        )
        self.url = f"http://127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def _take(self, message: bytes, _: Any) -> bytes:
        self.messages.append(message)
        return self.response

    def stop(self) -> None:
        self._server.stop(None).wait()
