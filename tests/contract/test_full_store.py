"""In a full store, every API serves reads and health changes, and rejects other writes."""

from __future__ import annotations

import json
import shutil
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client, NoSpaceError, PermissionDeniedError, config
from kvstore.client.registry import Check, Health, Selection, Settings, TcpCheck
from kvstore.pb import rpc_pb2
from tests.contract.drivers import DeniedError, Driver, RequestError, each_driver, new_name
from tests.contract.members import Member, single_member
from tests.support.builds import environment
from tests.support.ports import free_ports
from tests.support.rpc import Rpc
from tests.support.servers import Server, make_cluster
from tests.support.time_limits import until
from tests.support.traffic import settled_hashes

pytestmark = pytest.mark.process

_DATA_CENTER = "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo"
_MIB = 1024**2


def _http(port: int, method: str, path: str, body: object = None) -> tuple[int, Any]:
    """Returns the status and, if the request succeeded, the JSON body. 0: not listening yet."""
    data = None if body is None else json.dumps(body).encode()
    headers = {"Content-Type": "application/json", "Accept": "application/json"}
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", data, headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=20) as response:
            return response.status, json.loads(response.read() or "null")
    except urllib.error.HTTPError as error:
        with error:
            return error.code, None
    except urllib.error.URLError:
        return 0, None


def _raise_nospace(server: Server, action: str = "ACTIVATE") -> None:
    request = rpc_pb2.AlarmRequest(action=action, memberID=1, alarm=rpc_pb2.NOSPACE)
    with Rpc(server.endpoint) as rpc:
        rpc.call("Maintenance", "Alarm", request)


def _routable(client: Client, service: str) -> int:
    return sum(each.routable for each in client.registry.get_instances(service))


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    with single_member(tmp_path_factory.mktemp("full")) as member:
        yield member


@pytest.fixture
def member(shared: Member) -> Iterator[Member]:
    yield shared
    _raise_nospace(shared.server, "DEACTIVATE")


@each_driver()
def test_reads_succeed_and_writes_fail_until_there_is_space(
    member: Member, driver: type[Driver]
) -> None:
    client, old, new = driver(member), new_name(), new_name()
    client.write(old)
    _raise_nospace(member.server)
    if driver.needs_space:
        with pytest.raises(RequestError) as raised:
            client.write(new)
        assert not isinstance(raised.value, DeniedError)
        assert not client.read(new)
    else:
        client.write(new_name())
    assert client.read(old)
    _raise_nospace(member.server, "DEACTIVATE")
    client.write(new)
    assert client.read(new)


def test_health_changes_on_every_api(member: Member) -> None:
    consul, eureka = member.ports["listen-consul"], member.ports["listen-eureka"]

    def agent(path: str, body: object = None) -> int:
        return _http(consul, "PUT", f"/v1/agent/{path}", body)[0]

    def passing() -> int:
        return len(_http(consul, "GET", "/v1/health/service/web?passing")[1])

    def register(status: str, dirty_ms: int, **metadata: str) -> int:
        instance = {
            "instanceId": "a",
            "app": "SHOP",
            "hostName": "10.0.0.1",
            "ipAddr": "10.0.0.1",
            "port": {"$": 80, "@enabled": "true"},
            "dataCenterInfo": {"@class": _DATA_CENTER, "name": "MyOwn"},
            "status": status,
            "lastDirtyTimestamp": str(dirty_ms),
            "metadata": metadata,
        }
        return _http(eureka, "POST", "/eureka/apps/SHOP", {"instance": instance})[0]

    with Client(member.server.endpoint) as client:
        until(lambda: register("UP", 1) == 204)
        checks = [{"CheckID": name, "TTL": "60s", "Status": "passing"} for name in "ab"]
        web = {"Name": "web", "Port": 80, "Checks": checks}
        until(lambda: agent("service/register", web) == 200)
        payment = client.registry.register("payment", port=8080, ttl=2, grace=300)
        _raise_nospace(member.server)

        payment.release()
        until(lambda: not _routable(client, "payment"))

        for out, back in (
            ("check/fail/a", "check/pass/a"),
            ("check/fail/b", "check/pass/b"),
            ("service/maintenance/web?enable=true", "service/maintenance/web?enable=false"),
            ("maintenance?enable=true", "maintenance?enable=false"),
        ):
            assert (agent(out), passing()) == (200, 0), out
            assert (agent(back), passing()) == (200, 1), back
        assert agent(f"service/maintenance/web?enable=true&reason={'x' * 4000}") == 200
        assert agent(f"service/maintenance/web?enable=true&reason={'y' * 4000}") == 200
        stored = _http(consul, "GET", "/v1/agent/checks")[1]["_service_maintenance:web"]
        assert set(stored["Notes"]) == {"x"}  # as in Consul, the second request writes nothing
        assert agent("service/register", {"Name": "new", "Port": 82}) >= 400
        assert agent("service/deregister/web") == 200

        assert (register("DOWN", 2), _routable(client, "shop")) == (204, 0)
        assert (register("UP", 3), _routable(client, "shop")) == (204, 1)
        assert register("DOWN", 4, data="x") >= 400
        assert _http(eureka, "PUT", "/eureka/apps/SHOP/a/metadata?data=x")[0] >= 400
        for status, routable in (("OUT_OF_SERVICE", 0), ("UP", 1)):
            assert _http(eureka, "PUT", f"/eureka/apps/SHOP/a/status?value={status}")[0] == 200
            assert _routable(client, "shop") == routable

        client.registry.drain("shop")
        assert not _routable(client, "shop")
        client.registry.drain("shop", undo=True)
        assert _routable(client, "shop")
        with pytest.raises(NoSpaceError):
            client.put("key", "value")


