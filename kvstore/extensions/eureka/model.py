"""Converts between Eureka instance records and registry instances. Performs no I/O.

A record is a dict in the JSON form that Eureka servers write; XML input is parsed into the same
form. Only values that the common instance fields cannot represent are stored in `extra["eureka"]`.
Everything else is derived, so the record stays correct when another API changes the instance, and
instances from other APIs have a record too.

A Java client cannot read any part of a list if one record in it does not match Eureka's classes.
Fields are therefore normalized on output as well as on input.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping
from types import MappingProxyType
from typing import Any, Final

from kvstore.model.fields import DEFAULT_NAMESPACE, Status
from kvstore.model.foreign_names import id_of, label_of, short_text
from kvstore.model.instances import Instance
from kvstore.model.limits import DURATION_MAX_S
from kvstore.model.names import ValidationError

STATUSES: Final = ("DOWN", "OUT_OF_SERVICE", "STARTING", "UNKNOWN", "UP")
"""Eureka's instance statuses."""
AMAZON_CLASS: Final = "com.netflix.appinfo.AmazonInfo"
DEFAULT_CLASS: Final = "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo"
"""Java class names that Eureka uses for data centers with and without metadata."""
_MY_OWN: Final[Mapping[str, Any]] = MappingProxyType({"@class": DEFAULT_CLASS, "name": "MyOwn"})
_DATA_CENTERS: Final = {"myown": "MyOwn", "netflix": "Netflix", "amazon": "Amazon"}
"""Eureka's data center names, keyed by their lowercase form."""
_LEASE_S: Final = 90
_RENEWAL_S: Final = 30
_PORT: Final = 7001
_NO_SECURE_PORT: Final = MappingProxyType({"$": 443, "@enabled": "false"})
_NUMBER_MAX: Final = 2**63 - 1
_INT32_MAX: Final = 2**31 - 1
_VIP_FIELDS: Final = ("vipAddress", "secureVipAddress")
_NOT_METADATA: Final = "@class"
"""The key with which Eureka's JSON records the Java type of a map."""
_OUR_STATUS: Final = "kvstore-status"
"""Metadata key that carries a status with no Eureka equivalent."""
_CLOSEST_STATUSES: Final = {Status.DEGRADED: "UP", Status.DRAINING: "OUT_OF_SERVICE"}


class MalformedRecordError(ValidationError):
    """A record has a field of the wrong type."""


class MissingFieldError(ValidationError):
    """A record lacks a field that Eureka requires."""


# ---- from Eureka ---------------------------------------------------------------------------------


def eureka_status(status: Status) -> str:
    """Maps a status to the closest Eureka status."""
    return _CLOSEST_STATUSES.get(status, str(status))


