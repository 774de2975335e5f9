"""Replays the requests of real Eureka clients and checks the responses that they need.

The rows are derived from the clients' source code. To cover another client, add rows. Timed
sequences are in `test_sequences.py`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple
from xml.etree import ElementTree

import pytest

from tests.support.event_loops import on_loop
from tests.unit.extensions.eureka.eureka import MY_OWN, eureka

JSON = {"Accept": "application/json"}
BODY = {"Content-Type": "application/json"}


class Call(NamedTuple):
    """A request and either the expected status or a predicate for the response body."""

    method: str
    path: str
    needs: int | Callable[[Any], object]
    body: Mapping[str, Any] | None = None


def instances(data: Any) -> list[dict[str, Any]]:
    """Returns all instances in a list, validating it as strictly as clients do."""
    listed = data["applications"]
    assert isinstance(int(listed["versions__delta"]), int)
    assert isinstance(listed["apps__hashcode"], str)
    return [each for application in listed["application"] for each in application["instance"]]


def statuses(data: Any) -> list[str]:
    return [each["status"] for each in instances(data)]


# ---- Java ---------------------------------------------------------------------------------------

JAVA = {
    "instanceId": "10.0.0.5",
    "app": "SHOP",
    "appGroupName": "UNKNOWN",
    "ipAddr": "10.0.0.5",
    "sid": "na",
    "homePageUrl": "http://10.0.0.5:8080/",
    "vipAddress": "shop",
    "secureVipAddress": "shop",
    "countryId": 1,
    "dataCenterInfo": MY_OWN,
    "hostName": "10.0.0.5",
    "status": "STARTING",
    "overriddenStatus": "UNKNOWN",
    "leaseInfo": {"renewalIntervalInSecs": 30, "durationInSecs": 90, "serviceUpTimestamp": 0},
    "isCoordinatingDiscoveryServer": False,
    "metadata": {"@class": "java.util.Collections$EmptyMap"},
    "lastUpdatedTimestamp": 1797800890386,
    "lastDirtyTimestamp": 1797800890999,
    "port": {"$": 8080, "@enabled": "true"},
    "securePort": {"$": 443, "@enabled": "false"},
}
SHOP, DIRTY = "apps/SHOP/10.0.0.5", "lastDirtyTimestamp=1797800890999"
BEAT, LATER = f"{SHOP}?status=UP&{DIRTY}", {**JAVA, "status": "UP"}
_JAVA = (
    Call("GET", "apps/", lambda data: instances(data) == []),
    # The 404 must be empty: the client parses any body as an instance and then never registers
    # again.
    Call("PUT", BEAT, 404),
    Call("POST", "apps/SHOP", 204, JAVA),
    Call("POST", "apps/SHOP", 204, {**LATER, "lastDirtyTimestamp": 1797800891000}),
    Call("PUT", f"{BEAT}&overriddenstatus=UNKNOWN", 200),
    Call("PUT", f"{SHOP}?status=UP&lastDirtyTimestamp=1797800892000", 404),
    Call("GET", "apps/delta", lambda data: statuses(data) == ["UP"]),
    Call("GET", "apps/delta?regions=us-east-1", lambda data: statuses(data) == ["UP"]),
    Call("GET", "vips/shop", lambda data: statuses(data) == ["UP"]),
    Call("GET", "svips/shop", lambda data: statuses(data) == ["UP"]),
    Call("GET", "apps/SHOP", lambda data: data["application"]["name"] == "SHOP"),
    Call("GET", "instances/10.0.0.5", lambda data: data["instance"]["app"] == "SHOP"),
    Call("PUT", f"{SHOP}/status?value=OUT_OF_SERVICE&{DIRTY}", 200),
    Call("GET", SHOP, lambda data: data["instance"]["overriddenStatus"] == "OUT_OF_SERVICE"),
    Call("DELETE", f"{SHOP}/status?{DIRTY}", 200),
    Call("PUT", BEAT, 404),
    Call("POST", "apps/SHOP", 204, {**LATER, "lastDirtyTimestamp": 1797800893000}),
    Call("DELETE", SHOP, 200),
    Call("GET", "apps/delta", lambda data: instances(data)[0]["actionType"] == "DELETED"),
)

MICRONAUT = {
    "hostName": "10.0.0.6",
    "app": "my-shop",
    "instanceId": "my-shop:1",
    "ipAddr": "10.0.0.6",
    "vipAddress": "my-shop",
    "secureVipAddress": "my-shop",
    "status": "UP",
    "port": {"@enabled": True, "$": 8080},
    "securePort": {"@enabled": False, "$": 0},
    "countryId": 1,
    "homePageUrl": "http://10.0.0.6:8080",
    "statusPageUrl": "http://10.0.0.6:8080/health",
    "healthCheckUrl": "http://10.0.0.6:8080/health",
    "secureHealthCheckUrl": "https://10.0.0.6/health",
    "dataCenterInfo": MY_OWN,
    "metadata": {"zone": "north"},
}
_MICRONAUT = (
    Call("POST", "apps/my-shop", 204, MICRONAUT),
    Call("PUT", "apps/my-shop/my-shop:1", 200),
    Call("PUT", "apps/my-shop/my-shop:1/status?value=UP", 200),
    Call("PUT", "apps/my-shop/my-shop:1/metadata?rack=r1", 200),
    Call("GET", "apps/my-shop", lambda data: len(data["application"]["instance"]) == 1),
    Call("GET", "apps/my-shop/my-shop:1", lambda data: data["instance"]["metadata"]["rack"]),
    Call("GET", "apps", lambda data: instances(data)[0]["port"]["$"] == 8080),
    Call("GET", "vips/my-shop", lambda data: statuses(data) == ["UP"]),
    Call("PUT", "apps/my-shop/my-shop:1/status?value=DOWN", 200),
    Call("GET", "apps/my-shop/my-shop:1", lambda data: data["instance"]["status"] == "DOWN"),
    Call("GET", "apps/missing", 404),
    Call("DELETE", "apps/my-shop/my-shop:1", 200),
)

# ---- .NET ---------------------------------------------------------------------------------------

STEELTOE = {
    "instanceId": "box:orders:5000",
    "app": "ORDERS",
    "ipAddr": "10.0.0.7",
    "port": {"@enabled": "true", "$": 5000},
    "homePageUrl": "http://box:5000/",
    "statusPageUrl": "http://box:5000/info",
    "healthCheckUrl": "http://box:5000/health",
    "vipAddress": "orders",
    "secureVipAddress": "orders",
    "dataCenterInfo": MY_OWN,
    "hostName": "box",
    "status": "UP",
    "leaseInfo": {"renewalIntervalInSecs": 30, "durationInSecs": 90},
    "metadata": {"@class": "java.util.Collections$EmptyMap"},
    "lastUpdatedTimestamp": "1797800890386",
    "lastDirtyTimestamp": "1797800890386",
}
ORDERS = "apps/ORDERS/box%3Aorders%3A5000"
_STEELTOE = (
    Call("POST", "apps/ORDERS", 204, STEELTOE),
    Call("GET", "apps", lambda data: instances(data)[0]["metadata"] in (
        {}, {"@class": "java.util.Collections$EmptyMap"},
    )),
    Call("PUT", f"{ORDERS}?lastDirtyTimestamp=1797800890386", 200),
    Call("GET", "apps/delta", lambda data: instances(data)[0]["actionType"] == "ADDED"),
    Call("GET", "vips/orders", lambda data: instances(data)[0]["securePort"]["@enabled"]),
    Call("POST", "apps/ORDERS", 204, {**STEELTOE, "status": "DOWN"}),
    Call("DELETE", ORDERS, 200),
)  # fmt: skip

# ---- read-only clients ------------------------------------------------------------------------


def _prometheus(data: ElementTree.Element) -> bool:
    """Go's parser rejects the whole list if one number or flag is invalid."""
    (instance,) = data.iter("instance")
    port = instance.find("port")
    assert port is not None and port.get("enabled") in ("true", "false")
    assert int(instance.findtext("countryId", "")) == 1
    assert instance.findtext("isCoordinatingDiscoveryServer") in ("true", "false")
    return (instance.findtext("hostName"), port.text) == ("10.0.0.5", "8080")