def test_config_apply_says_how_to_delete(member: Member) -> None:
    with Client(member.server.endpoint) as client:
        client.call(config.apply("/shop/", {"a": "1"}))
        _raise_nospace(member.server)
        with pytest.raises(NoSpaceError) as raised:
            client.call(config.apply("/shop/", {}, prune=True))
        assert "kvstore del" in raised.value.detail


def test_a_lapsed_consul_ttl_check_recovers(member: Member) -> None:
    port = member.ports["listen-consul"]

    def status() -> str:
        return str(_http(port, "GET", "/v1/agent/checks")[1]["disk"]["Status"])

    check = {"Name": "disk", "TTL": "3s", "Status": "passing"}
    until(lambda: _http(port, "PUT", "/v1/agent/check/register", check)[0] == 200)
    _raise_nospace(member.server)
    until(lambda: status() == "critical")
    assert _http(port, "PUT", "/v1/agent/check/pass/disk")[0] == 200
    assert status() == "passing"


def test_a_lapsed_consul_service_registers_again(member: Member) -> None:
    port = member.ports["listen-consul"]

    def status() -> str:
        return str(_http(port, "GET", "/v1/agent/checks")[1]["service:lapsed"]["Status"])

    service = {"Name": "lapsed", "Check": {"TTL": "1s", "Status": "passing"}}
    until(lambda: _http(port, "PUT", "/v1/agent/service/register", service)[0] == 200)
    _raise_nospace(member.server)
    until(lambda: status() == "critical")
    assert _http(port, "PUT", "/v1/agent/service/register", service)[0] == 200
    assert status() == "critical"


