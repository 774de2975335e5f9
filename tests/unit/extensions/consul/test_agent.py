"""Tests service and check registration through the agent endpoints."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import patch

import pytest
from aiohttp import web

from kvstore.model.checks.target_policy import network
from kvstore.model.instances import Instance, Status
from kvstore.model.limits import VALUE_BYTES_MAX
from kvstore.model.names import InstanceName
from kvstore.registry.changes import WriteBatcher, Writer
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.extensions.consul.api import ConsulClient, serving
from tests.unit.registry.cluster import lagging

BODY = "Request decode failed"


@on_loop
async def test_register_service(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        response = await api.request("PUT", "agent/service/register", {"Name": "web"})
        assert (response.status, response.body) == (200, b"")
        service = (await api.get("agent/services"))["web"]
        assert (service["ID"], service["Port"], service["Meta"]) == ("web", 0, {})
        for body, expected_error in (
            ({"Name": "red", "Colour": "red"}, f'{BODY}: json: unknown field "Colour"'),
            ({}, "Missing service name"),
            (b'{"Name":', f"{BODY}: unexpected EOF"),
            (b"", f"{BODY}: EOF"),
            ({"Name": "a", "Address": "0.0.0.0"}, "Invalid service address"),
            ({"Name": "a", "Weights": {"Passing": 0}}, "Invalid Weights: Passing must be greater"),
            ({"Name": "a", "Meta": {"a b": "1"}}, "Invalid Service Meta: "),
            ({"Name": "a", "ID": "\ud800"}, f"{BODY}: invalid character"),
            (b'{"Name":"\xe9"}', f"{BODY}: the body is not valid UTF-8"),
            ({"Name": "a", "Port": "80"}, f"{BODY}: json: cannot unmarshal string into Port"),
            ({"Name": "a", "Port": 70000}, "invalid port main=70000"),
        ):
            status, text = await api.rejected("agent/service/register", body)
            assert status == 400
            assert text.startswith(expected_error)
        assert list(await api.get("agent/services")) == ["web"]
        # The form that the Python and Go clients send.
        await api.put(
            "agent/service/register", {"name": "a", "tags": ["t"], "checks": [{"ttl": "9s"}]}
        )
        await api.register("g", ID="g", Check={"TTL": "30s"}, Checks=None)
        assert await api.statuses() == {"service:a": "critical", "service:g": "critical"}


@on_loop
async def test_registering_again_replaces_everything_but_checks(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        checks = [{"TTL": "9s"}, {"TTL": "8s", "Status": "passing"}]
        await api.register("x", Port=80, Tags=["t"], Checks=checks)
        both = {"service:x:1": "critical", "service:x:2": "passing"}
        assert await api.statuses() == both
        await api.register("x")
        service = (await api.get("agent/services"))["x"]
        assert (service["Port"], service["Tags"], await api.statuses()) == (0, [], both)
        await api.register("other", ID="x")
        assert (await api.get("agent/services"))["x"]["Service"] == "other"
        assert await api.get("catalog/services") == {"other": []}
        assert await api.statuses() == both
        await api.put("agent/service/register?replace-existing-checks=true", {"Name": "x"})
        assert await api.statuses() == {}
        await api.put("agent/service/deregister/x")
        status, text = await api.rejected("agent/service/deregister/x")
        assert (status, text[:24]) == (404, 'Unknown service ID "x". ')


@on_loop
async def test_unusual_names_round_trip(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        fields = {"ID": "Pay/1 ü", "Tags": ["a b", "x" * 300], "Meta": {"k_1": "größe" * 80}}
        await api.register("Pay_Ment v2", **fields)
        await api.put("agent/check/register", {"Name": "c/1", "ServiceID": "Pay/1 ü", "TTL": "9s"})
        await api.put("agent/check/pass/c/1")
        (entry,) = await api.get("health/service/Pay_Ment%20v2?passing")
        assert {name: entry["Service"][name] for name in fields} == fields
        assert entry["Service"]["Service"] == "Pay_Ment v2"
        assert list(await api.get("catalog/services")) == ["Pay_Ment v2"]
        await api.put("agent/service/deregister/Pay/1%20%C3%BC")
        assert await api.get("agent/services") == {}


@on_loop
async def test_a_service_with_several_ports(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        ports = [
            {"Name": "metrics", "Port": 9090, "Default": False},
            {"Name": "http_api", "Port": 8080, "Default": True},
        ]
        await api.register("web", Ports=ports)
        service = (await api.get("agent/services"))["web"]
        assert (service["Port"], service["Ports"]) == (8080, ports)
        (row,) = await api.get("catalog/service/web?filter=ServicePorts.Name%20==%20metrics")
        assert (row["ServicePort"], row["ServicePorts"]) == (8080, ports)
        (instance,) = instances_of(api)
        assert instance.ports == {"http-api": 8080, "metrics": 9090}
        await api.register("web", Port=8080, Ports=ports)  # in the form that the API returned
        await api.register("one", Port=80, Ports=None)
        assert (await api.get("catalog/service/one"))[0]["ServicePorts"] is None
        for data, expected_error in (
            ({"Port": 80, "Ports": ports}, "Port 80 conflicts with the default port 8080"),
            (
                {"Ports": [ports[1], {**ports[0], "Default": True}]},
                "Ports: 2 ports are marked as default",
            ),
            ({"Ports": [ports[0], ports[0]]}, "Ports: each port needs a unique name"),
        ):
            status, text = await api.rejected("agent/service/register", {"Name": "web", **data})
            assert status == 400
            assert text.startswith(expected_error)


@on_loop
async def test_maintenance(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.register("web", ID="web-1", Port=80)
        path = "agent/service/maintenance/web-1"
        await api.put(f"{path}?enable=true&reason=deploy")
        check = (await api.get("agent/checks"))["_service_maintenance:web-1"]
        assert (check["Status"], check["Notes"]) == ("critical", "deploy")
        assert await api.get("health/service/web?passing") == []
        # The other APIs see it too.
        (registry,) = api.opened.world.registries.values()
        entry = registry.catalog.entry(InstanceName("default", "web", "127.0.0.1:web-1"))
        assert entry.valid_instance.status is Status.OUT_OF_SERVICE
        # Toggling node maintenance does not end the service's own maintenance.
        await api.put("agent/maintenance?enable=true&reason=kernel")
        assert (await api.get("agent/checks"))["_node_maintenance"]["Notes"] == "kernel"
        await api.register("new")
        assert await api.get("health/service/new?passing") == []
        await api.put("agent/maintenance?enable=false")
        assert len(await api.get("health/service/new?passing")) == 1
        assert await api.get("health/service/web?passing") == []
        await api.put(f"{path}?enable=false")
        assert len(await api.get("health/service/web?passing")) == 1
        assert await api.rejected(path) == (400, "Missing value for enable")
        assert await api.rejected(f"{path}?enable=maybe") == (
            400,
            'Invalid value for enable: "maybe"',
        )
        assert (await api.rejected("agent/service/maintenance/no?enable=true"))[0] == 404


@on_loop
async def test_ttl_checks_expire_and_recover(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.register("one", Check={"TTL": "2s", "Status": "passing"})
        several = [{"TTL": "60s", "Status": "passing"}, {"TTL": "2s", "Status": "passing"}]
        await api.register("two", Checks=several)
        await api.put("agent/check/register", {"Name": "mem", "TTL": "2s", "Status": "passing"})
        assert set((await api.statuses()).values()) == {"passing"}
        await asyncio.sleep(6)
        checks = await api.get("agent/checks")
        expired = {id_ for id_, check in checks.items() if check["Status"] == "critical"}
        assert expired == {"service:one", "service:two:2", "mem"}
        assert {checks[each]["Output"] for each in expired} == {"TTL expired"}
        await api.register("one", Check={"TTL": "2s", "Status": "passing"})
        assert (await api.statuses())["service:one"] == "critical"
        for each in expired:
            await api.put(f"agent/check/pass/{each}")
        assert set((await api.statuses()).values()) == {"passing"}


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("service/register", {"Name": "one", "Check": {"TTL": "2s"}}),
        ("check/register", {"Name": "c", "ID": "service:one", "ServiceID": "one", "TTL": "2s"}),
        ("check/register", {"Name": "other", "ServiceID": "one", "TTL": "60s"}),
    ],
)
@on_loop
async def test_a_slow_registration_does_not_revive_an_expired_check(tmp_path, path, body):
    async with serving(tmp_path, "a", "b") as cluster:
        follower = await cluster.opened.world.follower()
        api = cluster(follower.member.config.name)
        await api.register("one", Check={"TTL": "2s", "Status": "passing"})
        await asyncio.sleep(4)
        async with lagging(follower):
            await cluster((await cluster.opened.world.leader()).member.config.name).put("kv/a")
            registration = asyncio.create_task(api.put(f"agent/{path}", body))
            await asyncio.sleep(1)
        await registration
        assert (await api.statuses())["service:one"] == "critical"
        await api.put("agent/check/pass/service:one")
        assert (await api.statuses())["service:one"] == "passing"
        await asyncio.sleep(3)
        assert (await api.statuses())["service:one"] == "critical"


@pytest.mark.patches
@on_loop
async def test_a_slow_write_does_not_revive_an_expired_check(tmp_path):
    async def slowly(batcher, item, submit=WriteBatcher.submit):
        await asyncio.sleep(0.5)
        return await submit(batcher, item)

    async with serving(tmp_path) as api:
        await api.register("one", Check={"TTL": "2s", "Status": "passing"})
        await asyncio.sleep(4)
        leases = (await api.opened.world.leader()).member.machine.leases
        count = len(leases)
        with patch.object(WriteBatcher, "submit", slowly):
            await api.register("one", Check={"TTL": "2s"})
        assert (await api.statuses())["service:one"] == "critical"
        assert len(leases) == count


@pytest.mark.patches
@pytest.mark.parametrize("request_", ["fail", "warn", "register", "report"])
@on_loop
async def test_an_expired_instance_never_passes_while_it_reports_a_problem(tmp_path, request_):
    writer = WriteBatcher if request_ == "register" else Writer

    async def slowly(*arguments, submit=writer.submit):
        await asyncio.sleep(0.5)
        return await submit(*arguments)

    async with serving(tmp_path) as api:
        registry = (await api.opened.world.leader()).service
        instance = Instance("default", "one", "one", "10.0.0.1", {"http": 80}, ttl_s=2, grace_s=60)
        native = {
            "register": lambda: registry.register(instance._replace(reported=Status.DEGRADED)),
            "report": lambda: registry.report(instance.name, Status.DEGRADED),
        }.get(request_)
        if native:
            await registry.register(instance)
        else:
            await api.register("one", Check={"TTL": "2s", "Status": "passing"})
        await asyncio.sleep(4)
        seen = []
        registry.catalog.follow(
            "test",
            lambda deltas: seen.extend(each.after.instance.status for each in deltas),
            events_only=True,
        ).start()
        with patch.object(writer, "submit", slowly):
            await (native() if native else api.put(f"agent/check/{request_}/service:one"))
        await asyncio.sleep(1.5)
        assert Status.UP not in seen
        assert seen[-1] is (Status.DOWN if request_ == "fail" else Status.DEGRADED)
        await asyncio.sleep(2)
        assert seen[-1] is Status.DOWN


@pytest.mark.integration
@on_loop
async def test_critical_service_is_deregistered_only_if_configured(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        check = {"TTL": "1s", "DeregisterCriticalServiceAfter": "1s"}
        await api.register("silent", Check=check)
        await api.register("failing", Checks=[check, {"TTL": "200s", "CheckID": "c"}])
        await api.register("kept", Check={"TTL": "1s"})
        for _ in range(11):
            await asyncio.sleep(5)
            await api.put("agent/check/fail/service:failing:1")
        assert len(await api.get("agent/services")) == 3
        for _ in range(8):
            await asyncio.sleep(5)
            response = await api.request("PUT", "agent/check/fail/service:failing:1")
        assert response.status == 404
        assert list(await api.get("agent/services")) == ["kept"]


@on_loop
async def test_clock_jump_does_not_deregister_services(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        check = {"TTL": "200s", "DeregisterCriticalServiceAfter": "60s"}
        await api.register("web", Check=check)
        await asyncio.sleep(10)
        (registry,) = api.opened.world.registries.values()
        ahead_ms = registry.member.wall_ms() + 3_600_000
        with patch.object(registry.member, "wall_ms", lambda: ahead_ms):
            await asyncio.sleep(20)
            assert list(await api.get("agent/services")) == ["web"]
            await asyncio.sleep(50)
            assert await api.get("agent/services") == {}


@on_loop
async def test_service_at_size_limit_does_not_block_expiry_of_others(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        checks = [{"TTL": "90s", "Status": "passing"}, {"TTL": "9s", "Status": "passing"}]
        (registry,) = api.opened.world.registries.values()
        size = 50_000
        for _ in range(3):
            await api.register("large", Checks=checks, Meta={"a": "x" * size})
            (service,) = registry.catalog.services.values()
            (entry,) = service.entries.values()
            size += VALUE_BYTES_MAX - len(entry.value) - 20
        await api.register("small", Checks=checks)
        await asyncio.sleep(20)
        assert (await api.statuses())["service:small:2"] == "critical"


@on_loop
async def test_unchanged_check_updates_write_nothing(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.register("a", Check={"TTL": "9s"})
        await api.register("b", Checks=[{"TTL": "9s"}, {"TTL": "9s"}])
        for each in ("a", "b:1", "b:2"):
            await api.put(f"agent/check/pass/service:{each}")
        (registry,) = api.opened.world.registries.values()
        before = registry.member.revision
        for each in ("a", "b:1", "b:2"):
            await api.put(f"agent/check/pass/service:{each}?note=other")
            update = {"Status": "passing", "Output": "more"}
            await api.put(f"agent/check/update/service:{each}", update)
        assert registry.member.revision == before


@on_loop
async def test_invalid_check_requests_get_consul_errors(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        unknown = 'Unknown check ID "nope". Ensure that the check ID is passed, not the check name.'
        assert await api.rejected("agent/check/pass/nope") == (404, unknown)
        assert await api.rejected("agent/check/deregister/nope") == (404, unknown)
        odd = await api.rejected("agent/check/update/x", {"Status": "odd"})
        assert odd == (400, "Invalid check status: 'odd'")
        status, text = await api.rejected("agent/check/update/x", b"x")
        assert (status, text[:44]) == (400, f"{BODY}: invalid character 'x'")
        lost = {"Name": "a", "ServiceID": "nope", "TTL": "9s"}
        assert await api.rejected("agent/check/register", lost) == (
            404,
            'ServiceID "nope" does not exist',
        )
        http = {"HTTP": "http://127.0.0.1/", "Interval": "9s"}
        status, text = await api.rejected("agent/service/register", {"Name": "a", "Check": http})
        assert status == 500
        assert "--enable-agentless-checks" in text
        assert await api.get("agent/services") == {}


@on_loop
async def test_http_checks_run(tmp_path: Path) -> None:
    expected = {
        "200": "passing",
        "204": "passing",
        "302": "passing",
        "304": "critical",
        "404": "critical",
        "429": "warning",
        "503": "critical",
    }

    async def page(request: web.Request) -> web.Response:
        if request.path == "/302":
            return web.Response(status=302, headers={"Location": "/200"})
        return web.Response(status=int(request.path[1:]))

    app = web.Application()
    app.router.add_get("/{status}", page)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    url = f"http://127.0.0.1:{runner.addresses[0][1]}"
    try:
        async with serving(tmp_path, check_networks=[network("127.0.0.0/8")]) as api:
            (registry,) = api.opened.world.registries.values()
            await until_async(lambda: registry.catalog.checkers)
            for status in expected:
                await api.register(status, Check={"HTTP": f"{url}/{status}", "Interval": "1s"})

            # Check output does not advance the index, so a blocking query cannot wait for it.
            await until_async(lambda: all(each.check for each in instances_of(api)))
            checks = await api.get("health/state/any")
            found = {check["ServiceID"]: check for check in checks if check["ServiceID"]}
            assert {id_: check["Status"] for id_, check in found.items()} == expected
            assert found["404"]["Output"] == f"HTTP GET {url}/404: 404 Not Found Output: "
            assert found["404"]["Type"] == "http"
    finally:
        await runner.cleanup()


def instances_of(api: ConsulClient) -> list[Instance]:
    """Returns all registered instances."""
    (registry,) = api.opened.world.registries.values()
    services = registry.catalog.services.values()
    return [instance for service in services for instance in service.instances()]
