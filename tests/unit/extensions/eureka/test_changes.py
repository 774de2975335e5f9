"""Tests Eureka registration, renewal, cancellation and status overrides."""

from __future__ import annotations

import json
from pathlib import Path

from kvstore.model.instances import Instance, Status
from kvstore.model.names import InstanceName, ServiceName
from tests.support.event_loops import on_loop
from tests.support.in_process.frontends import HttpResponse
from tests.unit.extensions.eureka.eureka import JSON, MY_OWN, eureka, record

XML_BODY = b"""<?xml version="1.0" encoding="UTF-8"?>
<instance><hostName>h2</hostName><app>PAY</app><ipAddr>10.0.0.1</ipAddr>
<port enabled="true">7001</port><unknown><deep/></unknown>
<metadata><a_.0020b>1</a_.0020b></metadata>
<dataCenterInfo class="com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo"><name>MyOwn</name>
</dataCenterInfo></instance>"""


@on_loop
async def test_registered_instance_can_be_fetched(tmp_path: Path) -> None:
    async with eureka(tmp_path) as client:
        response = await client.post(record())
        assert (response.status, response.body) == (204, b"")
        found = await client.instance("PAY/h1")
        assert (found["status"], found["countryId"]) == ("UP", 1)
        assert found["port"] == {"$": 7001, "@enabled": "true"}
        assert found["leaseInfo"]["renewalIntervalInSecs"] == 30
        assert found["leaseInfo"]["durationInSecs"] == 90

        # The same as XML.
        headers = {"Content-Type": "application/xml; charset=UTF-8"}
        response = await client.request("POST", "apps/PAY", data=XML_BODY, headers=headers)
        assert response.status == 204, response.text
        other = await client.instance("PAY/h2")
        assert other["metadata"] == {"a b": "1"}
        for name in ("status", "port", "securePort", "dataCenterInfo", "countryId"):
            assert other[name] == found[name]

        # Unused fields, unknown fields and an unknown status.
        odd = record(host="h3", appGroupName=None, sid="na", what=[1], status="weird")
        assert (await client.post(odd)).status == 204
        assert (await client.instance("PAY/h3"))["status"] == "UNKNOWN"

        # Case and percent-encoding are ignored.
        assert (await client.post(record(instanceId="h1:pay:9090"))).status == 204
        for path in ("pay/h1%3Apay%3A9090", "%50AY/h1:pay:9090/"):
            assert (await client.instance(path))["instanceId"] == "h1:pay:9090"
        assert (await client.post(record("Straße"))).status == 204
        assert await client.put("apps/Straße/h1") == 200
        # IDs may contain characters that paths and registry names cannot.
        assert (await client.post(record("MY_PAY", instanceId="a/b c?"))).status == 204
        assert (await client.instance("MY_PAY/a%2Fb%20c%3F"))["instanceId"] == "a/b c?"
        assert await client.delete("apps/MY_PAY/a%2Fb%20c%3F") == 200


@on_loop
async def test_minimal_xml_for_amazon_instance(tmp_path: Path) -> None:
    body = """
        <instance>
          <hostName>h1</hostName><app>pay</app><ipAddr>10.0.0.1</ipAddr>
          <status>up</status><port>8080</port><securePort>443</securePort>
          <dataCenterInfo>
            <name>amazon</name><metadata><instance-id>i-0abc</instance-id></metadata>
          </dataCenterInfo>
        </instance>"""
    async with eureka(tmp_path) as client:
        headers = {"Content-Type": "application/xml"}
        response = await client.request("POST", "apps/PAY", data=body.encode(), headers=headers)
        assert response.status == 204, response.text
        assert await client.put("apps/PAY/i-0abc?status=UP") == 200, (
            "the client uses the EC2 instance ID"
        )
        found = await client.instance("PAY/i-0abc")
        assert found["status"] == "UP"
        ports = found["port"], found["securePort"]
        assert [each["@enabled"] for each in ports] == ["true", "false"]
        assert found["dataCenterInfo"]["@class"] == "com.netflix.appinfo.AmazonInfo"
        assert found["dataCenterInfo"]["name"] == "Amazon"
        assert await client.put("apps/PAY/i-0abc/status?value=out_of_service") == 200
        assert (await client.instance("PAY/i-0abc"))["status"] == "OUT_OF_SERVICE"