@pytest.mark.slow
def test_self_preservation_holds_instances(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster, Client(cluster.endpoints) as client:
        client.registry.set_settings("payment", Settings(guard_enabled=True))
        registrations = [
            client.registry.register("payment", port=8000 + number, ttl=2, grace=300)
            for number in range(10)
        ]
        _raise_nospace(cluster.servers[0])
        for registration in registrations:
            registration.release()
        until(lambda: sum(each.stale for each in client.registry.get_instances("payment")) == 10)
        with Rpc(cluster.servers[0].endpoint) as rpc:
            assert rpc.range("/kvstore/guards/default/payment").kvs


@pytest.mark.slow
def test_the_reserve_is_bounded(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster, Client(cluster.endpoints) as client:
        (server,) = cluster.servers
        client.registry.register("payment", port=8080, ttl=300).release()
        for number in range(20):
            client.put(f"ballast/{number}", bytes(_MIB))

        def is_full() -> bool:
            try:
                client.put("key", "value")
            except NoSpaceError:
                return True
            return False

        def restart(quota_mib: int) -> None:
            assert server.stop() == 0
            server.extra = (f"--quota-backend-bytes={quota_mib * _MIB}",)
            server.start(wait=False)
            until(lambda: _http(server.http_port, "GET", "/health?exclude=NOSPACE")[0] == 200)
            until(is_full, "the member has found that no history can be discarded")

        restart(1)
        with pytest.raises(NoSpaceError):
            client.registry.drain("payment")
        restart(16)
        client.registry.drain("payment")
        assert not _routable(client, "payment")


@pytest.mark.slow
def test_the_reserve_is_enabled_while_a_member_is_down(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, size=3)
    first, _, last = cluster.servers
    with cluster, Client(first.endpoint) as client:
        assert last.stop() == 0
        client.registry.register("payment", port=8080, ttl=300).release()
        _raise_nospace(first)
        client.registry.drain("payment")
        assert not _routable(client, "payment")

        last.start(wait=False)
        until(lambda: _http(last.http_port, "GET", "/health?exclude=NOSPACE")[0] == 200)
        assert len(set(settled_hashes(cluster))) == 1


def _cli(endpoint: str, *arguments: str) -> None:
    command = [sys.executable, "-m", "kvstore.cli.main", "--endpoints", endpoint, *arguments]
    subprocess.run(command, env=environment(), check=True, capture_output=True)


@pytest.mark.slow
def test_checks_and_backups_with_authentication(tmp_path: Path) -> None:
    flags = ["--enable-agentless-checks", f"--quota-backend-bytes={4 * _MIB}"]
    cluster = make_cluster(tmp_path, extra=flags)
    (server,) = cluster.servers
    (port,) = free_ports(1)
    root = "--user=root:secret"

    def wait_for_health(count: int) -> None:
        until(lambda: _routable(client, "by-member") == _routable(client, "by-agent") == count)

    def start_agent() -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "kvstore.cli.main", "--endpoints", server.endpoint]
        command += ["--user=app:secret", "agent", "run", "--service=by-agent", f"--port={port}"]
        command += ["--check=tcp", "--check-interval=1s", "--unhealthy-after=1"]
        agent = subprocess.Popen(command, env=environment())
        stack.callback(agent.wait)
        stack.callback(agent.kill)
        return agent

    with cluster, ExitStack() as stack:
        for arguments in (
            "user add root:secret",
            "user add app:secret",
            "role add app",
            "role grant-permission app readwrite /kvstore/services/default/by- --prefix",
            "user grant-role app app",
            "auth enable",
        ):
            _cli(server.endpoint, *arguments.split())
        admin = stack.enter_context(Client(server.endpoint, user="root", password="secret"))
        client = stack.enter_context(Client(server.endpoint, user="app", password="secret"))
        admin.registry.register("other", port=1, ttl=300).release()
        check = Check(TcpCheck(), interval_s=1, timeout_s=0.5, unhealthy_after=1)
        with socket.create_server(("127.0.0.1", port)):
            client.registry.register("by-member", port=port, checks=[check]).release()
            agent = start_agent()
            wait_for_health(1)
            with suppress(NoSpaceError):
                for number in range(20):
                    admin.put(f"ballast/{number}", bytes(_MIB))
            with pytest.raises(NoSpaceError):
                admin.put("key", "value")
        wait_for_health(0)

        agent.kill()
        assert server.stop() == 0
        server.start(wait=False)
        until(lambda: _http(server.http_port, "GET", "/health?exclude=NOSPACE")[0] == 200)
        agent = start_agent()
        with socket.create_server(("127.0.0.1", port)):
            wait_for_health(1)
        with pytest.raises(PermissionDeniedError):
            client.registry.drain("other")
        admin.registry.drain("other")
        agent.terminate()
        agent.wait(20)
        assert not client.registry.get_instances("by-agent", selection=Selection(Health.ALL))

        backup = str(tmp_path / "backup")
        _cli(server.endpoint, root, "snapshot", "save", backup)
        assert server.stop() == 0
        shutil.rmtree(server.data_dir)
        restore = ["snapshot", "restore", backup, f"--data-dir={server.data_dir}"]
        restore += [f"--name={server.name}", f"--initial-cluster={server.cluster}"]
        _cli(server.endpoint, *restore, f"--initial-advertise-peer-urls={server.peer_url}")
        server.start(wait=False)
        until(lambda: _http(server.http_port, "GET", "/health?exclude=NOSPACE")[0] == 200)
        with Client(server.endpoint, user="root", password="secret") as restored:
            assert not _routable(restored, "other")
            restored.registry.drain("other", undo=True)
            assert _routable(restored, "other")
