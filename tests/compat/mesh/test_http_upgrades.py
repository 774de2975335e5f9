"""Tests that real proxies ignore optional upgrade offers, and forward WebSockets."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import aiohttp
import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from tests.support.event_loops import in_real_time
from tests.support.mesh.checking_gateway import resource, route
from tests.support.mesh.envoys import Envoy, XdsServer
from tests.support.mesh.gateways import Gateway
from tests.support.mesh.streams import Streams
from tests.support.mesh.web_backends import EchoBackend, http_request
from tests.support.ports import free_ports
from tests.support.third_party import build, cached_build
from tests.support.tools import require

pytestmark = pytest.mark.compat

OFFERS = ("TLS/1.2", "tls/1.3", "TLS/1.2,TLS/1.1,TLS/1.0", "h2c", "h2,h2c", "CONNECT", "SPDY/3.1")
SERVER = {"port": {"number": 80, "name": "http", "protocol": "HTTP"}, "hosts": ["*"]}
ADMIN = {"to": [{"operation": {"paths": ["/admin"]}}]}
RESOURCES = (
    resource("Gateway", "shop", {"servers": [SERVER]}),
    route("socket", {"uri": {"prefix": "/socket"}}, "*", to="streams", max_body="10"),
    route("all", {"uri": {"prefix": "/"}}, "*", max_body="10"),
    resource("AuthorizationPolicy", "admin", {"action": "DENY", "rules": [ADMIN]}),
)
LISTENERS = ("gateway", "inbound", "outbound", "proxy")


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, int]]:
    """The ports of `LISTENERS`, of their application, and of a sidecar for WebSockets."""
    with ExitStack() as stack:
        backend, streams = EchoBackend("payment"), Streams()
        stack.callback(backend.stop)
        stack.callback(streams.stop)
        services = {"payment": backend.server_port, "streams": streams.port}
        text = "\n---\n".join(RESOURCES)
        gateway = Gateway(tmp_path_factory.mktemp("gateway"), services, text, open=True)
        stack.callback(gateway.stop)
        found = dict(zip(("inbound", "outbound", "proxy", "sockets"), free_ports(4), strict=True))
        at = {name: f"127.0.0.1:{port}" for name, port in (found | services).items()}
        inbound = {
            "8080": {"listen": at["inbound"], "to": at["payment"], "name": "http"},
            "8081": {"listen": at["sockets"], "to": at["streams"], "name": "http-sockets"},
        }
        node = {"inbound": inbound, "calls": {"payment": at["outbound"]}, "proxy": at["proxy"]}
        discovery = XdsServer(gateway.translation(text))
        stack.callback(discovery.stop)
        stack.callback(Envoy(tmp_path_factory.mktemp("sidecar"), discovery, node).stop)
        yield {**found, "gateway": gateway.port, "application": backend.server_port}


def offering(protocol: str) -> dict[str, str]:
    return {"host": "payment", "connection": "keep-alive, Upgrade", "upgrade": protocol}


@pytest.mark.parametrize("listener", LISTENERS)
def test_an_offer_is_removed(ports: dict[str, int], listener: str) -> None:
    for offer in OFFERS:
        response = http_request(("127.0.0.1", ports[listener]), "/", offering(offer))
        assert response.status == 200, offer
        assert "upgrade" not in response.payload["headers"], offer


@pytest.mark.parametrize("listener", ["gateway", "inbound"])
def test_an_offer_avoids_no_policy(ports: dict[str, int], listener: str) -> None:
    with closing(HTTPConnection("127.0.0.1", ports[listener], timeout=20)) as connection:

        def status(path: str, offer: str) -> int:
            connection.request("GET", path, headers=offering(offer))
            response = connection.getresponse()
            response.read()
            return response.status

        # If an offer opened a tunnel, the next request on the connection would not be checked.
        for offer in OFFERS:
            assert [status("/", offer), status("/admin", offer)] == [200, 403], offer
        assert status("/admin", "websocket") == 403


@pytest.mark.parametrize("offer", ["TLS/1.2", "h2c"])
def test_an_offer_avoids_no_body_limit(ports: dict[str, int], offer: str) -> None:
    with closing(HTTPConnection("127.0.0.1", ports["gateway"], timeout=20)) as connection:
        headers = offering(offer) | {"transfer-encoding": "chunked"}
        connection.request("POST", "/", b"b\r\nhello world\r\n0\r\n\r\n", headers)
        response = connection.getresponse()
        assert (response.status, json.load(response)["error"]) == (413, "too_large")


@pytest.mark.parametrize("listener", ["gateway", "sockets"])
@in_real_time("starts processes")
async def test_websockets_are_forwarded(ports: dict[str, int], listener: str) -> None:
    url = f"http://127.0.0.1:{ports[listener]}/socket"
    async with aiohttp.ClientSession() as session, session.ws_connect(url) as socket:
        await socket.send_str("longer than the body limit")
        assert await socket.receive_str() == "LONGER THAN THE BODY LIMIT"


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_java_clients(ports: dict[str, int]) -> None:
    def make(directory: Path) -> None:
        build(directory, "mvn", "-q", "-B", "compile", "dependency:copy-dependencies")

    target = cached_build("httpclient", make) / "target"
    names = ("application", "gateway", "inbound", "outbound")
    command = [require("java"), "-cp", f"{target}/classes:{target}/dependency/*", "UseHttpClients"]
    command += (f"http://127.0.0.1:{ports[name]}/" for name in names)
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    assert [line[:3] for line in lines] == ["200"] * 2 * len(names)
    offers = [json.loads(line[4:])["headers"].get("upgrade") for line in lines]
    assert offers == ["TLS/1.2", "h2c", *[None] * 6]
