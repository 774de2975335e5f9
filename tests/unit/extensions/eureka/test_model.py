"""Tests conversion between Eureka records and registry instances."""

from __future__ import annotations

import pytest

from kvstore.extensions.eureka.model import (
    STATUSES,
    MalformedRecordError,
    MissingFieldError,
    dirty_ms,
    from_eureka,
    records_in,
    to_eureka,
)
from kvstore.extensions.eureka.xmltext import instance_xml, read_xml
from kvstore.model.instances import Instance, Status, ValidationError, check, decode, encode

MY_OWN = {
    "@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo",
    "name": "MyOwn",
}
AMAZON = {
    "@class": "com.netflix.appinfo.AmazonInfo",
    "name": "Amazon",
    "metadata": {"instance-id": "i-0abc", "availability-zone": "z1"},
}
SMALLEST = {"hostName": "h1", "app": "PAY", "ipAddr": "10.0.0.1", "dataCenterInfo": MY_OWN}
FULL = {
    "instanceId": "h1:pay:9090",
    "hostName": "h1.example.com",
    "app": "MY_PAY",
    "appGroupName": "MONEY",
    "ipAddr": "10.0.0.1",
    "status": "STARTING",
    "overriddenStatus": "UNKNOWN",
    "port": {"$": 9090, "@enabled": "true"},
    "securePort": {"$": 9443, "@enabled": "true"},
    "countryId": 49,
    "dataCenterInfo": {
        "@class": "com.netflix.appinfo.AmazonInfo",
        "name": "Amazon",
        "metadata": {"availability-zone": "z1"},
    },
    "leaseInfo": {"renewalIntervalInSecs": 7, "durationInSecs": 60},
    "metadata": {"zone": "a", "a b": "1", "version": "1.2"},
    "homePageUrl": "http://h1:9090/",
    "statusPageUrl": "http://h1:9090/info",
    "healthCheckUrl": "http://h1:9090/health",
    "secureHealthCheckUrl": "https://h1:9443/health",
    "vipAddress": "pay,money",
    "secureVipAddress": "pay",
    "isCoordinatingDiscoveryServer": "true",
    "lastDirtyTimestamp": "1797800890386",
    "asgName": "pay-1",
}


def stored(instance: Instance) -> Instance:
    """Returns the instance after a round trip through its stored form."""
    instance = instance._replace(registered_ms=5_000, changed_ms=5_000)
    check(instance)
    return decode(encode(instance), instance.name)


def test_record_round_trip() -> None:
    again = to_eureka(stored(from_eureka(FULL)))
    lease = again.pop("leaseInfo")
    assert {name: value for name, value in again.items() if name in FULL} == {
        name: value for name, value in FULL.items() if name != "leaseInfo"
    }
    assert (lease["renewalIntervalInSecs"], lease["durationInSecs"]) == (7, 60)
    assert lease["registrationTimestamp"] == 5_000


def test_record_maps_to_common_instance_fields() -> None:
    instance = from_eureka(FULL)
    assert (instance.service, instance.id) == ("my-pay", "h1:pay:9090")
    assert (instance.address, instance.ports) == ("10.0.0.1", {"http": 9090, "https": 9443})
    assert (instance.zone, instance.version) == ("z1", "1.2")
    assert instance.metadata == FULL["metadata"]
    assert instance.reported is Status.STARTING
    assert (instance.ttl_s, instance.grace_s) == (60, 7)


def test_minimal_record_gets_defaults() -> None:
    instance = stored(from_eureka(SMALLEST))
    assert instance.extra == {"eureka": {"hostName": "h1"}}, "derivable fields must not be stored"
    assert (instance.id, instance.reported, instance.ttl_s) == ("h1", Status.UP, 90)
    record = to_eureka(instance)
    assert record["port"] == {"$": 7001, "@enabled": "true"}
    assert record["securePort"]["@enabled"] == "false"
    assert record["leaseInfo"]["renewalIntervalInSecs"] == 30
    assert (record["countryId"], record["vipAddress"], record["metadata"]) == (1, "pay", {})
    assert dirty_ms(instance) == 5_000


