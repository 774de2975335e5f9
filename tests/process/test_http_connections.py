"""Tests half-closed connections and clients that do not read, on every HTTP listener."""

from __future__ import annotations

import base64
import http.client
import json
import re
import signal
import socket
import ssl
import threading
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import h2.connection
import h2.events
import h2.settings
import pytest

from kvstore.base.memory import MEMORY
from tests.support.certificates import CertificateAuthority
from tests.support.ports import free_ports
from tests.support.servers import Server, make_cluster
from tests.support.sizes import nightly
from tests.support.time_limits import until, within_s

pytestmark = [pytest.mark.integration, pytest.mark.process]

BYTES_MAX = MEMORY.responses.limit_bytes // 3
"""The unread responses above which connections are closed at their deadline."""
OK = b"HTTP/1.1 200 OK\r\n"


def request(line: str, body: object = None, *headers: str) -> bytes:
    data = b"" if body is None else json.dumps(body).encode()
    length = [f"Content-Length: {len(data)}"] if data else []
    lines = (f"{line} HTTP/1.1", "Host: 127.0.0.1", *length, *headers, "", "")
    return "\r\n".join(lines).encode() + data


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def read_all(sock: socket.socket) -> bytes:
    with sock, sock.makefile("rb") as file:
        return file.read()


@dataclass
class Member:
    server: Server
    ports: dict[str, int]
    tls: ssl.SSLContext

    def send(self, listener: str, data: bytes, *, half_close: bool = False) -> socket.socket:
        sock = socket.create_connection(("127.0.0.1", self.ports[listener]), 30)
        if listener == "tls":
            sock = self.tls.wrap_socket(sock, server_hostname="127.0.0.1")
        sock.sendall(data)
        if half_close:
            socket.socket.shutdown(sock, socket.SHUT_WR)  # SSLSocket's would stop decrypting
        return sock

    def call(self, listener: str, line: str, body: object = None) -> tuple[Any, str]:
        """Returns the JSON body of a successful response, and its Consul index."""
        with self.send(listener, request(line, body)) as sock:
            response = http.client.HTTPResponse(sock)
            response.begin()
            assert response.status == 200
            return json.loads(response.read() or "null"), response.headers["X-Consul-Index"]

    def metric(self, name: str) -> float:
        with urllib.request.urlopen(f"{self.server.http}/metrics", timeout=30) as response:
            found = re.search(rf"^{re.escape(name)} (\S+)", response.read().decode(), re.M)
        return float(found[1]) if found else -1

    def connections(self) -> float:
        return self.metric('kvstore_port_connections{port="consul"}')

    def register(self, service: str, port: int) -> None:
        self.call("consul", "PUT /v1/agent/service/register", {"Name": service, "Port": port})

    def anonymous_mib(self) -> int:
        assert self.server.process is not None
        status = Path(f"/proc/{self.server.process.pid}/status").read_text()
        return int(status.partition("RssAnon:")[2].split()[0]) // 1024


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    directory = tmp_path_factory.mktemp("http")
    authority = CertificateAuthority(directory / "certs", strict=True)
    own, ports = (
        authority.issue("server"),
        dict(zip(("consul", "tls", "eureka"), free_ports(3), strict=True)),
    )
    flags = (
        "--listen-consul=http://127.0.0.1:{consul},https://127.0.0.1:{tls}".format_map(ports),
        "--listen-eureka=127.0.0.1:{eureka}".format_map(ports),
        *(f"--cert-file={own.cert}", f"--key-file={own.key}"),
    )
    with make_cluster(directory, extra=flags) as cluster:
        (server,) = cluster.servers
        ports |= {"client": server.client_port, "metrics": server.http_port}
        running = Member(server, ports, ssl.create_default_context(cafile=authority.file))
        until(lambda: running.connections() == 0)
        running.register("web", 1)
        yield running
        assert "Traceback" not in server.log()


REGISTER = request("PUT /v1/agent/service/register", {"Name": "half"})
REQUESTS = [
    *((listener, REGISTER) for listener in ("consul", "tls")),
    *((listener, request("GET /v1/health/service/web?stale")) for listener in ("consul", "tls")),
    ("consul", request("GET /v1/catalog/services?consistent", None, "Connection: close")),
    (
        "consul",
        request("PUT /v1/kv/a", None, "Transfer-Encoding: chunked") + b"1\r\na\r\n0\r\n\r\n",
    ),
    ("consul", request("PUT /v1/kv/a", "a" * 400_000)),
    ("tls", request("PUT /v1/kv/a", "a" * 400_000)),
    ("eureka", request("GET /eureka/apps")),
    ("client", request("GET /api/v1/services")),
    ("client", request("POST /v3/kv/put", {"key": b64("k")})),
    ("client", request("POST /v3/lease/keepalive", {"ID": 1})),
    ("metrics", request("GET /health")),
]


