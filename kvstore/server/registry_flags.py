"""The flags for DNS, Consul, Eureka, ZooKeeper, the mesh and health checks (not in etcd)."""

from __future__ import annotations

from kvstore.base.flag import Flag, FlagType, implemented

__all__ = (
    "CHECK_FLAGS",
    "DNS_FLAGS",
    "MESH_FLAGS",
    "REGISTRY_API_FLAGS",
    "ZOOKEEPER_FLAGS",
)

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

REGISTRY_API_FLAGS: tuple[Flag, ...] = (
    implemented(
        "listen-consul",
        LIST,
        "",
        "Addresses on which to serve the Consul HTTP API, such as 127.0.0.1:8500 or "
        "https://127.0.0.1:8501.",
        is_extension=True,
    ),
    implemented(
        "listen-eureka",
        LIST,
        "",
        "Addresses on which to serve the Eureka REST API, such as 127.0.0.1:8761 or "
        "https://127.0.0.1:8762.",
        is_extension=True,
    ),
    implemented(
        "consul-kv-prefix",
        TEXT,
        "/consul/kv/",
        "Prefix under which Consul keys are stored in the etcd keyspace. By default, the key "
        "`a/b` is stored as `/consul/kv/a/b`.",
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
        "remote-datacenter",
        LIST,
        "",
        "Consul API URLs of remote datacenters, such as dc2=https://consul.dc2.example:8501. "
        "Multiple URLs for one datacenter are tried in order.",
        is_extension=True,
    ),
    implemented(
        "remote-datacenter-ca-file",
        TEXT,
        "",
        "CA bundle for verifying remote datacenters (default: the system's CAs).",
        is_extension=True,
    ),
    implemented(
        "remote-datacenter-token-file",
        LIST,
        "",
        "Token files that DNS uses to query remote datacenters, such as "
        "dc2=/etc/kvstore/dc2.token.",
        is_extension=True,
    ),
    implemented(
        "failover-datacenters",
        LIST,
        "",
        "Datacenters to try, in order, when a service queried over DNS has no healthy local "
        "instance. `nearest` tries all of them by distance.",
        is_extension=True,
    ),
)


ZOOKEEPER_FLAGS: tuple[Flag, ...] = (
    implemented(
        "listen-zookeeper",
        LIST,
        "",
        "Addresses on which to serve ZooKeeper clients, such as 127.0.0.1:2181, or "
        "https://127.0.0.1:2281 for TLS.",
        is_extension=True,
    ),
    implemented(
        "zookeeper-prefix",
        TEXT,
        "/zookeeper/",
        "Prefix under which ZooKeeper nodes and sessions are stored in the etcd keyspace. Use the "
        "same value on all members.",
        is_extension=True,
    ),
    implemented(
        "zookeeper-services-path",
        TEXT,
        "/services",
        "ZooKeeper path under which Curator and Spring Cloud register service instances. If "
        "empty, ZooKeeper clients and the registry share no instances.",
        is_extension=True,
    ),
    implemented(
        "zookeeper-user",
        TEXT,
        "",
        "User for ZooKeeper clients that have no login or client certificate. By default, such "
        "clients are denied while authentication is enabled.",
        is_extension=True,
    ),
    implemented(
        "zookeeper-min-session-timeout",
        DURATION,
        "4s",
        "Shortest session timeout that a ZooKeeper client can negotiate.",
        is_extension=True,
    ),
    implemented(
        "zookeeper-max-session-timeout",
        DURATION,
        "40s",
        "Longest session timeout that a ZooKeeper client can negotiate.",
        is_extension=True,
    ),
)

MESH_FLAGS: tuple[Flag, ...] = (
    implemented(
        "mesh-domain",
        TEXT,
        "cluster.local",
        "Trust domain of the mesh. Identities are spiffe://<domain>/ns/<namespace>/sa/<service>, "
        "and host names are <service>.<namespace>.svc.<domain>.",
        is_extension=True,
    ),
    implemented(
        "mesh-certificate-ttl",
        DURATION,
        "24h",
        "Lifetime of workload certificates. They are renewed after half of it.",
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