def test_ttl_and_grace_period_follow_lease_info() -> None:
    for lease, stays in (
        ({}, (90, 30)),
        ({"durationInSecs": 10}, (10, 5)),
        ({"durationInSecs": 10, "renewalIntervalInSecs": 2}, (10, 2)),
        ({"durationInSecs": 2**40}, (30 * 86_400, 30)),
    ):
        instance = from_eureka({**SMALLEST, "leaseInfo": lease})
        assert (instance.ttl_s, instance.grace_s) == stays


def test_odd_values_that_clients_send() -> None:
    data = {
        **SMALLEST,
        "status": "weird",
        "appGroupName": None,
        "sid": "na",
        "what is this": [1],
        "port": {"$": "8080", "@enabled": True},
        "securePort": {"$": 443, "@enabled": False},
        "lastDirtyTimestamp": 17,
        "overriddenstatus": "OUT_OF_SERVICE",
        "metadata": {"@class": "java.util.Collections$EmptyMap", "n": 5, "yes": True, "no": None},
        "leaseInfo": {"durationInSecs": 0, "renewalIntervalInSecs": -1},
    }
    instance = from_eureka(data)
    record = to_eureka(instance)
    assert record["status"] == record["overriddenStatus"] == "OUT_OF_SERVICE"
    assert instance.reported is Status.UNKNOWN
    assert record["port"] == {"$": 8080, "@enabled": "true"}
    assert record["metadata"] == {"n": "5", "yes": "true"}
    assert record["lastDirtyTimestamp"] == "17"
    assert (instance.ttl_s, instance.grace_s) == (90, 30)


@pytest.mark.parametrize("word", STATUSES)
def test_statuses_are_case_insensitive(word: str) -> None:
    for written in (word.lower(), word.capitalize(), f" {word}\n"):
        instance = from_eureka({**SMALLEST, "status": written, "overriddenstatus": written})
        assert instance.reported is Status(word)
        assert instance.override is (None if word == "UNKNOWN" else Status(word))
    center = {**MY_OWN, "name": "myown"}
    assert (
        to_eureka(from_eureka({**SMALLEST, "dataCenterInfo": center}))["dataCenterInfo"] == MY_OWN
    )


@pytest.mark.parametrize(
    ("data", "id_"),
    [
        ({"instanceId": "own"}, "own"),
        ({"instanceId": ""}, "i-0abc"),
        ({}, "i-0abc"),
        ({"dataCenterInfo": {**AMAZON, "metadata": {"instance-id": ""}}}, "h1"),
        ({"dataCenterInfo": {**AMAZON, "metadata": None}}, "h1"),
    ],
)
def test_an_instance_on_amazon_has_the_id_that_its_client_uses(
    data: dict[str, object], id_: str
) -> None:
    instance = stored(from_eureka({**SMALLEST, "dataCenterInfo": AMAZON, **data}))
    assert instance.id == to_eureka(instance)["instanceId"] == id_


@pytest.mark.parametrize(
    ("change", "kind", "message"),
    [
        ({"app": None}, MalformedRecordError, "app: expected a string"),
        ({"app": {}}, MalformedRecordError, "app: expected a string"),
        ({"hostName": ""}, MissingFieldError, "Missing hostname"),
        ({"ipAddr": None}, MissingFieldError, "Missing ip address"),
        ({"dataCenterInfo": None}, MissingFieldError, "Missing dataCenterInfo"),
        (
            {"dataCenterInfo": {"name": "MyOwn"}},
            MalformedRecordError,
            "dataCenterInfo: expected an @class and",
        ),
        ({"port": 8080}, MalformedRecordError, "port: expected an object"),
        ({"port": {"$": 70_000}}, MalformedRecordError, "port: port must be between 0 and 65535"),
        ({"metadata": {"a": {}}}, MalformedRecordError, "metadata: expected a string"),
        ({"countryId": "x"}, MalformedRecordError, "countryId: expected an integer"),
    ],
)
def test_invalid_records_are_rejected(
    change: dict[str, object], kind: type[ValidationError], message: str
) -> None:
    with pytest.raises(kind) as rejected:
        from_eureka({**SMALLEST, **change})
    assert str(rejected.value).startswith(message)


