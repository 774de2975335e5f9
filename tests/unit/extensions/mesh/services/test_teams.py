"""The mesh's commands and RPCs for users who have only the grants of a team."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from typing import Any

import pytest

from kvstore.client import Client, KvError, mesh, users
from kvstore.client.aio import AsyncClient
from kvstore.client.call import Effect, Unary, as_is
from kvstore.extensions.mesh.agent.sidecar.outbound import cluster_addresses
from kvstore.extensions.mesh.agent.transparent.hosts import ServiceEntryHosts
from kvstore.extensions.mesh.names import Host
from kvstore.extensions.mesh.resources.common_types import TLS_MODE
from kvstore.extensions.mesh.traffic_stats import (
    SHARED_CHANNEL,
    Callee,
    RequestStats,
    TrafficReport,
    channel_of,
    edges_of,
    report_key,
    write_report,
)
from kvstore.model.fields import ServiceName
from kvstore.model.instances import Instance
from kvstore.model.names import address_key
from kvstore.pb import mesh_pb2 as pb
from tests.support.in_process.member_thread import MemberThread, member_thread
from tests.unit.registry.cluster import register

pytestmark = pytest.mark.integration

API = ServiceName("pay", "api")
TO_API = "route: [{destination: {host: api.pay}}]"
REPORT = write_report(TrafficReport(2.0, {Callee("api.pay", 80): RequestStats({"2xx": 4})}))


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemberThread]:
    with member_thread(tmp_path_factory.mktemp("teams")) as member:
        with Client(member.address, timeout=30) as client:
            for namespace, service in (API, ("pay", "ledger"), ("shop", "web")):
                instance = Instance(
                    namespace,
                    service,
                    "1",
                    "10.0.0.1",
                    {"http": 80},
                    metadata=dict((TLS_MODE,)),
                    ttl_s=3600,
                )
                member.thread.run(register(member.registry.member, instance))
            client.call(users.role_grant_namespace("pay", "pay", write=True))
            client.call(users.role_grant_namespace("shop", "shop", write=True))
            client.call(users.role_grant_namespace("viewer", "pay"))
            client.call(users.role_grant_service("shop", "api", namespace="pay"))
            for name in ("root", "pay", "shop", "viewer"):
                client.call(users.user_add(name, name))
                client.call(users.user_grant_role(name, name))
            client.call(users.auth_enable())
        yield member


@pytest.fixture
def clients(member: MemberThread) -> Iterator[dict[str, Client]]:
    names = ("root", "pay", "shop", "viewer")
    found = {it: Client(member.address, user=it, password=it, timeout=30) for it in names}
    yield found
    for prefix in ("/kvstore/mesh/", "/kvstore/addresses/"):
        found["root"].delete(prefix, prefix=True)
    for each in found.values():
        each.close()


def apply(client: Client, namespace: str, kind: str, spec: str, name: str = "a") -> str:
    """Applies a resource, and returns the warnings."""
    group = "security" if kind == "AuthorizationPolicy" else "networking"
    head = f"apiVersion: {group}.istio.io/v1, kind: {kind}, metadata: {{name: {name}}}"
    text = f"{{{head}, spec: {spec}}}"
    response = client.call(mesh.apply({"a.yaml": text}, namespace=namespace))
    assert response.accepted, response.problems
    return "\n".join(each.text for each in response.problems)


def timeout(value: str) -> str:
    return f"{{hosts: [api.pay], http: [{{{TO_API}, timeout: {value}}}]}}"


def test_owners_route_applies_to_all_but_the_other_teams_callers(
    clients: dict[str, Client],
) -> None:
    warnings = apply(clients["shop"], "shop", "VirtualService", timeout("10ms"))
    assert "applies only to callers in shop" in warnings
    assert apply(clients["pay"], "pay", "VirtualService", timeout("7s")) == ""

    def timeouts(user: str, caller: str) -> list[str]:
        response = clients[user].call(mesh.explain("api", caller, namespace="pay"))
        return [each.timeout for each in response.ways]

    for user in ("root", "pay", "viewer"):
        assert timeouts(user, "gateway.default") == ["7s"]
    assert timeouts("root", "web.shop") == timeouts("shop", "web.shop") == ["10ms"]
    # The owner is neither shown its own route, which is not in effect, nor the other team's.
    seen = clients["pay"].call(mesh.explain("api", "web.shop", namespace="pay"))
    assert not seen.ways
    assert [each.why for each in seen.hidden] == ["is hidden by a resource that you may not read"]
    assert "VirtualService in shop" in str(seen)
    assert "10ms" not in str(seen)


def test_explain_reports_a_denial_by_an_unreadable_policy(clients: dict[str, Client]) -> None:
    spec = "{action: DENY, rules: [{to: [{operation: {paths: [/admin, /confidential]}}]}]}"
    apply(clients["root"], "istio-system", "AuthorizationPolicy", spec, "hidden-name")
    request = mesh.explain("ledger", namespace="pay", request=mesh.Request(path="/admin"))
    seen = clients["pay"].call(request)
    assert not seen.passes
    assert [each.status for each in seen.verdicts] == [403]
    assert "hidden-name" in str(clients["root"].call(request))
    assert "hidden-name" not in str(seen)
    assert "confidential" not in str(seen)


def test_lint_takes_an_unreadable_gateway_into_account(clients: dict[str, Client]) -> None:
    port = "{number: 80, name: http, protocol: HTTP}"
    servers = f"{{servers: [{{port: {port}, hosts: [pay/pay.example.com, internal.example.com]}}]}}"
    apply(clients["root"], "default", "Gateway", servers, "web")
    routes = "http: [{route: [{destination: {host: %s}}]}]"
    bound = f"{{hosts: [pay.example.com], gateways: [default/web], {routes}}}"
    assert apply(clients["pay"], "pay", "VirtualService", bound % "api") == ""
    warnings = apply(clients["shop"], "shop", "VirtualService", bound % "web")
    assert "does not serve pay.example.com for the namespace shop" in warnings
    assert "internal" not in warnings
    assert not [each for each in clients["viewer"].call(mesh.lint()).problems if not each.target]


def test_lint_does_not_tell_whether_an_unreadable_service_exists(
    clients: dict[str, Client],
) -> None:
    def warnings(user: str, host: str) -> str:
        spec = f"{{hosts: [web], http: [{{route: [{{destination: {{host: {host}}}}}]}}]}}"
        return apply(clients[user], "shop", "VirtualService", spec)

    assert warnings("shop", "ledger.pay") == warnings("shop", "missing.pay") == ""
    assert "not registered in pay" in warnings("root", "missing.pay")
    assert "not registered in com" in warnings("shop", "example.com")
    assert warnings("shop", "ledger").startswith("service ledger is not registered in shop;")


def test_transparent_agent_resolves_the_hosts_that_others_share(
    member: MemberThread, clients: dict[str, Client]
) -> None:
    hosts = {
        "shared.example.com": ("istio-system", {"tcp": 5432}),
        "api.pay.svc.cluster.local": ("pay", {"tcp": 5432}),
        "ledger.pay.svc.cluster.local": ("pay", {}),
        "private.example.com": ("pay", {}),
    }
    for name, (namespace, _) in hosts.items():
        spec = f"{{hosts: [{name}], ports: [{{number: 5432, name: tcp}}], resolution: DNS}}"
        apply(clients["root"], namespace, "ServiceEntry", spec, name.partition(".")[0])

    async def check() -> None:
        async with AsyncClient(member.address, user="shop", password="shop") as client:
            await client.get("/namespaces/shop/a")  # The login may outlast a lookup's timeout.
            found = ServiceEntryHosts("shop", client)
            for name, (_, ports) in hosts.items():
                assert await found.ports(Host(name)) == ports
            assert not await ServiceEntryHosts("blog", client).ports(Host("shared.example.com"))

    asyncio.run(check())


def test_lists_show_what_the_user_may_read(
    member: MemberThread, clients: dict[str, Client]
) -> None:
    for team in ("pay", "shop"):
        apply(clients[team], team, "VirtualService", timeout("1s"))
    for flags in ("", "-n pay"):
        listed = member.type(f"--user viewer:viewer mesh get {flags} -w json")
        assert '"pay"' in listed.output
        assert "shop" not in listed.output
        assert "in 1 resource" in member.type(f"--user viewer:viewer mesh lint {flags}").output
    for command in ("get", "lint", "top --count 1"):
        denied = member.type(f"--user viewer:viewer mesh {command} -n shop")
        assert "role grant-namespace viewer read shop" in denied.output


def traffic(client: Client, namespace: str = "") -> Any:
    request = pb.TrafficRequest(namespace=namespace)
    return client.call(Unary.of(request, Effect.READ, as_is)).reports


@pytest.mark.patches
def test_statistics_belong_to_the_callers_namespace(
    member: MemberThread, clients: dict[str, Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.extensions.mesh.services.traffic.STATS_READ_INTERVAL_S", 0.0)
    monkeypatch.setattr("kvstore.extensions.mesh.cli.mesh.top.STATS_INTERVAL_S", 0.0)
    assert not traffic(clients["root"])
    for team, service in (API, ("shop", "web")):
        (viewer,) = clients[team].get_prefix(channel_of(team).viewers).kvs
        clients[team].put(report_key(team, service, "1"), REPORT, lease=viewer.lease)
    # An agent of version 1.1.0 reports in the shared channel, and a current one may use both.
    (viewer,) = clients["root"].get_prefix(SHARED_CHANNEL.viewers).kvs
    for name in (b"pay/ledger/1", b"pay/api/1"):
        clients["root"].put(SHARED_CHANNEL.reports + name, REPORT, lease=viewer.lease)

    def callers(user: str) -> dict[str, float]:
        return {each.caller: each.per_second for each in edges_of(traffic(clients[user]))}

    assert callers("root") == {"api.pay": 2, "ledger.pay": 2, "web.shop": 2}
    assert callers("shop") == {"web.shop": 2}
    shown = member.type("--user viewer:viewer mesh top --count 1 -w json").stdout
    assert {each["caller"] for each in json.loads(shown)} == {"api.pay", "ledger.pay"}
    for key in (report_key("pay", "api", "2"), SHARED_CHANNEL.reports + b"pay/api/2"):
        with pytest.raises(KvError, match="permission denied"):
            clients["shop"].put(key, REPORT)


def addresses(member: MemberThread, user: str, *services: ServiceName) -> dict[ServiceName, str]:
    async def request() -> dict[ServiceName, str]:
        async with AsyncClient(member.address, user=user, password=user) as client:
            return await cluster_addresses(client, services)

    return asyncio.run(request())


def test_members_allocate_addresses_for_readable_services(
    member: MemberThread, clients: dict[str, Client]
) -> None:
    found = addresses(member, "shop", API, ServiceName("pay", "ledger"))
    assert found == addresses(member, "pay", API)
    assert clients["root"].get(address_key(API)).value.decode() == found[API]
    with pytest.raises(KvError, match="permission denied"):
        clients["shop"].put(address_key(ServiceName("shop", "web")), found[API])


@pytest.mark.patches
@pytest.mark.usefixtures("clients")
def test_one_namespace_cannot_use_up_the_addresses(
    member: MemberThread, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.extensions.mesh.services.addresses.NAMESPACE_ADDRESSES_MAX", 2)
    services = [ServiceName("shop", each) for each in "abc"]
    assert len(addresses(member, "shop", *services[:2])) == 2
    assert not addresses(member, "shop", services[2])
    assert addresses(member, "shop", API)
    assert addresses(member, "root", services[2])