def _apisix(data: Any) -> bool:
    (instance,) = instances(data)
    overridden = instance.get("overriddenstatus") or instance.get("overriddenStatus")
    assert overridden in (None, "UNKNOWN") and instance["status"] == "UP"
    assert instance["securePort"]["@enabled"] == "false", "APISIX would use that port"
    return (instance["ipAddr"], instance["port"]["$"]) == ("10.0.0.5", 8080)


_THERE = Call("POST", "apps/SHOP", 204, LATER)
CLIENTS: Mapping[str, tuple[Mapping[str, str], tuple[Call, ...]]] = {
    "Netflix's Java client 1.10": ({**JSON, "DiscoveryIdentity-Name": "DefaultClient"}, _JAVA),
    "Spring Cloud": ({"Accept": "application/json, application/*+json"}, _JAVA),
    "Micronaut": (JSON, _MICRONAUT),
    "Steeltoe 4": ({**JSON, "X-Discovery-AllowRedirect": "false"}, _STEELTOE),
    "Prometheus 3.12": ({}, (_THERE, Call("GET", "apps", _prometheus))),
    "APISIX": ({**JSON, "Connection": "Keep-Alive"}, (_THERE, Call("GET", "apps", _apisix))),
}


@pytest.mark.parametrize("name", CLIENTS)
@on_loop
async def test_responses_satisfy_client(name: str, tmp_path: Path) -> None:
    headers, calls = CLIENTS[name]
    async with eureka(tmp_path) as client:
        for method, path, needs, body in calls:
            options: dict[str, Any] = {"headers": {**headers, "Accept-Encoding": "identity"}}
            if body is not None:
                options["headers"] |= BODY
                options["data"] = json.dumps({"instance": body}).encode()
            response = await client.request(method, path, **options)
            said = f"{method} {path}: {response.status} {response.text:.300}"
            if isinstance(needs, int):
                assert response.status == needs, said
                assert method == "GET" or response.body == b"", said
            else:
                assert response.status == 200, said
                is_json = "json" in headers.get("Accept", "")
                data = (
                    json.loads(response.body) if is_json else ElementTree.fromstring(response.text)
                )
                assert needs(data), said