def test_instance_from_another_api_has_a_record() -> None:
    instance = Instance(
        "default",
        "shop",
        "shop-1",
        "10.0.0.7",
        {"https": 8443},
        zone="b",
        version="2",
        reported=Status.DEGRADED,
        registered_ms=1,
        changed_ms=2,
        extra={"consul": {"app": "X"}},
    )
    record = to_eureka(instance)
    assert (record["app"], record["vipAddress"], record["hostName"]) == ("SHOP", "shop", "10.0.0.7")
    assert record["port"] == {"$": 8443, "@enabled": "false"}
    assert record["securePort"] == {"$": 8443, "@enabled": "true"}
    assert record["metadata"] == {"zone": "b", "version": "2", "kvstore-status": "DEGRADED"}
    assert (record["status"], record["actionType"]) == ("UP", "MODIFIED")
    # The record can be imported into another cluster.
    carried = from_eureka(record)
    assert (carried.name, carried.address) == (instance.name, instance.address)
    assert carried.ports == instance.ports


@pytest.mark.parametrize(
    "written",
    [5, [], {"app": "OTHER", "instanceId": "x", "port": "x", "metadata": {"a": "b"}, "more": 1}],
)
def test_invalid_eureka_extra_data_is_ignored(written: object) -> None:
    instance = Instance("default", "pay", "1", "h", {"http": 1}, extra={"eureka": written})
    assert to_eureka(instance) == to_eureka(instance._replace(extra={}))


def test_records_in_apps_response() -> None:
    one = {"application": {"name": "A", "instance": {"app": "A"}}}
    two = {"application": [{"instance": [{"app": "A"}, {"app": "B"}]}, {"instance": []}, {}]}
    assert [each["app"] for each in records_in({"applications": one})] == ["A"]
    assert [each["app"] for each in records_in({"applications": two})] == ["A", "B"]
    for response in ([], {}, {"applications": {"application": [1]}}):
        with pytest.raises(MalformedRecordError):
            list(records_in(response))


@pytest.mark.parametrize(
    ("written", "served"),
    [
        ({**MY_OWN, "@class": "com.netflix.appinfo.InstanceInfo"}, MY_OWN),
        ({**MY_OWN, "@class": ""}, MY_OWN),
        ({**MY_OWN, "@class": AMAZON["@class"]}, MY_OWN),
        ({**MY_OWN, "metadata": {}}, MY_OWN),
        ({**MY_OWN, "metadata": AMAZON["metadata"]}, {**AMAZON, "name": "MyOwn"}),
        ({**MY_OWN, "name": "Amazon"}, {**AMAZON, "metadata": {}}),
        ({**AMAZON, "metadata": {}}, {**AMAZON, "metadata": {}}),
        (AMAZON, AMAZON),
    ],
)
def test_new_and_stored_records_fit_the_java_classes(written: object, served: object) -> None:
    lease = {"renewalIntervalInSecs": 30_000_000_000}
    fields = {"dataCenterInfo": written, "countryId": -(2**40), "leaseInfo": lease}
    new = from_eureka({**SMALLEST, **fields})
    for instance in (new, new._replace(extra={"eureka": fields})):
        record = to_eureka(stored(instance))
        assert record["dataCenterInfo"] == served
        assert record["leaseInfo"]["renewalIntervalInSecs"] == -record["countryId"] == 2**31 - 1


def test_xml_omits_metadata_keys_that_java_cannot_parse() -> None:
    metadata = {"a" * 1000: "fits", "a" * 1001: "too long", " " * 200: "too long when escaped"}
    text = instance_xml(to_eureka(from_eureka({**SMALLEST, "metadata": metadata})))
    assert list(read_xml(text.encode())["metadata"].values()) == ["fits"]
