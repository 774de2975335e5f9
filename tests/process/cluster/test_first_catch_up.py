"""A new member serves no data on any API until it has caught up for the first time."""

from __future__ import annotations

import urllib.error
import urllib.request
from collections.abc import Callable
from functools import partial
from pathlib import Path

import dns.exception
import dns.message
import dns.query
import grpc
import pytest

from kvstore.pb import rpc_pb2
from kvstore.server.daemon import READY_LINE
from tests.support.joining import member_call
from tests.support.ports import free_ports
from tests.support.rpc import Rpc
from tests.support.servers import Server, make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.process]


def http_ok(port: int, path: str, body: bytes | None = None, timeout_s: float = 2) -> bool:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", body, timeout=timeout_s):
            return True
    except urllib.error.HTTPError as error:
        error.close()
        return False
    except OSError:
        return False


def grpc_responds(endpoint: str, method: str, timeout_s: float = 5) -> bool:
    """Whether the request reaches the method, even if the method rejects an empty request."""
    with grpc.insecure_channel(endpoint, [("grpc.enable_http_proxy", 0)]) as channel:
        try:
            next(channel.stream_stream(method)(iter([b""]), timeout=timeout_s), None)
        except grpc.RpcError as error:
            return error.code() is not grpc.StatusCode.UNAVAILABLE
        return True


def dns_responds(port: int, send: Callable[..., object], timeout_s: float = 0.3) -> bool:
    try:
        send(dns.message.make_query("web.service.consul", "A"), "127.0.0.1", timeout_s, port)
    except OSError, dns.exception.Timeout:
        return False
    return True


@pytest.mark.parametrize(
    "learner", [False, pytest.param(True, marks=pytest.mark.nightly)], ids=["voter", "learner"]
)
def test_no_api_responds_before_the_first_catch_up(tmp_path: Path, learner: bool) -> None:
    client, peer, metrics, consul, eureka, dns_port = free_ports(6)
    url = f"http://127.0.0.1:{peer}"
    with make_cluster(tmp_path) as cluster:
        first = cluster.servers[0]
        with Rpc(first.endpoint) as rpc:
            rpc.call("KV", "Put", rpc_pb2.PutRequest(key=b"k", value=b"v"))
        member_call(first, "MemberAdd", peerURLs=[url], isLearner=learner)
        flags = (
            f"--listen-consul=127.0.0.1:{consul}",
            f"--listen-eureka=127.0.0.1:{eureka}",
            f"--listen-dns=127.0.0.1:{dns_port}",
            "--learner-serves-clients",
            "--wait-cluster-ready-timeout=100ms",
        )
        members = f"{first.cluster},new={url}"
        new = Server(first.argv, "new", tmp_path, client, peer, metrics, members, "existing", flags)
        cluster.servers.append(new)
        call = partial(grpc_responds, new.endpoint)
        ads = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"
        apis: dict[str, Callable[..., bool]] = {
            "status": partial(call, "/etcdserverpb.Maintenance/Status"),
            "backup": partial(call, "/etcdserverpb.Maintenance/Snapshot"),
            "registry": partial(call, "/kvstore.registry.v1.Registry/ListServices"),
            "quotas": partial(call, "/envoy.service.auth.v3.Authorization/Check"),
            "xds": partial(call, ads),
            "json": partial(http_ok, client, "/v3/kv/range", b'{"key":"aw==","serializable":true}'),
            "web": partial(http_ok, client + 2, "/"),
            "api": partial(http_ok, client + 2, "/api/v1/services"),
            "consul": partial(http_ok, consul, "/v1/catalog/services?stale"),
            "eureka": partial(http_ok, eureka, "/eureka/apps"),
            "dns-udp": partial(dns_responds, dns_port, dns.query.udp),
            "dns-tcp": partial(dns_responds, dns_port, dns.query.tcp),
        }

        new.variables["KVSTORE_FAULTS"] = "rebuild.before=sleep:600s"
        for _ in ("first start", "restart during the catch-up"):
            new.start(wait=False)
            for port in (client, client + 2, metrics):
                until(partial(http_ok, port, "/livez"), "/livez responds")
                until(partial(http_ok, port, "/metrics"), "/metrics responds")
                assert not http_ok(port, "/readyz?exclude=non_learner")
            assert [name for name, responds in apis.items() if responds()] == []
            assert READY_LINE not in new.log()
            new.kill()

        new.variables.clear()
        new.start(wait=False)
        until(lambda: READY_LINE in new.log(), "the member is ready")
        with Rpc(new.endpoint) as rpc:
            listed = rpc.call("Cluster", "MemberList", rpc_pb2.MemberListRequest()).members
        assert [f"http://{new.endpoint}"] in [list(each.clientURLs) for each in listed]
        assert [name for name, responds in apis.items() if not responds(timeout_s=5)] == []

        # Having caught up once, it serves stale reads after a restart without a quorum.
        assert new.stop() == 0
        first.kill()
        new.start(wait=False)
        until(apis["json"], "a serializable read succeeds")
        with Rpc(new.endpoint) as rpc:
            found = rpc.call("KV", "Range", rpc_pb2.RangeRequest(key=b"k", serializable=True))
        assert found.kvs[0].value == b"v"
