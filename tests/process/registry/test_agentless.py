"""Agentless health checks on real members, including failover of the checking member."""

from __future__ import annotations

import http.server
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.client.errors import KvError
from kvstore.client.registry import Check, Health, HttpCheck, Instance, Selection, Status
from kvstore.model.names import CHECKERS_PREFIX, InstanceName, checker_of_key
from kvstore.registry.health.checker import responsible
from tests.support.servers import make_cluster
from tests.support.time_limits import until, within_s

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(120)]

ALL = Selection(health=Health.ALL)
TTL_S = round(within_s(9))
"""Longer than another member needs to take over the checks."""


class Service(http.server.ThreadingHTTPServer):
    """Responds with `status` and records the time of each request."""

    status = 200

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.request_times: list[float] = []


class _Handler(http.server.BaseHTTPRequestHandler):
    server: Service

    def do_GET(self) -> None:
        self.server.request_times.append(time.monotonic())
        self.send_response(self.server.status)
        self.end_headers()

    def log_message(self, format: str, *_: object) -> None:
        """Suppresses the request log."""


@pytest.fixture
def service() -> Iterator[Service]:
    with Service() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def test_checks_fail_over_when_the_checking_member_dies(
    tmp_path: Path, service: Service, capsys: pytest.CaptureFixture[str]
) -> None:
    extra = ("--enable-agentless-checks",)
    with make_cluster(tmp_path, size=3, extra=extra) as cluster:
        client = Client(cluster.endpoints)
        with client:
            until(
                lambda: len(client.get_prefix(CHECKERS_PREFIX).kvs) == 3,
                "all members are registered as checkers",
            )
            keys = client.get_prefix(CHECKERS_PREFIX).kvs
            members = {checker_of_key(each.key): each.value.decode() for each in keys}
            requested = Instance(
                service="legacy",
                id="legacy-1",
                address="127.0.0.1",
                ports={"http": service.server_port},
                ttl_s=TTL_S,
                checks=(Check(HttpCheck("/"), interval_s=1.0, unhealthy_after=3),),
            )
            client.registry.register_instance(requested)
            until(lambda: len(service.request_times) >= 2, "the instance is being checked")
            name = InstanceName("default", "legacy", "legacy-1")
            owner = members[responsible(name, members)]
            (victim,) = [each for each in cluster.servers if each.name == owner]
            victim.kill()
            killed = time.monotonic()
            until(
                lambda: service.request_times[-1] > killed + 1.5,
                "another member takes over",
                timeout_s=30.0,
            )
            first = next(at for at in service.request_times if at > killed + 0.1)
            with capsys.disabled():
                print(f"\n  killed the checking member: next check after {first - killed:.1f} s")
            (instance,) = client.registry.get_instances("legacy", selection=ALL)
            assert instance.status is Status.UP
            history = client.registry.history("legacy", id="legacy-1")
            assert "unhealthy" not in [each.event.event for each in history.events]
            service.status = 500
            until(
                lambda: (
                    [
                        each.reason.text
                        for each in client.registry.get_instances("legacy", selection=ALL)
                        if each.status is Status.DOWN
                    ]
                    == ["http: HTTP 500 Internal Server Error"]
                ),
                "the new checker's result is stored",
            )
            (instance,) = client.registry.get_instances("legacy", selection=ALL)
            assert instance.checks[0].probe == HttpCheck("/", "GET")


def test_checks_are_rejected_unless_agentless_checks_are_enabled(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster, Client(cluster.endpoints) as client:
        requested = Instance(
            service="a", address="h", ports={"x": 1}, checks=(Check(HttpCheck("/")),)
        )
        with pytest.raises(KvError, match="--enable-agentless-checks"):
            client.registry.register_instance(requested)
        assert not client.registry.get_instances("a", selection=ALL).instances


def test_checks_only_reach_allowed_networks(tmp_path: Path, service: Service) -> None:
    extra = ("--enable-agentless-checks", "--check-allow-cidr=10.0.0.0/8")
    with make_cluster(tmp_path, extra=extra) as cluster, Client(cluster.endpoints) as client:
        requested = Instance(
            service="legacy",
            address="127.0.0.1",
            ports={"http": service.server_port},
            checks=(Check(HttpCheck("/"), interval_s=1.0, unhealthy_after=1),),
        )
        client.registry.register_instance(requested)

        def found() -> bool:
            (instance,) = client.registry.get_instances("legacy", selection=ALL)
            outside = "is outside the networks that checks may reach"
            return instance.status is Status.DOWN and outside in instance.reason.text

        until(found, "the denial is recorded")
        assert not service.request_times
