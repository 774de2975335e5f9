"""Tests the retries of a real Envoy gateway when one instance drops every request."""

from __future__ import annotations

import socketserver
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.model.instances import Instance
from tests.support.gateways import Gateway
from tests.support.web_programs import Answer, Program

pytestmark = pytest.mark.compat

NEVER = """
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: payment}
spec:
  hosts: [payment]
  http:
  - route: [{destination: {host: payment}}]
    retries: {attempts: 0}
"""


class _Dying(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        self.request.recv(65_536)


@pytest.fixture
def instances() -> Iterator[tuple[Instance, ...]]:
    good, dying = Program("payment"), socketserver.ThreadingTCPServer(("127.0.0.1", 0), _Dying)
    threading.Thread(target=dying.serve_forever, daemon=True).start()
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

    def answers(method: str) -> set[int]:
        """Returns the statuses of 20 requests. Random balancing misses an instance 1 time in
        500,000."""
        return {gateway.ask("payment", method=method).status for _ in range(20)}

    def posts() -> Iterator[Answer]:
        while True:
            yield gateway.ask("payment", method="POST")

    try:
        assert answers("GET") == {200}
        assert answers("POST") == {200, 503}, (
            "a POST may have been processed and must not be retried"
        )
        refused = next(each for each in posts() if each.status == 503)
        assert refused.told["error"] == "no_answer"
        gateway.discovery.publish(gateway.translation(NEVER))
        assert gateway.discovery.refused == []
        assert answers("GET") == {200, 503}, "the VirtualService disables retries"
    finally:
        gateway.stop()
