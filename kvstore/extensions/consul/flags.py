"""The flags of the Consul API and of remote datacenters."""

from __future__ import annotations

from typing import NamedTuple

from kvstore.base.flag import Flag, FlagType, implemented


class ConsulSettings(NamedTuple):
    """The validated settings of the API. Its handlers find them in the member's `Parts`."""

    kv_prefix: bytes = b"/consul/kv/"
    """The store prefix under which Consul's keys are stored."""


CONSUL_FLAGS: tuple[Flag, ...] = (
    implemented(
        "listen-consul",
        FlagType.LIST,
        "",
        "Addresses on which to serve the Consul HTTP API, such as 127.0.0.1:8500 or "
        "https://127.0.0.1:8501.",
        is_extension=True,
    ),
    implemented(
        "consul-kv-prefix",
        FlagType.TEXT,
        ConsulSettings().kv_prefix.decode(),
        "Prefix under which Consul keys are stored in the etcd keyspace. By default, the key "
        "`a/b` is stored as `/consul/kv/a/b`.",
        is_extension=True,
    ),
    implemented(
        "remote-datacenter",
        FlagType.LIST,
        "",
        "Consul API URLs of remote datacenters, such as dc2=https://consul.dc2.example:8501. "
        "Multiple URLs for one datacenter are tried in order.",
        is_extension=True,
    ),
    implemented(
        "remote-datacenter-ca-file",
        FlagType.TEXT,
        "",
        "CA bundle for verifying remote datacenters (default: the system's CAs).",
        is_extension=True,
    ),
    implemented(
        "remote-datacenter-token-file",
        FlagType.LIST,
        "",
        "Token files that DNS uses to query remote datacenters, such as "
        "dc2=/etc/kvstore/dc2.token.",
        is_extension=True,
    ),
    implemented(
        "failover-datacenters",
        FlagType.LIST,
        "",
        "Datacenters to try, in order, when a service queried over DNS has no healthy local "
        "instance. `nearest` tries all remote datacenters, starting with the nearest.",
        is_extension=True,
    ),
)
