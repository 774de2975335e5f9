"""A two-minute quota test with three gateways and three members, one of which is killed."""

from __future__ import annotations

import threading
import time
from collections import Counter
from pathlib import Path

import grpc
import pytest

from kvstore.client import Client, gateway
from tests.support.servers import make_cluster
from tests.support.third_party import leader_of
from tests.unit.extensions.mesh.ext_authz.cluster import CHECK, check_request, decode_response

pytestmark = pytest.mark.process

MINUTE_S = 60
PAUSE_S = 0.08


class GatewayClient(threading.Thread):
    """Sends checks like a gateway: to one member, failing over to the next."""

    def __init__(self, endpoints: list[str], key: str, ended: threading.Event) -> None:
        super().__init__(daemon=True)
        self._endpoints = endpoints
        self._request = check_request(key)
        self._ended = ended
        self.responses: Counter[tuple[int, int]] = Counter()
        """Response counts by (minute according to the response, status)."""

    def run(self) -> None:
        while not self._ended.is_set():
            with grpc.insecure_channel(self._endpoints[0]) as channel:
                try:
                    self._send_checks(channel)
                except grpc.RpcError:
                    self._endpoints.append(self._endpoints.pop(0))

    def _send_checks(self, channel: grpc.Channel) -> None:
        call = channel.unary_unary(CHECK)
        while not self._ended.wait(PAUSE_S):
            response = decode_response(call(self._request, timeout=0.5))
            reset_s = int(response.headers.get("ratelimit-reset", 0))
            # The member's minute may roll over a few milliseconds before the leader's.
            self.responses[int((time.time() + reset_s + 1) / MINUTE_S), response.status] += 1


@pytest.mark.nightly
@pytest.mark.timeout(400)
def test_quota_of_a_thousand_per_minute_holds_when_the_leader_is_killed(tmp_path: Path) -> None:
    ended = threading.Event()
    with make_cluster(tmp_path, size=3) as cluster, Client(cluster.endpoints) as client:
        client.call(gateway.set_plan("gold", per_minute=1000))
        key = client.call(gateway.create_key("alice", "gold")).key
        endpoints = [each.endpoint for each in cluster.servers]
        gateway_clients = [
            GatewayClient([*endpoints[at:], *endpoints[:at]], key, ended) for at in range(3)
        ]
        first = int(time.time() / MINUTE_S) + 2
        for gateway_client in gateway_clients:
            gateway_client.start()
        # Skip the current partial minute, and kill the leader in the minute after the next.
        time.sleep((first + 0.2) * MINUTE_S - time.time())
        leader_of(cluster).kill()
        time.sleep((first + 1) * MINUTE_S - time.time())
        ended.set()
        for gateway_client in gateway_clients:
            gateway_client.join()
    responses = sum((gateway_client.responses for gateway_client in gateway_clients), Counter())
    print(sorted(responses.items()))
    assert 990 <= responses[first, 200] <= 1000
    assert 980 <= responses[first + 1, 200] <= 1020