def from_eureka(raw: Mapping[str, Any]) -> Instance:
    """Converts a record to an instance in the `default` namespace.

    The instance becomes DOWN after its lease duration without a heartbeat, and is removed one
    renewal interval later. Within that interval, all instances affected by the same outage have
    missed a heartbeat, so self-preservation can engage first.

    The result's `override` is for importers; registering does not apply it.

    Raises `MalformedRecordError`, `MissingFieldError`, or another `ValidationError` for values that
    the registry cannot store.
    """
    record = _read(raw, strict=True)
    if "app" not in record:
        raise MalformedRecordError("app: expected a string")
    for name, what in _REQUIRED.items():
        if name not in record:
            raise MissingFieldError(f"Missing {what}")
    app: str = record["app"]
    id_: str = record.setdefault("instanceId", _default_id(record))
    metadata: dict[str, str] = record.pop("metadata", {})
    lease = record.pop("leaseInfo", {})
    ttl_s = min(lease.get("durationInSecs", 0), DURATION_MAX_S)
    ttl_s = ttl_s if ttl_s > 0 else _LEASE_S
    renewal_s = lease.get("renewalIntervalInSecs", 0)
    renewal_s = renewal_s if renewal_s > 0 else _RENEWAL_S
    overridden = record.pop("overriddenStatus", "UNKNOWN")
    instance = Instance(
        namespace=DEFAULT_NAMESPACE,
        service=service_of(app),
        id=id_of(id_),
        address=record["ipAddr"],
        ports=_ports(record),
        zone=_zone(record, metadata),
        version=short_text(metadata.get("version", "")),
        metadata=metadata,
        reported=Status(record.pop("status", "UP")),
        override=None if overridden == "UNKNOWN" else Status(overridden),
        ttl_s=ttl_s,
        grace_s=min(renewal_s, ttl_s // 2),
    )
    derived = to_eureka(instance)
    extra_fields = {name: value for name, value in record.items() if value != derived.get(name)}
    if renewal_s != derived["leaseInfo"]["renewalIntervalInSecs"]:
        extra_fields["leaseInfo"] = {"renewalIntervalInSecs": renewal_s}
    return instance._replace(extra={"eureka": extra_fields})


def with_metadata(instance: Instance, more: Mapping[str, str]) -> Instance:
    """Returns the instance with more metadata, and with the zone and version that it sets."""
    return instance._replace(
        metadata={**instance.metadata, **more},
        zone=_zone(to_eureka(instance), more) if "zone" in more else instance.zone,
        version=short_text(more.get("version", instance.version)),
    )


def records_in(response: Any) -> Iterator[Mapping[str, Any]]:
    """Yields the records in a JSON response to `GET /eureka/apps`. Raises `MalformedRecordError`.

    Some servers write a single-element list as the element alone.
    """
    for application in _as_list(_object(_object(response).get("applications")).get("application")):
        for record in _as_list(_object(application).get("instance")):
            yield _object(record)


def service_of(app: str) -> str:
    """Returns the service name for an application. Eureka names are case-insensitive."""
    return label_of(app.upper().lower())  # Eureka registers names in uppercase, where ß becomes SS


def _default_id(record: Mapping[str, Any]) -> str:
    """Returns the ID that clients use when there is no `instanceId`: the EC2 instance ID on Amazon,
    and otherwise the host name."""
    ec2_id: str = record["dataCenterInfo"].get("metadata", {}).get("instance-id", "")
    return ec2_id or record["hostName"]


def _zone(record: Mapping[str, Any], metadata: Mapping[str, str]) -> str:
    """Returns the availability zone on Amazon, and otherwise the zone in the metadata."""
    amazon = record["dataCenterInfo"].get("metadata", {})
    return short_text(amazon.get("availability-zone", "")) or short_text(metadata.get("zone", ""))


def _ports(record: Mapping[str, Any]) -> dict[str, int]:
    """Returns the enabled ports, or port 0 if there are none."""
    port = record.get("port", {"$": _PORT, "@enabled": "true"})
    secure = record.get("securePort", _NO_SECURE_PORT)
    ports = {
        name: each["$"]
        for name, each in (("http", port), ("https", secure))
        if each["@enabled"] == "true" and each["$"]
    }
    return ports or {"http": 0}


# ---- to Eureka -----------------------------------------------------------------------------------


def to_eureka(instance: Instance) -> dict[str, Any]:
    """Converts an instance from any API to a Eureka record."""
    extra_fields = _extra_fields(instance)
    ttl_s = instance.ttl_s or _LEASE_S
    renewal_s = extra_fields.pop("leaseInfo", {}).get("renewalIntervalInSecs", max(1, ttl_s // 3))
    registered_ms, changed_ms = instance.registered_ms, instance.changed_ms
    secure = instance.ports.get("https", 0)
    is_secure = next(iter(instance.ports)) == "https"
    plain = instance.ports.get("http", 0) if is_secure else instance.port
    override = instance.override
    return {
        "instanceId": instance.id,
        "hostName": instance.address,
        "app": instance.service.upper(),
        "ipAddr": instance.address,
        "status": eureka_status(instance.status),
        "overriddenStatus": "UNKNOWN" if override is None else eureka_status(override),
        # Some clients ignore `@enabled`, so always give a port that is open.
        "port": {"$": plain or secure, "@enabled": _boolean(plain > 0)},
        "securePort": {"$": secure, "@enabled": "true"} if secure else dict(_NO_SECURE_PORT),
        "countryId": 1,
        "dataCenterInfo": dict(_MY_OWN),
        "leaseInfo": {
            "renewalIntervalInSecs": renewal_s,
            "durationInSecs": ttl_s,
            "registrationTimestamp": registered_ms,
            "lastRenewalTimestamp": changed_ms,
            "evictionTimestamp": 0,
            "serviceUpTimestamp": registered_ms if instance.reported is Status.UP else 0,
        },
        "metadata": _metadata(instance),
        "vipAddress": instance.service,
        "secureVipAddress": instance.service,
        "isCoordinatingDiscoveryServer": "false",
        "lastUpdatedTimestamp": str(changed_ms),
        "lastDirtyTimestamp": str(registered_ms),
        "actionType": "ADDED" if changed_ms == registered_ms else "MODIFIED",
        **extra_fields,
    }


def hash_code(counts: Mapping[str, int]) -> str:
    """Formats the instance counts by status (`apps__hashcode`), which clients compare with their
    own."""
    return "".join(f"{status}_{count}_" for status, count in sorted(counts.items()) if count)


def app_of(instance: Instance) -> str:
    """Returns the application name as registered, or otherwise the service name, in uppercase."""
    app = instance.extra_object("eureka").get("app")
    # `extra` is untrusted and must not move an instance to another service.
    if isinstance(app, str) and service_of(app) == instance.service:
        return app.upper()
    return instance.service.upper()


def vips_of(instance: Instance) -> set[tuple[bool, str]]:
    """Returns whether each of an instance's VIP addresses is secure, and its lowercase name."""
    stored = _stored_vips(instance)
    return {
        (name != "vipAddress", each.strip())
        for name in _VIP_FIELDS
        for each in stored.get(name, instance.service).lower().split(",")
    }


def without_vips(instance: Instance, services: Container[str]) -> Instance:
    """Returns the instance without the VIP addresses that name one of `services`."""
    fields = dict(instance.extra_object("eureka"))
    for name, vips in _stored_vips(instance).items():
        kept = [
            each for each in vips.split(",") if service_of(each.strip().lower()) not in services
        ]
        fields[name] = ",".join(kept)
    return instance._replace(extra={**instance.extra, "eureka": fields})


def _stored_vips(instance: Instance) -> dict[str, str]:
    raw = instance.extra_object("eureka")
    fields = {name: raw[name] for name in _VIP_FIELDS if name in raw}
    return _read(fields, strict=False) if fields else {}


def dirty_ms(instance: Instance) -> int:
    """Returns the client's `lastDirtyTimestamp`, or otherwise the registration time."""
    raw = instance.extra_object("eureka").get("lastDirtyTimestamp")
    try:
        return instance.registered_ms if raw is None else _number(raw)
    except MalformedRecordError:
        return instance.registered_ms


def _extra_fields(instance: Instance) -> dict[str, Any]:
    """Returns the stored Eureka fields, validated again because other clients can modify them."""
    raw_extra = instance.extra_object("eureka")
    if not raw_extra:
        return {}
    extra_fields = {
        name: value
        for name, value in _read(raw_extra, strict=False).items()
        if name in _EXTRA_FIELDS
    }
    if "app" in extra_fields:
        extra_fields["app"] = app_of(instance)
    if id_of(extra_fields.get("instanceId", "")) != instance.id:
        extra_fields.pop("instanceId", None)
    return extra_fields


def _metadata(instance: Instance) -> dict[str, str]:
    metadata = dict(instance.metadata)
    if not instance.extra_object("eureka"):
        for name, value in (("zone", instance.zone), ("version", instance.version)):
            if value:
                metadata.setdefault(name, value)
    if eureka_status(instance.status) != instance.status:
        metadata[_OUR_STATUS] = str(instance.status)
    return metadata


# ---- fields --------------------------------------------------------------------------------------


def _read(raw: Mapping[str, Any], *, strict: bool) -> dict[str, Any]:
    """Returns the known fields, normalized as Eureka writes them.

    Unless `strict` is set, invalid fields are skipped.
    """
    record = {}
    for name, read in _FIELDS.items():
        value = raw.get(name)
        if value is None:
            continue
        try:
            value = read(value)
        except MalformedRecordError as error:
            if strict:
                raise MalformedRecordError(f"{name}: {error}") from None
        else:
            if value != "":
                record[_ALIASES.get(name, name)] = value
    return record


def _text(raw: Any) -> str:
    if isinstance(raw, bool):
        return _boolean(raw)
    if isinstance(raw, str | int | float):
        return str(raw)
    raise MalformedRecordError("expected a string")


def _number(raw: Any) -> int:
    if isinstance(raw, str) and raw.removeprefix("-").isdecimal() and len(raw) < 20:
        raw = int(raw)
    if type(raw) is not int or abs(raw) > _NUMBER_MAX:
        raise MalformedRecordError("expected an integer")
    return raw


def _int32(raw: Any) -> int:
    """Parses an integer, and clamps it to the range of Java's `int`."""
    return max(-_INT32_MAX, min(_number(raw), _INT32_MAX))


def _boolean(raw: Any) -> str:
    if isinstance(raw, bool):
        return "true" if raw else "false"
    if isinstance(raw, str) and raw.lower() in ("true", "false"):
        return raw.lower()
    raise MalformedRecordError("expected true or false")


def _status(raw: Any) -> str:
    """Parses a Eureka status, ignoring case."""
    status = _text(raw).strip().upper()
    return status if status in STATUSES else "UNKNOWN"


def _port(raw: Any) -> dict[str, Any]:
    port = _object(raw)
    number = _number(port.get("$"))
    if not 0 <= number <= 65_535:
        raise MalformedRecordError("port must be between 0 and 65535")
    return {"$": number, "@enabled": _boolean(port.get("@enabled", True))}


def _data_center(raw: Any) -> dict[str, Any]:
    center = _object(raw)
    name = _DATA_CENTERS.get(str(center.get("name")).strip().lower())
    if name is None or "@class" not in center:
        choices = ", ".join(_DATA_CENTERS.values())
        raise MalformedRecordError(f"expected an @class and a name, which must be one of {choices}")
    metadata = _text_map(center.get("metadata") or {})
    # Java clients load the class. Amazon's requires metadata, and the default class rejects it.
    if metadata or name == "Amazon":
        return {"@class": AMAZON_CLASS, "name": name, "metadata": metadata}
    return {"@class": DEFAULT_CLASS, "name": name}


def _lease(raw: Any) -> dict[str, int]:
    lease = _object(raw)
    names = ("renewalIntervalInSecs", "durationInSecs")
    return {name: _int32(lease[name]) for name in names if lease.get(name) is not None}


def _text_map(raw: Any) -> dict[str, str]:
    return {
        name: _text(value)
        for name, value in _object(raw).items()
        if value is not None and name != _NOT_METADATA
    }


def _object(raw: Any) -> Mapping[str, Any]:
    if not isinstance(raw, dict):
        raise MalformedRecordError("expected an object")
    return raw


def _as_list(raw: Any) -> list[Any]:
    if raw is None:
        return []
    return raw if isinstance(raw, list) else [raw]


_ALIASES: Final = {"overriddenstatus": "overriddenStatus"}
"""Alternative spellings of field names."""
_FIELDS: Final[Mapping[str, Callable[[Any], Any]]] = {
    "instanceId": _text,
    "hostName": _text,
    "app": lambda raw: _text(raw).upper(),
    "appGroupName": _text,
    "ipAddr": _text,
    "sid": _text,
    "status": _status,
    "overriddenstatus": _status,
    "overriddenStatus": _status,
    "port": _port,
    "securePort": _port,
    "countryId": _int32,
    "dataCenterInfo": _data_center,
    "leaseInfo": _lease,
    "metadata": _text_map,
    "homePageUrl": _text,
    "statusPageUrl": _text,
    "healthCheckUrl": _text,
    "secureHealthCheckUrl": _text,
    "vipAddress": _text,
    "secureVipAddress": _text,
    "isCoordinatingDiscoveryServer": _boolean,
    "lastDirtyTimestamp": lambda raw: str(_number(raw)),
    "asgName": _text,
}
_REQUIRED: Final = {
    "hostName": "hostname",
    "ipAddr": "ip address",
    "dataCenterInfo": "dataCenterInfo",
}
"""Required fields, with the names that Eureka's error messages use for them."""
_EXTRA_FIELDS: Final = frozenset(_FIELDS) - {
    "status",
    "overriddenstatus",
    "overriddenStatus",
    "metadata",
}
"""Fields that may be stored in `extra`. All others are derived."""
