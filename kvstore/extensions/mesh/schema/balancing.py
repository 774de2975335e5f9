"""Schema of DestinationRule load balancer settings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from kvstore.base.strict_yaml import SourceNode
from kvstore.extensions.mesh.limits import TABLE_SIZE_END
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    ListOf,
    MapOf,
    Message,
    PresentFields,
    Reader,
    Scalar,
)
from kvstore.extensions.mesh.schema.scalars import (
    DURATION,
    DURATION_OR_NONE,
    FLAG,
    TEXT,
    choice,
    decimal,
    header_name,
    number,
)
from kvstore.extensions.mesh.schema.unsupported import FIELDS
from kvstore.extensions.mesh.traffic import (
    Balance,
    ConsistentHash,
    Distribution,
    Failover,
    HashCookie,
    LoadBalancer,
    LocalityBalance,
    Warmup,
)

# ---- consistent hash ----------------------------------------------------------------------------


def _table_size(node: SourceNode, _reader: Reader) -> int:
    size = node.number()
    if not 1 < size < TABLE_SIZE_END or any(
        size % each == 0 for each in range(2, int(size**0.5) + 1)
    ):
        raise node.error(f"{size} is not a prime number below {TABLE_SIZE_END}, such as 65537")
    return size


def _consistent_hash(
    ring_hash: int | None = None, maglev: int = 0, minimum_ring_size: int | None = None, **key: Any
) -> ConsistentHash:
    size = minimum_ring_size if ring_hash is None else ring_hash
    return ConsistentHash(minimum_ring_size=size or 1_024, maglev_table_size=maglev, **key)


def _check_hash(settings: ConsistentHash, present: PresentFields) -> None:
    if "useSourceIp" in present and not settings.use_source_ip:
        raise FieldError("useSourceIp", "must be true; to hash on something else, set another key")


_SIZE: Final = Field("minimumRingSize", number(1, 8 * 1024**2), "default 1024", "size")
_HASH: Final = Message(
    "ConsistentHashLB",
    "Weighted routes pick the destination first, then hash within it.",
    _consistent_hash,
    (
        Field(
            "httpHeaderName",
            Scalar("header", lambda node, _: header_name(node.text())),
            "hash on a header",
        ),
        Field(
            "httpCookie",
            Message(
                "HTTPCookie",
                "",
                HashCookie,
                (
                    Field("name", TEXT, "cookie name", required=True),
                    Field(
                        "ttl",
                        DURATION_OR_NONE,
                        "generate a missing cookie; `0s`: session cookie",
                    ),
                    Field("path", TEXT, "cookie path"),
                    Field(
                        "attributes",
                        ListOf(
                            Message(
                                "Attribute",
                                "",
                                lambda name, value="": (name, value),
                                (
                                    Field("name", TEXT, "such as `SameSite`", required=True),
                                    Field("value", TEXT, "such as `Strict`"),
                                ),
                            )
                        ),
                        "cookie attributes",
                    ),
                ),
            ),
            "hash on a cookie",
        ),
        Field("useSourceIp", FLAG, "hash on the source address"),
        Field("httpQueryParameterName", TEXT, "hash on a query parameter"),
        Field(
            "ringHash",
            Message("RingHash", "", lambda size=1_024: size, (_SIZE,)),
            "ring hash (default)",
        ),
        Field(
            "maglev",
            Message(
                "MagLev",
                "Faster than ring hash, but moves more keys when instances change.",
                lambda size=65_537: size,
                (
                    Field(
                        "tableSize",
                        Scalar("prime number", _table_size, SourceNode.number),
                        "default 65537",
                        "size",
                    ),
                ),
            ),
            "Maglev algorithm",
        ),
        Field(
            "minimumRingSize",
            number(1, 8 * 1024**2),
            "the same",
            replaced_by="ringHash: {minimumRingSize: …}",
        ),
    ),
    one_of=(("httpHeaderName", "httpCookie", "useSourceIp", "httpQueryParameterName"),),
    exclusive=(("ringHash", "maglev", "minimumRingSize"),),
    check=_check_hash,
)

# ---- locality -----------------------------------------------------------------------------------


def _locality_pattern(text: str) -> str:
    """Parses `region/zone/subzone`, which may end in a wildcard."""
    parts = text.split("/")
    if len(parts) > 3 or not all(parts) or "*" in "".join(parts[:-1]) or "*" in parts[-1][1:]:
        raise ValueError(f"invalid locality {text:.60}; expected region/zone/subzone or region/*")
    return text


def _covers(one: str, other: str) -> bool:
    front = one.removesuffix("*").rstrip("/")
    return not front or other == one or f"{other}/".startswith(f"{front}/")


def _check_distribution(settings: Distribution, _present: PresentFields) -> None:
    if sum(settings.to.values()) != 100:
        raise FieldError("to", f"percentages must add up to 100, not {sum(settings.to.values())}")
    localities = list(settings.to)
    for at, locality in enumerate(localities):
        if any(_covers(other, locality) for other in localities[:at] + localities[at + 1 :]):
            raise FieldError("to", f"{locality} overlaps another locality in the list")


def _region(node: SourceNode, _reader: Reader) -> str:
    text = node.text()
    if not text or "/" in text or "*" in text:
        raise ValueError(f"invalid region {text:.60}: must not be empty or contain / or *")
    return text


def _check_failover(settings: Failover, _present: PresentFields) -> None:
    if settings.origin == settings.to:
        raise FieldError("to", f"{settings.to} cannot fail over to itself")


def _locality(distribute: tuple[Distribution, ...] = (), **values: Any) -> LocalityBalance:
    origins = [each.origin for each in distribute]
    for at, origin in enumerate(origins):
        if any(_covers(other, origin) for other in origins[:at] + origins[at + 1 :]):
            raise FieldError("distribute", f"{origin} overlaps another `from` in the list")
    return LocalityBalance(distribute=distribute, **values)


_REGION: Final = Scalar("region", _region)
_LOCALITY: Final = Message(
    "LocalityLoadBalancerSetting",
    "Prefers the same zone, then the same region. If unset, this applies only with "
    "outlierDetection; otherwise all instances share the load.",
    _locality,
    (
        Field("enabled", FLAG, "default `true`"),
        Field(
            "distribute",
            ListOf(
                Message(
                    "Distribute",
                    "Unlisted localities get no traffic, even if the listed ones fail.",
                    Distribution,
                    (
                        Field(
                            "from",
                            Scalar("locality", lambda node, _: _locality_pattern(node.text())),
                            "`region/zone/subzone`; may end in `*`",
                            "origin",
                            required=True,
                        ),
                        Field(
                            "to",
                            MapOf(number(1, 100), _locality_pattern, "locality"),
                            "percentages that total 100",
                            required=True,
                        ),
                    ),
                    check=_check_distribution,
                )
            ),
            "traffic split by caller locality",
        ),
        Field(
            "failover",
            ListOf(
                Message(
                    "Failover",
                    "Used when the caller's region has no healthy instance.",
                    Failover,
                    (
                        Field("from", _REGION, "caller's region", "origin", required=True),
                        Field("to", _REGION, "fallback region", required=True),
                    ),
                    check=_check_failover,
                )
            ),
            "regional failover",
        ),
        Field(
            "failoverPriority",
            ListOf(TEXT),
            "labels or `label=value`; instances that share more of them with the caller are "
            "preferred",
        ),
    ),
    exclusive=(("distribute", "failover", "failoverPriority"),),
)

# ---- load balancer ------------------------------------------------------------------------------

_BALANCES: Final[Mapping[str, Balance]] = {
    **{each.value: each for each in Balance},
    "LEAST_CONN": Balance.LEAST_REQUEST,
    "UNSPECIFIED": Balance.LEAST_REQUEST,
}


def _load_balancer(warmup_duration_secs_ms: int = 0, **values: Any) -> LoadBalancer:
    if warmup_duration_secs_ms:
        values["warmup"] = Warmup(warmup_duration_secs_ms)
    return LoadBalancer(**values)


def _check_balancer(settings: LoadBalancer, _present: PresentFields) -> None:
    if settings.warmup and (settings.simple is Balance.RANDOM or settings.consistent_hash):
        raise ValueError("warmup requires ROUND_ROBIN or LEAST_REQUEST")


LOAD_BALANCER: Final = Message(
    "LoadBalancerSettings",
    "Load balancing policy.",
    _load_balancer,
    (
        Field(
            "simple",
            choice(_BALANCES, {"PASSTHROUGH": FIELDS["PASSTHROUGH"]}),
            "default `LEAST_REQUEST`",
        ),
        Field(
            "consistentHash",
            _HASH,
            "session affinity: a key maps to the same instance while it exists",
        ),
        Field("localityLbSetting", _LOCALITY, "locality load balancing"),
        Field(
            "warmup",
            Message(
                "WarmupConfiguration",
                "Slow start: ramps up traffic to new instances.",
                Warmup,
                (
                    Field("duration", DURATION, "ramp-up time", required=True),
                    Field("minimumPercent", decimal(0, 100), "initial share; default 10"),
                    Field(
                        "aggression", decimal(1, 1_000), "1 is linear; higher is faster at first"
                    ),
                ),
            ),
            "for `ROUND_ROBIN` and `LEAST_REQUEST`",
        ),
        Field("warmupDurationSecs", DURATION, "the same", replaced_by="warmup: {duration: …}"),
        Field("zoneAwareLbSetting", TEXT, "", unsupported=FIELDS["zoneAwareLbSetting"]),
    ),
    exclusive=(("simple", "consistentHash"), ("warmup", "warmupDurationSecs")),
    check=_check_balancer,
)
