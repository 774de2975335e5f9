"""Tests that a change of a workload's mutual TLS mode fails no request and breaks no stream."""

from __future__ import annotations

import json
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from http.client import HTTPConnection, HTTPException
from itertools import pairwise
from pathlib import Path
from queue import SimpleQueue

import grpc
import pytest

from kvstore.client import Client, mesh
from tests.compat.mesh.test_denied_connections import UPGRADE
from tests.compat.mesh.test_sidecars import cluster_with_ca
from tests.support.agents import Agent
from tests.support.policies.layout import resource
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.compat, pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(300)]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")

PAYMENT = """
import grpc, socketserver, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from itertools import takewhile

class Echo(socketserver.StreamRequestHandler):
    def handle(self):
        while data := self.request.recv(100):
            self.request.sendall(data)

class Web(Echo):
    def handle(self):
        while head := b"".join(takewhile(bytes.strip, self.rfile)).lower():
            if b"upgrade: websocket" in head:
                self.wfile.write(b"HTTP/1.1 101 Switching Protocols\\r\\n"
                                 b"connection: upgrade\\r\\nupgrade: websocket\\r\\n\\r\\n")
                return super().handle()
            path = head.split()[1]
            body = b"mutual TLS" if b"x-forwarded-client-cert" in head else b"plaintext"
            if path == b"/slow":
                time.sleep(0.2)
            elif path != b"/":
                body = bytes(int(path[1:]))
            head = b"HTTP/1.1 200 OK\\r\\ncontent-length: %d\\r\\n\\r\\n" % len(body)
            self.wfile.write(head + body)

class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 100

for handler, port in zip((Web, Echo), sys.argv[1:]):
    threading.Thread(target=Server(("127.0.0.1", int(port)), handler).serve_forever).start()
echo = grpc.stream_stream_rpc_method_handler(lambda requests, _: requests)
handlers = [grpc.method_handlers_generic_handler("Test", {"Echo": echo})]
server = grpc.server(ThreadPoolExecutor(8), handlers)
server.add_insecure_port("127.0.0.1:" + sys.argv[3])
server.start()
server.wait_for_termination()
"""
CALLER = (
    "echo $PAYMENT_ADDRESS $PAYMENT_SERVICE_PORT_TCP $PAYMENT_SERVICE_PORT_GRPC; exec sleep 999"
)
TRANSPORTS = {"DISABLE": "plaintext", "PERMISSIVE": "mutual TLS", "STRICT": "mutual TLS"}
SUCCESSES = ("200 plaintext", "200 mutual TLS", ": echo")
Address = tuple[str, int]


class Mesh:
    """`payment` with an HTTP, a TCP and a gRPC port, and `order`, which calls it. Each agent uses
    another member."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        cluster = make_cluster(directory, size=2, extra=cluster_with_ca(directory).servers[0].extra)
        first, second = (each.endpoint for each in stack.enter_context(cluster).servers)
        self.callers_member = second
        self._client = stack.enter_context(Client(cluster.endpoints))
        http, tcp, rpc, own = map(str, free_ports(4))
        ports = (f"--port=http={http}", f"--port=tcp={tcp}", f"--port=grpc={rpc}")
        command = ("--mesh", "--drain=1s", "--", sys.executable, "-c", PAYMENT, http, tcp, rpc)
        payment = Agent(directory / "payment", first, "--service=payment", *ports, *command)
        stack.callback(payment.stop)
        until(lambda: "is UP" in payment.log(), "payment is UP")
        flags = ("--service=order", f"--port={own}", "--mesh", "--upstreams=payment", "--drain=1s")
        order = Agent(directory / "order", second, *flags, "--", "sh", "-c", CALLER)
        stack.callback(order.stop)
        until(lambda: order.output().endswith("\n"), "order has started")
        address, *others = order.output().split()
        ip, _, port = address.partition(":")
        self.http, self.tcp, self.grpc = ((ip, int(each)) for each in (port, *others))
        """The addresses at which `order` reaches `payment`."""
        (instance,) = self._client.registry.get_instances("payment")
        self.direct = instance.address, instance.ports["http"]
        """The HTTP port of payment's sidecar."""
        self.channel = stack.enter_context(grpc.insecure_channel(f"{ip}:{self.grpc[1]}"))

    def apply(self, mode: str, *, for_namespace: bool = False) -> None:
        selector = {} if for_namespace else {"selector": {"matchLabels": {"app": "payment"}}}
        policy = resource(
            "PeerAuthentication", "default", "a", {**selector, "mtls": {"mode": mode}}
        )
        assert self._client.call(mesh.apply({"policy.json": json.dumps(policy)})).accepted

    def wait_for(self, mode: str) -> None:
        """Waits until the caller and the server both apply a mode."""

        def inbound() -> str:
            with socket.create_connection(self.direct, 30) as connection:
                connection.sendall(TLS_HELLO_START)
                connection.settimeout(0.2)
                try:
                    if connection.recv(100).startswith(b"HTTP/1.1 400"):
                        return "DISABLE"
                except OSError:
                    pass
            return "PERMISSIVE" if get(self.direct) == "200 plaintext" else "STRICT"

        until(lambda: get(self.http) == f"200 {TRANSPORTS[mode]}", f"order applies {mode}")
        until(lambda: inbound() == mode, f"payment applies {mode}")


