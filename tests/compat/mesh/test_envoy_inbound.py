"""Tests the buffering and forwarding of inbound requests by a real Envoy sidecar."""

from __future__ import annotations

import json
import selectors
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import grpc
import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.model.instances import Instance
from tests.support.mesh.envoys import Envoy, XdsServer
from tests.support.mesh.gateways import ZONE, gateway_metadata
from tests.support.mesh.grpc_apps import Shop, buy
from tests.support.mesh.samples import services
from tests.support.ports import free_ports
from tests.support.time_limits import until
from tests.unit.extensions.mesh.builders import document

pytestmark = [pytest.mark.integration, pytest.mark.compat]

STREAMS = 30
PART = b"x" * 50_000
PARTS = 18
TOTAL_BYTES = STREAMS * PARTS * len(PART)


class Listener(grpc.GenericRpcHandler):
    """A gRPC server that accepts client streams and counts the received bytes."""

    def __init__(self) -> None:
        self.received = 0
        self._lock = threading.Lock()
        self._server = grpc.server(ThreadPoolExecutor(STREAMS), handlers=[self])
        self.port = self._server.add_insecure_port("127.0.0.1:0")
        self._server.start()

    def service(self, _details: Any) -> Any:
        return grpc.stream_unary_rpc_method_handler(self._listen)

    def _listen(self, parts: Iterator[bytes], _context: Any) -> bytes:
        for part in parts:
            with self._lock:
                self.received += len(part)
        return b""

    def stop(self) -> None:
        self._server.stop(None).wait()


class Sink:
    """A TCP server that reads all data and never responds."""

    def __init__(self) -> None:
        self.received = 0
        self._socket = socket.create_server(("127.0.0.1", 0), backlog=STREAMS)
        self.port = self._socket.getsockname()[1]
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def _serve(self) -> None:
        with selectors.DefaultSelector() as found:
            found.register(self._socket, selectors.EVENT_READ)
            while True:
                for key, _ in found.select():
                    assert isinstance(key.fileobj, socket.socket)
                    if key.fileobj is self._socket:
                        try:
                            found.register(self._socket.accept()[0], selectors.EVENT_READ)
                        except OSError:
                            for each in [*found.get_map().values()]:
                                assert isinstance(each.fileobj, socket.socket)
                                each.fileobj.close()
                            return
                    elif part := key.fileobj.recv(100_000):
                        self.received += len(part)
                    else:
                        found.unregister(key.fileobj)
                        key.fileobj.close()

    def stop(self) -> None:
        self._socket.shutdown(socket.SHUT_RDWR)
        self._thread.join()


@contextmanager
def streams(port: int) -> Iterator[None]:
    """Keeps gRPC client streams open after sending a large amount of data on each."""
    over = threading.Event()

    def parts() -> Iterator[bytes]:
        yield from [PART] * PARTS
        over.wait()

    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        call = channel.stream_unary("/tests.Listener/Listen")
        calls = [call.future(parts()) for _ in range(STREAMS)]
        try:
            yield
        finally:
            over.set()
        assert [each.result() for each in calls] == [b""] * STREAMS


@contextmanager
def uploads(port: int) -> Iterator[None]:
    """Keeps HTTP/1.1 uploads open after sending a large amount of data on each."""
    head = b"POST / HTTP/1.1\r\nhost: payment\r\ncontent-length: 9000000\r\n\r\n"
    with ExitStack() as stack:
        for _ in range(STREAMS):
            each = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            each.sendall(head + PART * PARTS)
        yield


@pytest.mark.parametrize(("program", "calls"), [(Listener, streams), (Sink, uploads)])
def test_inbound_sidecar_does_not_buffer_long_requests(
    tmp_path: Path, program: Any, calls: Any
) -> None:
    backend = program()
    (port,) = free_ports(1)
    inbound = {"8080": {"listen": f"127.0.0.1:{port}", "to": f"127.0.0.1:{backend.port}"}}
    discovery = XdsServer(Translation(Policies(()), services()))
    envoy = Envoy(tmp_path, discovery, {"inbound": inbound}, node="shop/payment/1")

    def allocated() -> int:
        return int(json.loads(envoy.admin_get("memory"))["allocated"])

    try:
        before = allocated()
        with calls(port):
            until(lambda: backend.received >= TOTAL_BYTES, "the backend has received all data")
            buffered = allocated() - before
        assert buffered < TOTAL_BYTES / 5, f"Envoy buffered {buffered} of {TOTAL_BYTES} bytes"
    finally:
        envoy.stop()
        discovery.stop()
        backend.stop()


WEB_CALL = {"content-type": "application/grpc-web+proto", "x-grpc-web": "1"}


def web_call(at: tuple[str, int], **headers: str) -> tuple[bytes, dict[str, str]]:
    """Makes a gRPC-Web call as a browser would, and returns the message and the trailers."""
    connection = HTTPConnection(*at, timeout=10)
    connection.request("POST", "/tests.Shop/Buy", bytes(5), WEB_CALL | headers)
    response = connection.getresponse()
    body = response.read()
    connection.close()
    assert (response.status, response.headers["content-type"]) == (200, WEB_CALL["content-type"]), (
        body
    )
    frames = {}
    while body:
        size = int.from_bytes(body[1:5])
        frames[body[0]], body = body[5 : 5 + size], body[5 + size :]
    trailers = frames[0x80].decode().split("\r\n")
    return frames[0], dict(each.split(":", 1) for each in trailers if each)


def test_grpc_web(tmp_path: Path) -> None:
    """Calls through the server's sidecar, a client's sidecar and a gateway."""
    shop = Shop("shop")
    port, behind, edge, gateway_port = free_ports(4)
    inbound = {"listen": f"127.0.0.1:{behind}", "to": f"127.0.0.1:{shop.port}", "name": "grpc-web"}
    own = {"inbound": {"8080": inbound}, "calls": {"plain": f"127.2.0.1:{port}"}}
    of = services(
        Instance("shop", "plain", "1", "127.0.0.1", {"grpc-web": shop.port}),
        Instance("shop", "untold", "1", "127.0.0.1", {"main": shop.port}),
    )
    server = f"{{port: {{number: {edge}, name: web, protocol: GRPC-WEB}}, hosts: [a.example.com]}}"
    documents = (
        document("gw", f"servers: [{server}]", "edge"),
        document(
            "vs",
            "hosts: [a.example.com]\ngateways: [edge]\nhttp: [{route: [{destination: "
            "{host: untold}}]}]",
        ),
    )
    discovery = XdsServer(Translation(Policies(documents), of))
    envoys = []
    try:
        for name, node in (
            ("payment", own),
            ("gateway", gateway_metadata(f"127.0.0.1:{gateway_port}", open=True)),
        ):
            (tmp_path / name).mkdir()
            envoys.append(Envoy(tmp_path / name, discovery, node, f"shop/{name}/1"))
        assert discovery.nacks == []
        for at, host in (
            (("127.0.0.1", behind), "payment"),
            (("127.2.0.1", port), "plain"),
            (("127.0.0.1", edge), "a.example.com"),
            (("127.0.0.1", gateway_port), f"plain.lb.{ZONE}"),
        ):
            found, trailers = web_call(at, host=host)
            assert (found, trailers["grpc-status"].strip()) == (b"shop", "0"), at
        assert buy(f"127.0.0.1:{behind}") == "shop"
    finally:
        for each in envoys:
            each.stop()
        discovery.stop()
        shop.stop()