@on_loop
async def test_invalid_records_are_rejected(tmp_path: Path) -> None:
    async with eureka(tmp_path) as client:

        async def post(body: bytes, kind: str = "application/json") -> HttpResponse:
            headers = {"Content-Type": kind} if kind else {}
            return await client.request("POST", "apps/PAY", data=body, headers=headers)

        for body in (b'{"instance":', b"", b"{}", b'{"instance":{}}', b"[]", b"[" * 100_000):
            response = await post(body)
            assert response.status == 400
            assert response.headers["Content-Type"] == "application/json"
            assert json.loads(response.body)["error"] == "cannot parse request body"
        for body in (b"<instance>", b"<a/>", b'<!DOCTYPE a [<!ENTITY b "c">]><instance/>'):
            response = await post(body, "application/xml")
            assert response.status == 400
            assert "<message>cannot parse request body</message>" in response.text
        for kind in ("text/plain", "application/octet-stream"):
            assert (await post(b"{}", kind)).status == 415
        assert (await post(b" " * 300_000)).status == 413

        for left_out, what in (
            ("hostName", "Missing hostname"),
            ("ipAddr", "Missing ip address"),
            ("dataCenterInfo", "Missing dataCenterInfo"),
        ):
            response = await client.post(record(**{left_out: None}))
            assert (response.status, response.text) == (400, what)
        response = await client.request("POST", "apps/PAY", json={"instance": record("OTHER")})
        assert response.status == 400
        assert response.text == "Mismatched appName, expecting PAY but was OTHER"
        response = await client.post(record(ipAddr="not an address"))
        assert response.status == 400
        assert "neither an IP address nor a host name" in response.text
        assert (await client.json("apps"))["applications"]["application"] == []


@on_loop
async def test_a_heartbeat_writes_nothing(tmp_path: Path) -> None:
    async with eureka(tmp_path) as client:
        assert await client.put("apps/PAY/h1") == 404
        assert (await client.post(record(lastDirtyTimestamp="100"))).status == 204
        node = client.frontends.world.registries["a"].member
        revision = node.revision
        response = await client.request("PUT", "apps/PAY/h1")
        assert (response.status, response.headers["Content-Length"]) == (200, "0")
        # A client with newer state must register again. An older timestamp is ignored.
        renewals = {"100": 200, "50": 200, "200": 404}
        for data, status in renewals.items():
            path = f"apps/PAY/h1?status=DOWN&lastDirtyTimestamp={data}"
            assert await client.put(path) == status
        assert await client.put("apps/PAY/h1?lastDirtyTimestamp=x") == 400
        # Eureka servers use the timestamp to reconcile their replicas.
        peer = {"x-netflix-discovery-replication": "true", **JSON}
        response = await client.request("PUT", "apps/PAY/h1?lastDirtyTimestamp=50", headers=peer)
        assert response.status == 409
        assert json.loads(response.body)["instance"]["lastDirtyTimestamp"] == "100"
        assert (await client.instance("PAY/h1"))["status"] == "UP"

        # An older registration does not replace a newer one.
        late = record(lastDirtyTimestamp="99", status="DOWN")
        assert (await client.post(late)).status == 204
        assert (await client.instance("PAY/h1"))["status"] == "UP"
        assert node.revision == revision
        # A different address means a new process, whose clock may be behind.
        moved = {**late, "ipAddr": "10.0.0.2"}
        assert (await client.post(moved)).status == 204
        assert (await client.instance("PAY/h1"))["ipAddr"] == "10.0.0.2"


@on_loop
async def test_status_override_and_removal(tmp_path: Path) -> None:
    async with eureka(tmp_path) as client:
        client_record = record(lastDirtyTimestamp="100")
        await client.post(client_record)
        status = "apps/PAY/h1/status"

        async def both() -> tuple[str, str]:
            found = await client.instance("PAY/h1")
            return found["status"], found["overriddenStatus"]

        assert await client.put(f"{status}?value=OUT_OF_SERVICE") == 200
        assert await both() == ("OUT_OF_SERVICE", "OUT_OF_SERVICE")
        (listed,) = (await client.json("apps"))["applications"]["application"]
        assert listed["instance"][0]["status"] == "OUT_OF_SERVICE"
        assert await client.put("apps/PAY/h1?status=UP&lastDirtyTimestamp=100") == 200
        await client.post({**client_record, "lastDirtyTimestamp": "101"})
        assert await both() == ("OUT_OF_SERVICE", "OUT_OF_SERVICE")

        # After the override is removed, the next heartbeat makes the client report its status.
        assert await client.delete(status) == 200
        assert await both() == ("UNKNOWN", "UNKNOWN")
        assert await client.put("apps/PAY/h1?lastDirtyTimestamp=101") == 404
        await client.post({**client_record, "lastDirtyTimestamp": "102"})
        assert await both() == ("UP", "UNKNOWN")
        assert await client.delete(status) == 200, "there is no override to remove"
        assert await both() == ("UP", "UNKNOWN")

        # With a `value`, the status never becomes UNKNOWN.
        await client.put(f"{status}?value=DOWN")
        assert await client.delete(f"{status}?value=UP") == 200
        assert await both() == ("UP", "UNKNOWN")
        assert await client.put("apps/PAY/h1") == 200

        # Spring's actuator restores it by setting UP, which must not mask later reports.
        await client.put(f"{status}?value=OUT_OF_SERVICE")
        assert await client.put(f"{status}?value=UP") == 200
        assert await both() == ("UP", "UNKNOWN")
        await client.post({**client_record, "lastDirtyTimestamp": "103", "status": "DOWN"})
        assert await client.put(f"{status}?value=UP") == 200
        assert await both() == ("DOWN", "UNKNOWN")
        leaving = {**client_record, "lastDirtyTimestamp": "104", "status": "OUT_OF_SERVICE"}
        await client.post(leaving)
        assert await client.put(f"{status}?value=UP") == 200
        assert await both() == ("UP", "UNKNOWN")

        for method in (client.put, client.delete):
            assert await method("apps/PAY/none/status?value=UP") == 404
            assert await method(f"{status}?value=weird") == 400
        assert await client.put(status) == 400

        # Canceling also clears the override.
        await client.put(f"{status}?value=DOWN")
        assert await client.delete("apps/PAY/h1") == 200
        assert await client.delete("apps/PAY/h1") == 404
        await client.post(client_record)
        assert await both() == ("UP", "UNKNOWN")