TLS_HELLO_START = b"\x16\x03\x01\x02\x00"
"""A listener that accepts TLS waits for the rest. Any other takes it for a malformed request."""


def send(connection: HTTPConnection, path: str = "/") -> str:
    try:
        connection.request("POST", path)  # not idempotent, so that it is retried least
        response = connection.getresponse()
        return f"{response.status} {response.read().decode()}"
    except (OSError, HTTPException) as error:
        connection.close()
        return repr(error)


def get(address: Address, path: str = "/") -> str:
    with closing(HTTPConnection(*address, timeout=30)) as connection:
        return send(connection, path)


def echo(connection: socket.socket) -> str:
    try:
        connection.sendall(b"hello\n")
        return "echo" if connection.recv(100) == b"hello\n" else "closed"
    except OSError as error:
        return repr(error)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    with ExitStack() as stack:
        yield Mesh(tmp_path_factory.mktemp("mtls"), stack)


@contextmanager
def steady_traffic(site: Mesh) -> Iterator[Counter[str]]:
    """Sends HTTP requests, gRPC calls and new TCP connections, and counts their results."""
    results: Counter[str] = Counter()
    stop, lock = threading.Event(), threading.Lock()

    def call() -> str:
        try:
            return b"".join(site.channel.stream_stream("/Test/Echo")(iter([b"echo"]), 30)).decode()
        except grpc.RpcError as error:
            return error.details()

    def connect() -> str:
        with socket.create_connection(site.tcp, 30) as connection:
            return echo(connection)

    def repeat(protocol: str, request: Callable[[], str]) -> None:
        while not stop.wait(0.005):
            result = request()
            with lock:
                results[f"{protocol}: {result}"] += 1

    with closing(HTTPConnection(*site.http, timeout=30)) as warm, ThreadPoolExecutor(3) as pool:
        senders = {"HTTP": lambda: send(warm), "gRPC": call, "TCP": connect}
        futures = [pool.submit(repeat, *each) for each in senders.items()]
        try:
            until(lambda: len(results) >= len(senders), "traffic flows")
            yield results
        finally:
            stop.set()
        for each in futures:
            each.result()


def burst(site: Mesh) -> Counter[str]:
    """Sends overlapping requests, which use and leave many idle connections between the
    sidecars."""
    with ThreadPoolExecutor(12) as pool:
        return Counter(pool.map(lambda _: get(site.http, "/slow"), range(12)))


EVERY_TRANSITION = ("DISABLE", "PERMISSIVE", "STRICT", "PERMISSIVE", "DISABLE", "STRICT", "DISABLE")


