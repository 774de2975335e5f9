"""Tests the retries of a real Envoy gateway when one instance drops every request."""

from __future__ import annotations

import socketserver
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.model.instances import Instance
from tests.support.mesh.gateways import Gateway
from tests.support.mesh.web_backends import BackendResponse, EchoBackend

pytestmark = pytest.mark.compat

NO_RETRIES = """
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: payment}
spec:
  hosts: [payment]
  http:
  - route: [{destination: {host: payment}}]
    retries: {attempts: 0}
"""


class _DroppingHandler(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        self.request.recv(65_536)


@pytest.fixture
def instances() -> Iterator[tuple[Instance, ...]]:
    good, dying = (
        EchoBackend("payment"),
        socketserver.ThreadingTCPServer(("127.0.0.1", 0), _DroppingHandler),
    )
    threading.Thread(target=dying.serve_forever, args=(0.05,), daemon=True).start()
    ports = (good.server_port, dying.server_address[1])
    yield tuple(
        Instance("shop", "payment", str(port), "127.0.0.1", {"main": port}) for port in ports
    )
    good.stop()
    dying.shutdown()
    dying.server_close()


def test_only_idempotent_requests_are_retried(
    tmp_path: Path, instances: tuple[Instance, ...]
) -> None:
    gateway = Gateway(tmp_path, {"payment": instances}, open=True)

    def statuses(method: str) -> set[int]:
        """Returns the statuses of 20 requests. Random balancing misses an instance 1 time in
        500,000."""
        return {gateway.request("payment", method=method).status for _ in range(20)}

    def posts() -> Iterator[BackendResponse]:
        while True:
            yield gateway.request("payment", method="POST")

    try:
        assert statuses("GET") == {200}
        assert statuses("POST") == {200, 503}, (
            "a POST may have been processed and must not be retried"
        )
        failed = next(each for each in posts() if each.status == 503)
        assert failed.payload["error"] == "no_answer"
        gateway.discovery.publish(gateway.translation(NO_RETRIES))
        assert gateway.discovery.nacks == []
        assert statuses("GET") == {200, 503}, "the VirtualService disables retries"
    finally:
        gateway.stop()