@on_loop
async def test_metadata_is_merged(tmp_path: Path) -> None:
    async with eureka(tmp_path) as client:
        await client.post(record(metadata={"rack": "r1", "n": 5}))
        assert await client.put("apps/PAY/h1/metadata?rack=r2&color=dark%20red") == 200
        found = (await client.instance("PAY/h1"))["metadata"]
        assert found == {"rack": "r2", "color": "dark red", "n": "5"}
        assert await client.put("apps/PAY/h1/metadata") == 200
        assert await client.put("apps/PAY/none/metadata?a=b") == 404
        assert await client.put(f"apps/PAY/h1/metadata?a={'b' * 7_000}") == 200
        # Exceeds the registry's metadata limit.
        await client.put(f"apps/PAY/h1/metadata?b={'b' * 7_000}")
        assert await client.put(f"apps/PAY/h1/metadata?c={'b' * 7_000}") == 400


@on_loop
async def test_instances_are_shared_with_other_apis(tmp_path: Path) -> None:
    async with eureka(tmp_path) as client:
        registry = client.frontends.world.registries["a"].service
        await client.post(
            record(
                "MY_PAY", instanceId="x", port={"$": 9090, "@enabled": "true"}, status="STARTING"
            )
        )
        (entry,) = (await registry.instances(ServiceName("default", "my-pay"))).entries or [None]
        assert entry is None, "it is STARTING"
        stored = registry.catalog.entry(InstanceName("default", "my-pay", "x"))
        assert stored is not None
        assert (stored.valid_instance.ports, stored.valid_instance.reported) == (
            {"http": 9090},
            Status.STARTING,
        )

        shop = Instance("default", "shop", "shop-1", "10.0.0.9", {"main": 80}, ttl_s=30)
        await registry.register(shop)
        assert (await client.instance("SHOP/shop-1"))["dataCenterInfo"] == MY_OWN
        # An instance from another API also accepts Eureka heartbeats and status overrides.
        assert await client.put("apps/SHOP/shop-1") == 200
        await client.put("apps/SHOP/shop-1/status?value=DOWN")
        await client.delete("apps/SHOP/shop-1/status")
        assert (await client.instance("SHOP/shop-1"))["status"] == "UP"

        # A persistent instance gets a 404, or it would outlive its Eureka client.
        persistent = shop._replace(id="shop-2", ttl_s=0)
        await registry.register(persistent, persistent=True)
        assert await client.put("apps/SHOP/shop-2") == 404
        assert (await client.post(record("SHOP", instanceId="shop-2"))).status == 204
        assert await client.put("apps/SHOP/shop-2") == 200


@on_loop
async def test_metadata_updates_the_version_and_zone(tmp_path: Path) -> None:
    amazon = {**MY_OWN, "name": "Amazon", "metadata": {"availability-zone": "z1"}}
    async with eureka(tmp_path) as client:
        catalog = client.frontends.world.registries["a"].service.catalog
        for host, center, zone in (("own", MY_OWN, "b"), ("aws", amazon, "z1")):
            metadata = {"version": "1", "zone": "a"}
            await client.post(record(host=host, dataCenterInfo=center, metadata=metadata))
            for query in ("version=2&zone=b", "rack=r1"):
                assert await client.put(f"apps/PAY/{host}/metadata?{query}") == 200
                entry = catalog.entry(InstanceName("default", "pay", host))
                assert entry is not None
                assert (entry.valid_instance.version, entry.valid_instance.zone) == ("2", zone)


@on_loop
async def test_overridden_status_in_a_registration_is_ignored(tmp_path: Path) -> None:
    async with eureka(tmp_path) as client:
        for status, overridden in (("UP", "OUT_OF_SERVICE"), ("DOWN", "UP"), ("UP", "UNKNOWN")):
            await client.post(record(status=status, overriddenStatus=overridden))
            assert (await client.instance("PAY/h1"))["status"] == status


@on_loop
async def test_standby_instance_has_the_same_status_as_in_lists(tmp_path: Path) -> None:
    async with eureka(tmp_path) as client:
        registry = client.frontends.world.registries["a"].service
        await registry.register(Instance("default", "pay", "spare", "h", {"http": 1}, weight=0))
        for other, status in (("DOWN", "UP"), ("UP", "OUT_OF_SERVICE"), ("DOWN", "UP")):
            await client.post(record(status=other))
            for path in ("apps/PAY/spare", "instances/spare"):
                assert (await client.json(path))["instance"]["status"] == status