@pytest.mark.parametrize("for_namespace", [False, True])
def test_no_request_fails(site: Mesh, for_namespace: bool) -> None:
    first = EVERY_TRANSITION[0]
    site.apply(first, for_namespace=for_namespace)
    site.wait_for(first)
    burst(site)
    failed = {}
    for before, mode in pairwise(EVERY_TRANSITION):
        with steady_traffic(site) as results:
            site.apply(mode, for_namespace=for_namespace)
            site.wait_for(mode)
            late = burst(site)
        results.update({f"HTTP: {result}": count for result, count in late.items()})
        for result, count in results.items():
            if not result.endswith(SUCCESSES):
                failed[f"{before} to {mode}, {result}"] = count
    assert failed == {}


def test_an_unresponsive_proxy_fails_no_requests_of_others(site: Mesh) -> None:
    from envoy.service.discovery.v3.ads_pb2_grpc import AggregatedDiscoveryServiceStub
    from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryRequest

    from kvstore.extensions.mesh.envoy.resources import ResourceType

    site.apply("DISABLE")
    site.wait_for("DISABLE")
    requests: SimpleQueue[DeltaDiscoveryRequest | None] = SimpleQueue()
    requests.put(DeltaDiscoveryRequest(type_url=ResourceType.CLUSTER, node={"id": "shop/cart/1"}))
    with grpc.insecure_channel(site.callers_member) as channel, ExitStack() as stack:
        stack.callback(requests.put, None)
        stub = AggregatedDiscoveryServiceStub(channel)
        responses = stub.DeltaAggregatedResources(iter(requests.get, None))
        next(responses)  # and never acknowledge it
        with steady_traffic(site) as results:
            site.apply("STRICT")
            site.wait_for("STRICT")
    assert {each: count for each, count in results.items() if not each.endswith(SUCCESSES)} == {}


DOWNLOAD_BYTES = 12 * 2**20


def test_long_lived_connections_survive(site: Mesh) -> None:
    """A change from or to DISABLE replaces the whole listener, so Envoy drains everything."""
    site.apply("PERMISSIVE")
    site.wait_for("PERMISSIVE")
    with ExitStack() as stack:
        tcp = stack.enter_context(socket.create_connection(site.tcp, 30))
        web = stack.enter_context(socket.create_connection(site.http, 30))
        web.sendall(UPGRADE)
        assert b" 101 " in web.recv(1_000)
        messages: SimpleQueue[bytes | None] = SimpleQueue()
        stack.callback(messages.put, None)
        stream = site.channel.stream_stream("/Test/Echo")(iter(messages.get, None))
        download = stack.enter_context(closing(HTTPConnection(*site.http, timeout=30)))
        download.request("GET", f"/{5 * DOWNLOAD_BYTES}")
        body = download.getresponse()

        def check() -> None:
            messages.put(b"ping")
            assert (echo(tcp), echo(web), next(stream)) == ("echo", "echo", b"ping")
            assert len(body.read(DOWNLOAD_BYTES)) == DOWNLOAD_BYTES

        check()
        for mode in ("DISABLE", "PERMISSIVE", "STRICT"):
            with steady_traffic(site):  # so that the stream's connection gets a GOAWAY
                site.apply(mode)
                site.wait_for(mode)
            check()
        time.sleep(12)  # longer than the interval at which the agent checks open connections
        check()


def test_a_draining_connection_delivers_its_last_response_to_a_slow_client(site: Mesh) -> None:
    site.apply("DISABLE")
    site.wait_for("DISABLE")
    with ExitStack() as stack:
        clients = [
            stack.enter_context(closing(HTTPConnection(*site.direct, timeout=30)))
            for _ in range(24)
        ]
        assert {send(each) for each in clients} == {"200 plaintext"}
        site.apply("PERMISSIVE")
        site.wait_for("PERMISSIVE")
        # With some of these sizes, Envoy has the end of the response in its buffer when the
        # kernel's buffers are full.
        sizes = [2**18 * number for number in range(1, len(clients) + 1)]
        for each, size in zip(clients, sizes, strict=True):
            each.request("GET", f"/{size}")
        responses = [each.getresponse() for each in clients]
        assert all(each.will_close for each in responses)
        time.sleep(7)  # the client is busy
        assert [len(b"".join(iter(partial(it.read, 2**20), b""))) for it in responses] == sizes
