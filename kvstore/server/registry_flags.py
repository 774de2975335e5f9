"""The flags for DNS, the Consul and Eureka APIs, the mesh and health checks (not in etcd)."""

from __future__ import annotations

from kvstore.server.flag import Flag, FlagType, implemented

__all__ = (
    "CHECK_FLAGS",
    "DNS_FLAGS",
    "MESH_FLAGS",
    "OTHER_REGISTRIES_FLAGS",
)

TEXT, BOOL = FlagType.TEXT, FlagType.BOOL
DURATION, LIST = FlagType.DURATION, FlagType.LIST

DNS_FLAGS: tuple[Flag, ...] = (
    implemented(
        "listen-dns",
        LIST,
        "",
        "Addresses on which to serve DNS over UDP and TCP, such as 127.0.0.1:8600.",
        ours=True,
    ),
    implemented(
        "dns-zone",
        TEXT,
        "kv.local",
        "DNS zone for services: <service>.<namespace>.svc.<zone>.",
        ours=True,
    ),
    implemented(
        "dns-ttl",
        DURATION,
        "5s",
        "Maximum TTL of DNS records, in whole seconds.",
        ours=True,
    ),
    implemented(
        "dns-consul-domain",
        TEXT,
        "consul",
        "Domain for Consul-style names: <service>.service.<domain>. Empty disables them.",
        ours=True,
    ),
    implemented(
        "dns-consul-datacenter",
        TEXT,
        "",
        "Datacenter in Consul-style names (default: --datacenter).",
        ours=True,
    ),
    implemented(
        "dns-prefer-zone",
        TEXT,
        "",
        "Availability zone of this member and its DNS clients. Instances in it are listed first.",
        ours=True,
    ),
    implemented(
        "dns-user",
        TEXT,
        "",
        "With authentication enabled, DNS returns only the services that this user may read. If "
        "empty, it returns all services.",
        ours=True,
    ),
    implemented(
        "dns-mark-truncated",
        BOOL,
        "true",
        "Set the truncation bit on incomplete UDP responses, so that clients retry over TCP. "
        "Disable this for clients that never retry, such as HAProxy.",
        ours=True,
    ),
)

OTHER_REGISTRIES_FLAGS: tuple[Flag, ...] = (
    implemented(
        "listen-consul",
        LIST,
        "",
        "Addresses on which to serve the Consul HTTP API, such as 127.0.0.1:8500 or "
        "https://127.0.0.1:8501.",
        ours=True,
    ),
    implemented(
        "listen-eureka",
        LIST,
        "",
        "Addresses on which to serve the Eureka REST API, such as 127.0.0.1:8761 or "
        "https://127.0.0.1:8762.",
        ours=True,
    ),
    implemented(
        "consul-kv-prefix",
        TEXT,
        "/consul/kv/",
        "Prefix under which Consul keys are stored in the etcd keyspace. By default, the key "
        "`a/b` is stored as `/consul/kv/a/b`.",
        ours=True,
    ),
    implemented(
        "datacenter",
        TEXT,
        "dc1",
        "Datacenter name of this cluster.",
        ours=True,
    ),
    implemented(
        "remote-datacenter",
        LIST,
        "",
        "Consul API URLs of remote datacenters, such as dc2=https://consul.dc2.example:8501. "
        "Multiple URLs for one datacenter are tried in order.",
        ours=True,
    ),
    implemented(
        "remote-datacenter-ca-file",
        TEXT,
        "",
        "CA bundle for verifying remote datacenters (default: the system's CAs).",
        ours=True,
    ),
    implemented(
        "remote-datacenter-token-file",
        LIST,
        "",
        "Token files that DNS uses to query remote datacenters, such as "
        "dc2=/etc/kvstore/dc2.token.",
        ours=True,
    ),
    implemented(
        "failover-datacenters",
        LIST,
        "",
        "Datacenters to try, in order, when a service queried over DNS has no healthy local "
        "instance. `nearest` tries all of them by distance.",
        ours=True,
    ),
)


MESH_FLAGS: tuple[Flag, ...] = (
    implemented(
        "mesh-domain",
        TEXT,
        "cluster.local",
        "Trust domain of the mesh. Identities are spiffe://<domain>/ns/<namespace>/sa/<service>, "
        "and host names are <service>.<namespace>.svc.<domain>.",
        ours=True,
    ),
    implemented(
        "mesh-certificate-ttl",
        DURATION,
        "24h",
        "Lifetime of workload certificates. They are renewed after half of it.",
        ours=True,
    ),
)


CHECK_FLAGS = (
    implemented(
        "enable-agentless-checks",
        FlagType.BOOL,
        "false",
        "Run the HTTP, TCP and gRPC health checks of registered instances on this member.",
        ours=True,
    ),
    implemented(
        "check-allow-cidr",
        FlagType.LIST,
        "127.0.0.0/8,::1/128",
        "Networks that agentless checks may connect to.",
        ours=True,
    ),
    implemented(
        "check-allow-methods",
        FlagType.LIST,
        "GET,HEAD",
        "HTTP methods that agentless checks may use.",
        ours=True,
    ),
)
