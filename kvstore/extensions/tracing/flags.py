"""The flags for distributed tracing, which are etcd's, and their values."""

from __future__ import annotations

from typing import Final, NamedTuple

from kvstore.base.flag import Flag, FlagType, implemented

TRACING_FLAGS: tuple[Flag, ...] = (
    implemented(
        "enable-distributed-tracing",
        FlagType.BOOL,
        "false",
        "Export OpenTelemetry spans for sampled requests. Requires `kvstore[tracing]`.",
        aliases=("experimental-enable-distributed-tracing",),
    ),
    implemented(
        "distributed-tracing-address",
        FlagType.TEXT,
        "localhost:4317",
        "Address (host:port) of the collector's OTLP gRPC receiver.",
        aliases=("experimental-distributed-tracing-address",),
    ),
    implemented(
        "distributed-tracing-service-name",
        FlagType.TEXT,
        "etcd",
        "Service name in traces.",
        aliases=("experimental-distributed-tracing-service-name",),
    ),
    implemented(
        "distributed-tracing-instance-id",
        FlagType.TEXT,
        "",
        "Instance ID in traces. Must be unique among members.",
        aliases=("experimental-distributed-tracing-instance-id",),
    ),
    implemented(
        "distributed-tracing-sampling-rate",
        FlagType.INT,
        "0",
        "Number of requests to sample per million. Applies only to requests that arrive without a "
        "trace context.",
        aliases=("experimental-distributed-tracing-sampling-rate",),
    ),
)


MILLION: Final = 1_000_000


class TracingConfig(NamedTuple):
    """The values of the `--distributed-tracing-*` flags."""

    address: str
    service_name: str
    instance_id: str
    rate_per_million: int
