"""The flags for DNS and health checks (not in etcd)."""

from __future__ import annotations

from kvstore.base.flag import Flag, FlagType, implemented

TEXT, BOOL = FlagType.TEXT, FlagType.BOOL
DURATION, LIST = FlagType.DURATION, FlagType.LIST

DNS_FLAGS: tuple[Flag, ...] = (
    implemented(
        "listen-dns",
        LIST,
        "",
        "Addresses on which to serve DNS over UDP and TCP, such as 127.0.0.1:8600.",
        is_extension=True,
    ),
    implemented(
        "dns-zone",
        TEXT,
        "kv.local",
        "DNS zone for services: <service>.<namespace>.svc.<zone>.",
        is_extension=True,
    ),
    implemented(
        "dns-ttl",
        DURATION,
        "5s",
        "Maximum TTL of DNS records, in whole seconds.",
        is_extension=True,
    ),
    implemented(
        "dns-consul-domain",
        TEXT,
        "consul",
        "Domain for Consul-style names: <service>.service.<domain>. Empty disables them.",
        is_extension=True,
    ),
    implemented(
        "datacenter",
        TEXT,
        "dc1",
        "Datacenter name of this cluster.",
        is_extension=True,
    ),
    implemented(
        "dns-consul-datacenter",
        TEXT,
        "",
        "Datacenter in Consul-style names (default: --datacenter).",
        is_extension=True,
    ),
    implemented(
        "dns-prefer-zone",
        TEXT,
        "",
        "Availability zone of this member and its DNS clients. Instances in it are listed first.",
        is_extension=True,
    ),
    implemented(
        "dns-user",
        TEXT,
        "",
        "With authentication enabled, DNS returns only the services that this user may read. If "
        "empty, it returns all services.",
        is_extension=True,
    ),
    implemented(
        "dns-mark-truncated",
        BOOL,
        "true",
        "Set the truncation bit on incomplete UDP responses, so that clients retry over TCP. "
        "Disable this for clients that never retry, such as HAProxy.",
        is_extension=True,
    ),
)

CHECK_FLAGS = (
    implemented(
        "enable-agentless-checks",
        FlagType.BOOL,
        "false",
        "Run the HTTP, TCP and gRPC health checks of registered instances on this member.",
        is_extension=True,
    ),
    implemented(
        "check-allow-cidr",
        FlagType.LIST,
        "127.0.0.0/8,::1/128",
        "Networks that agentless checks may connect to.",
        is_extension=True,
    ),
    implemented(
        "check-allow-methods",
        FlagType.LIST,
        "GET,HEAD",
        "HTTP methods that agentless checks may use.",
        is_extension=True,
    ),
)
