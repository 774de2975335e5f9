"""Tests that a real sidecar works with only the grants of a team."""

from __future__ import annotations

import base64
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvstore.client import Client, users
from kvstore.client.call import Effect, Unary, as_is
from kvstore.extensions.mesh.traffic_stats import edges_of
from kvstore.pb import mesh_pb2 as pb
from tests.support.agents import CALLING_SERVICE, Agent
from tests.support.mesh.web_backends import EchoBackend, http_request
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.compat, pytest.mark.process, pytest.mark.timeout(120)]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")


def test_team_calls_another_teams_service_and_sees_the_statistics(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    keys.write_bytes(base64.b64encode(bytes(32)))
    keys.chmod(0o600)
    flags = ["--bcrypt-cost=4", f"--secrets-key-file={keys}"]
    with ExitStack() as stack:
        cluster = stack.enter_context(make_cluster(tmp_path, extra=flags))
        backend = EchoBackend("api")
        stack.callback(backend.stop)
        with Client(cluster.endpoints) as client:
            for namespace in ("pay", "shop"):
                client.registry.create_namespace(namespace)
            client.call(users.role_grant_namespace("pay", "pay", write=True))
            client.call(users.role_grant_namespace("shop", "shop", write=True))
            client.call(users.role_grant_service("shop", "api", namespace="pay"))
            client.call(users.role_grant_namespace("viewer", "shop"))
            for name in ("root", "pay", "shop", "viewer"):
                client.call(users.user_add(name, name))
                client.call(users.user_grant_role(name, name))
            client.call(users.auth_enable())
        root, pay, viewer = (
            stack.enter_context(Client(cluster.endpoints, user=each, password=each))
            for each in ("root", "pay", "viewer")
        )
        pay.registry.register("api", port=backend.server_port, address="127.0.0.1", namespace="pay")
        (port,) = free_ports(1)
        agent = Agent(
            tmp_path / "web",
            cluster.endpoints,
            *(
                "--user=shop:shop",
                "--namespace=shop",
                "--service=web",
                "--id=web-0",
                f"--port={port}",
            ),
            *("--mesh", "--upstreams=api.pay", "--drain=0s"),
            *("--", sys.executable, "-c", CALLING_SERVICE, "web"),
        )
        stack.callback(agent.stop)
        stack.callback(lambda: print(agent.log()))
        until(lambda: "web-0 is UP" in agent.log(), "web is UP")
        assert root.get("/kvstore/addresses/pay/api")

        def traffic(client: Client) -> list[tuple[str, str]]:
            assert http_request(("127.0.0.1", port), "/call/http://api.pay/").status == 200
            reports = client.call(Unary.of(pb.TrafficRequest(), Effect.READ, as_is)).reports
            return [(each.caller, each.callee.host) for each in edges_of(reports)]

        until(lambda: traffic(viewer) == [("web.shop", "api.pay")], "a report", timeout_s=20.0)
        assert traffic(pay) == []
        assert "cannot" not in agent.log()
