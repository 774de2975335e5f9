"""Tests the request sequences of well-known Eureka clients."""

from __future__ import annotations

from pathlib import Path
from xml.etree import ElementTree

from kvstore.model.names import InstanceName, ServiceName
from tests.support.event_loops import on_loop
from tests.unit.extensions.eureka.eureka import MY_OWN, ClientCache, Eureka, eureka, record

SPRING = {"Accept": "application/json, application/*+json", "Accept-Encoding": "gzip"}
PYTHON = {"Accept-Encoding": "gzip, deflate", "Connection": "close"}
LEASE = {"renewalIntervalInSecs": 1, "durationInSecs": 1}


@on_loop
async def test_a_spring_boot_application(tmp_path: Path) -> None:
    data = {
        "instanceId": "10.0.0.5:shop:8080",
        "app": "SHOP",
        "appGroupName": None,
        "ipAddr": "10.0.0.5",
        "sid": "na",
        "homePageUrl": "http://10.0.0.5:8080/",
        "statusPageUrl": "http://10.0.0.5:8080/actuator/info",
        "healthCheckUrl": "http://10.0.0.5:8080/actuator/health",
        "secureHealthCheckUrl": None,
        "vipAddress": "shop",
        "secureVipAddress": "shop",
        "countryId": 1,
        "dataCenterInfo": MY_OWN,
        "hostName": "10.0.0.5",
        "status": "UP",
        "overriddenStatus": "UNKNOWN",
        "leaseInfo": {
            "renewalIntervalInSecs": 30,
            "durationInSecs": 90,
            "registrationTimestamp": 0,
            "lastRenewalTimestamp": 0,
            "evictionTimestamp": 0,
            "serviceUpTimestamp": 0,
        },
        "isCoordinatingDiscoveryServer": False,
        "metadata": {"management.port": "8080"},
        "lastUpdatedTimestamp": 1797800890386,
        "lastDirtyTimestamp": 1797800890999,
        "actionType": None,
        "asgName": None,
        "port": {"$": 8080, "@enabled": "true"},
        "securePort": {"$": 443, "@enabled": "false"},
    }
    async with eureka(tmp_path) as client:
        copy = ClientCache(client, headers=SPRING)
        await copy.fetch()
        assert (await client.post(data, headers=SPRING)).status == 204
        renewal = "apps/SHOP/10.0.0.5:shop:8080?status=UP&lastDirtyTimestamp=1797800890999"
        for _ in range(2):
            await copy.catch_up()
            assert await client.put(renewal, headers=SPRING) == 200
        assert copy.full_fetches == 1
        (seen,) = copy.instances.values()
        for name in ("instanceId", "hostName", "port", "securePort", "metadata", "statusPageUrl"):
            assert seen[name] == data[name]

        leaving = {**data, "status": "DOWN", "lastDirtyTimestamp": 1797800899999}
        assert (await client.post(leaving, headers=SPRING)).status == 204
        assert (await client.instance("SHOP/10.0.0.5:shop:8080"))["status"] == "DOWN"
        assert await client.delete("apps/SHOP/10.0.0.5:shop:8080", headers=SPRING) == 200
        await copy.catch_up()
        assert (copy.full_fetches, copy.instances) == (1, {})


@on_loop
async def test_a_python_application(tmp_path: Path) -> None:
    data = {
        "instanceId": "127.0.0.1:pyapp:9090",
        "hostName": "localhost",
        "app": "PYAPP",
        "ipAddr": "127.0.0.1",
        "port": {"$": 9090, "@enabled": "true"},
        "securePort": {"$": 9443, "@enabled": "false"},
        "countryId": 1,
        "dataCenterInfo": MY_OWN,
        "leaseInfo": LEASE,
        "metadata": {"management.port": "9090", "zone": "default"},
        "secureHealthCheckUrl": "",
        "vipAddress": "pyapp",
        "isCoordinatingDiscoveryServer": "false",
        "status": "UP",
        "overriddenstatus": "UNKNOWN",
        "lastUpdatedTimestamp": "1797800890386",
        "lastDirtyTimestamp": "1797800890386",
    }
    async with eureka(tmp_path) as client:
        registry = client.frontends.world.registries["a"]
        # Another application triggers self-preservation, for which one instance is enough here.
        crowd = ServiceName("default", "crowd")
        await registry.service.set_settings(crowd, {"percent": 0, "at_least": 1})
        await client.post(record("CROWD", leaseInfo=LEASE))

        assert (await client.post(data, headers=PYTHON)).status == 204
        assert await statuses(client, "apps/PYAPP") == ["UP"]
        path = "apps/PYAPP/127.0.0.1%3Apyapp%3A9090"
        renewal = f"{path}?status=UP&lastDirtyTimestamp=1797800890386"
        assert await client.put(renewal, headers=PYTHON) == 200
        assert await statuses(client, "apps/delta") == ["UP", "UP"]

        later = {**data, "lastDirtyTimestamp": "1797800890999"}
        assert (await client.post({**later, "status": "DOWN"}, headers=PYTHON)).status == 204
        assert await statuses(client, "apps/") == ["DOWN", "UP"]
        assert await client.delete(path, headers=PYTHON) == 200
        assert await statuses(client, "apps/") == ["UP"]

        # A thread that outlives `stop` registers once more before the process exits.
        assert (await client.post(later, headers=PYTHON)).status == 204
        name = InstanceName("default", "pyapp", "127.0.0.1:pyapp:9090")
        while registry.catalog.entry(name) is not None or not registry.catalog.self_preservation:
            await registry.service.watching.reached(registry.catalog.revision + 1)
        assert await client.put(renewal, headers=PYTHON) == 404

        # Self-preservation holds the other instances, as in Eureka.
        assert await statuses(client, "apps/") == ["UP"]
        assert (
            "1 of 1 instances of <b>crowd</b> missed their heartbeats"
            in (await client.frontends.get("/")).text
        )


async def statuses(client: Eureka, path: str) -> list[str]:
    """Parses a response as the client does, and fails if a field is missing."""
    response = await client.request("GET", path)
    assert response.status == 200
    found = []
    for each in ElementTree.fromstring(response.text).iter("instance"):
        port, center = each.find("port"), each.find("dataCenterInfo")
        assert port is not None
        assert center is not None
        assert port.attrib["enabled"] in ("true", "false")
        assert center.attrib["class"]
        lease = each.find("leaseInfo")
        assert lease is not None
        numbers = [each.findtext(name) for name in ("countryId", "lastDirtyTimestamp")]
        assert all(str(text).isdigit() for text in (*numbers, *(part.text for part in lease)))
        found.append(each.findtext("status", ""))
    return sorted(found)
