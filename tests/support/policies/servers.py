"""The applications and external authorizers behind the Envoys of the generated policy test."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import takewhile
from socketserver import StreamRequestHandler
from typing import Any

import grpc
from envoy.service.auth.v3.external_auth_pb2 import CheckRequest, CheckResponse

from tests.support.mesh.web_backends import LoopbackServer
from tests.support.policies.layout import PROVIDERS

__all__ = ("Servers",)

_Respond = Callable[[str, Mapping[str, str]], tuple[int, str]]


class Servers:
    """Records incoming requests. Tests send one at a time, so the records belong to the latest."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self.responses: Mapping[str, str] = {}
        """How each provider responds: `allow`, `deny` or `fail`."""
        self.consulted: list[str] = []
        self.delivered: list[tuple[str, str]] = []
        """The path and the name of the route, of each request that reached an application."""
        self.http_port = self._serve(partial(_http, self._application))
        self.tcp_port = self._serve(self._echo)
        self.provider_ports = {
            name: self._serve(partial(_http, partial(self._check_http, name)))
            if protocol == "Http"
            else self._serve_grpc(name)
            for name, protocol in PROVIDERS.items()
        }

    def _serve(self, handle: Callable[[StreamRequestHandler], None]) -> int:
        class Handler(StreamRequestHandler):
            def handle(self) -> None:
                handle(self)

        server = LoopbackServer(Handler)
        server.start()
        self._stack.callback(server.stop)
        return server.server_port

    def _serve_grpc(self, name: str) -> int:
        check = grpc.unary_unary_rpc_method_handler(
            partial(self._check_grpc, name),
            CheckRequest.FromString,
            CheckResponse.SerializeToString,
        )
        service = "envoy.service.auth.v3.Authorization"
        handler = grpc.method_handlers_generic_handler(service, {"Check": check})
        server = grpc.server(self._stack.enter_context(ThreadPoolExecutor(1)), [handler])
        port: int = server.add_insecure_port("127.0.0.1:0")
        server.start()
        self._stack.callback(lambda: server.stop(None).wait())
        return port

    def _application(self, target: str, headers: Mapping[str, str]) -> tuple[int, str]:
        self.delivered.append((target.partition("?")[0], headers.get("x-route", "")))
        return 200, "application"

    def _echo(self, connection: StreamRequestHandler) -> None:
        if line := connection.rfile.readline():
            self.delivered.append(("", ""))
            connection.wfile.write(line)

    def _check_http(self, name: str, _target: str, _headers: Mapping[str, str]) -> tuple[int, str]:
        self.consulted.append(name)
        return {"allow": 200, "deny": 403, "fail": 500}[self.responses[name]], f"denied by {name}"

    def _check_grpc(self, name: str, _request: Any, context: grpc.ServicerContext) -> Any:
        self.consulted.append(name)
        response = CheckResponse()
        if self.responses[name] == "fail":
            context.abort(grpc.StatusCode.INTERNAL, "failing on purpose")
        elif self.responses[name] == "deny":
            response.status.code = grpc.StatusCode.PERMISSION_DENIED.value[0]
            response.denied_response.status.code = 403
            response.denied_response.body = f"denied by {name}"
        else:
            response.ok_response.headers.add(header={"key": "x-checked-by", "value": name})
        return response


def _http(respond: _Respond, connection: StreamRequestHandler) -> None:
    """Serves requests without bodies. Unlike `http.server`, it leaves `//a` as it arrived.

    The header `x-checked-by` makes an Envoy with `clearRouteCache` choose the route again.
    """
    while first := connection.rfile.readline():
        if first == b"\r\n":  # as most servers do
            continue
        lines = (each.decode().partition(":") for each in takewhile(bytes.strip, connection.rfile))
        headers = {name: value.strip() for name, _, value in lines}
        status, body = respond(first.split()[1].decode(), headers)
        head = f"HTTP/1.1 {status} -\r\nx-checked-by: http\r\ncontent-length: {len(body)}"
        connection.wfile.write(f"{head}\r\n\r\n{body}".encode())