def test_every_half_closed_request_gets_its_response(member: Member) -> None:
    failed = []
    for listener, data in REQUESTS:
        for count in (1, 1, 1, 1 if b"close" in data else 3):  # repeats use the fast path
            received = read_all(member.send(listener, data * count, half_close=True))
            if received.count(OK) != count:
                failed.append((listener, data[:40], count, received[:80]))
    assert failed == []


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_close_notify_in_the_packet_of_the_request(member: Member, version: ssl.TLSVersion) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.maximum_version = version
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = context.wrap_bio(incoming, outgoing)
    sock = socket.create_connection(("127.0.0.1", member.ports["tls"]), 30)
    while True:
        with suppress(ssl.SSLWantReadError):
            tls.do_handshake()
            break
        sock.sendall(outgoing.read())
        incoming.write(sock.recv(65_536))
    tls.write(REGISTER)
    with suppress(ssl.SSLWantReadError):
        tls.unwrap()
    sock.sendall(outgoing.read())
    sock.shutdown(socket.SHUT_WR)
    incoming.write(read_all(sock))
    assert tls.read().startswith(OK)


def test_an_incomplete_request_is_not_executed(member: Member) -> None:
    data = request("PUT /v1/kv/incomplete", "value")
    assert read_all(member.send("consul", data[:-2], half_close=True)).startswith(b"HTTP/1.1 400")
    assert read_all(member.send("consul", data[:20], half_close=True)) == b""
    assert read_all(member.send("tls", b"", half_close=True)) == b""
    assert "incomplete" not in member.call("consul", "GET /v1/kv/?keys")[0]


def test_blocking_queries_outlive_a_half_close_but_not_a_disconnect(member: Member) -> None:
    _, index = member.call("consul", "GET /v1/health/service/web")
    query = request(f"GET /v1/health/service/web?index={index}")
    listeners = ("consul", "tls") * 3  # the first of each runs the handler that the rest share
    gone = [member.send(each, query) for each in listeners]
    waiting = [member.send(each, query, half_close=True) for each in listeners]
    gone_later = member.send("consul", query, half_close=True)
    for sock in gone:
        sock.close()
    assert gone_later.recv(1) == b"H"
    gone_later.close()
    until(lambda: member.connections() == len(waiting), "the disconnected queries are freed")
    member.register("web", 2)
    for sock in waiting:
        head, _, body = read_all(sock).partition(b"\r\n\r\n")
        assert head.startswith(OK)
        assert json.loads(body)[0]["Service"]["Port"] == 2


def test_streams_and_lock_requests_end_with_their_client(member: Member) -> None:
    watch = request("POST /v3/watch", {"create_request": {"key": b64("k")}})
    assert b'"created":true' in read_all(member.send("client", watch, half_close=True))

    def lock() -> bytes:
        lease = member.call("client", "POST /v3/lease/grant", {"TTL": 600})[0]["ID"]
        return request("POST /v3/lock/lock", {"name": b64("lock"), "lease": lease})

    def contenders() -> str:
        keys = {"key": b64("lock/"), "range_end": b64("lock0")}
        return str(member.call("client", "POST /v3/kv/range", keys)[0]["count"])

    assert read_all(member.send("client", lock(), half_close=True)).startswith(OK)
    with member.send("client", lock(), half_close=True) as sock:
        assert sock.recv(1, socket.MSG_PEEK) == b"H"
        until(lambda: contenders() == "2")
    until(lambda: contenders() == "1", "the disconnected client leaves the queue")


@pytest.mark.parametrize("api", ["lock/lock", "election/campaign", "kv", "txn"])
def test_a_client_that_gave_up_on_a_stalled_member_gets_no_lock(member: Member, api: str) -> None:
    lease = member.call("client", "POST /v3/lease/grant", {"TTL": 600})[0]["ID"]
    session = member.call("consul", "PUT /v1/session/create", {})[0]["ID"]
    process = member.server.process
    assert process is not None

    def acquire(name: str) -> socket.socket:
        if api == "kv":
            data = request(f"PUT /v1/kv/locks-kv/{name}?acquire={session}")
        elif api == "txn":
            lock = {"Verb": "lock", "Key": f"locks-txn/{name}", "Session": session}
            data = request("PUT /v1/txn", [{"KV": lock}])
        else:
            data = request(f"POST /v3/{api}", {"name": b64(f"{api}/{name}"), "lease": lease})
        return member.send("client" if "/" in api else "consul", data, half_close=True)

    def holders() -> int:
        if "/" not in api:
            return len(member.call("consul", f"GET /v1/kv/locks-{api}/?keys")[0])
        keys = {"key": b64(f"{api}/"), "range_end": b64(f"{api}0")}
        return int(member.call("client", "POST /v3/kv/range", keys)[0]["count"])

    assert read_all(acquire("half-closed")).startswith(OK)
    for number in range(10):
        process.send_signal(signal.SIGSTOP)
        try:
            acquire(str(number)).close()
        finally:
            process.send_signal(signal.SIGCONT)
        holders()
    assert read_all(acquire("later")).startswith(OK)
    assert holders() == 2


def put_large_values(member: Member) -> bytes:
    """Returns a request whose response has 8 MB, and is built for each client."""
    for number in range(12):
        member.call("consul", f"PUT /v1/kv/large/{number}", "x" * 500_000)
    return request("GET /v1/kv/large/?recurse", None, "Connection: close")


@pytest.mark.parametrize(("window", "count"), [(65_535, 1), (2**30, 4), nightly(2**30, 8)])
def test_a_large_response_over_http2(member: Member, window: int, count: int) -> None:
    """The response exceeds the small window, or the socket's buffers with the large one."""
    for number in range(count):
        member.call(
            "client", "POST /v3/kv/put", {"key": b64(f"h2/{number}"), "value": "A" * 1_500_000}
        )
    client = h2.connection.H2Connection()
    client.initiate_connection()
    client.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: window})
    client.increment_flow_control_window(window)
    target = {":method": "POST", ":path": "/v3/watch", ":scheme": "http", ":authority": "127.0.0.1"}
    client.send_headers(1, list(target.items()))
    watch = {"key": b64("h2/"), "range_end": b64("h20"), "start_revision": 1}
    client.send_data(1, json.dumps({"create_request": watch}).encode(), end_stream=True)
    body = bytearray()
    with member.send("client", client.data_to_send()) as sock:
        time.sleep(0.5)  # a client that is late to read, so that the socket fills
        while len(body) < count * 1_500_000 or not body.endswith(b"\n"):
            sock.sendall(client.data_to_send())
            data = sock.recv(2**20)
            assert data
            for event in client.receive_data(data):
                if isinstance(event, h2.events.DataReceived):
                    body += event.data
                    client.acknowledge_received_data(len(event.data), 1)
    lines = [json.loads(line)["result"] for line in body.splitlines()]
    assert sum(len(each.get("events", ())) for each in lines) >= count
    member.call("client", "POST /v3/kv/deleterange", {"key": b64("h2/"), "range_end": b64("h20")})


@pytest.mark.slow
def test_tls_connections_keep_no_copy_of_a_response(member: Member) -> None:
    member.call("consul", "PUT /v1/kv/one", "x" * 500_000)
    member.call("tls", "GET /v1/kv/one")
    before = member.anonymous_mib()
    with ExitStack() as stack:
        for _ in range(200):
            sock = stack.enter_context(member.send("tls", request("GET /v1/kv/one")))
            with closing(http.client.HTTPResponse(sock)) as response:
                response.begin()
                assert len(response.read()) > 600_000
        assert member.anonymous_mib() - before < 60


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_clients_that_do_not_read_fail_no_other_request(member: Member) -> None:
    large = put_large_values(member)
    everything = request(
        "POST /v3/kv/range", {"key": "AA==", "range_end": "AA=="}, "Connection: close"
    )
    kinds = [("consul", large), ("tls", large), ("client", everything)]
    hurry = threading.Event()

    def succeeds(sock: socket.socket, slowly: bool = False) -> bool:
        with sock, closing(http.client.HTTPResponse(sock)) as response:
            try:
                response.begin()
                while slowly and not hurry.wait(0.1):
                    response.read(4096)
                response.read()
            except OSError, http.client.HTTPException:
                return False
            return response.status == 200

    before, peak, failed = member.anonymous_mib(), 0, 0
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        stack.callback(hurry.set)
        slow = [pool.submit(succeeds, member.send(*kind), True) for kind in kinds]
        time.sleep(5)  # the readers have been at it for a while when the others arrive
        for _ in range(60):
            for kind in kinds:
                stack.enter_context(member.send(*kind))
            failed += not succeeds(member.send(*kinds[0]))
            peak = max(peak, member.anonymous_mib() - before)
        until(
            lambda: member.metric("kvstore_http_unsent_bytes") <= BYTES_MAX, timeout_s=within_s(30)
        )
        hurry.set()
        failed += [each.result() for each in slow].count(False)
    print(f"{failed} failed requests; memory grew by {peak} MiB")
    assert failed == 0
    assert peak < 3 * BYTES_MAX / 2**20
    assert member.metric("kvstore_http_evicted_connections_total") > 100
    until(lambda: member.metric("kvstore_http_unsent_bytes") == 0)
