"""The flags and settings of the ZooKeeper API."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from kvstore.base.flag import Flag, FlagType, implemented

FRAME_BYTES_MAX = 0xFFFFF
"""ZooKeeper's default for `jute.maxbuffer`."""

ZOOKEEPER_FLAGS: tuple[Flag, ...] = (
    implemented(
        "listen-zookeeper",
        FlagType.LIST,
        "",
        "Addresses on which to serve ZooKeeper clients, such as 127.0.0.1:2181, or "
        "https://127.0.0.1:2281 for TLS.",
        is_extension=True,
    ),
    implemented(
        "zookeeper-prefix",
        FlagType.TEXT,
        "/zookeeper/",
        "Prefix under which ZooKeeper nodes and sessions are stored in the etcd keyspace. Use the "
        "same value on all members.",
        is_extension=True,
    ),
    implemented(
        "zookeeper-services-path",
        FlagType.TEXT,
        "/services",
        "ZooKeeper path under which Curator and Spring Cloud register service instances. If "
        "empty, ZooKeeper clients and the registry share no instances.",
        is_extension=True,
    ),
    implemented(
        "zookeeper-user",
        FlagType.TEXT,
        "",
        "User for ZooKeeper clients that have no login or client certificate. By default, such "
        "clients are denied while authentication is enabled.",
        is_extension=True,
    ),
    implemented(
        "zookeeper-jaas-file",
        FlagType.TEXT,
        "",
        "Path to ZooKeeper's JAAS file, whose Server section lists the users for SASL DIGEST-MD5.",
        is_extension=True,
    ),
    implemented(
        "zookeeper-require-auth",
        FlagType.LIST,
        "",
        "Schemes with which ZooKeeper clients must authenticate: sasl, x509, or none to accept "
        "every client. The default is sasl if --zookeeper-jaas-file is set, and none otherwise.",
        is_extension=True,
    ),
    implemented(
        "zookeeper-super-digest",
        FlagType.TEXT,
        "",
        "Digest identity to which ZooKeeper's ACLs do not apply, as USER:HASH.",
        is_extension=True,
        is_secret=True,
    ),
    implemented(
        "zookeeper-sasl-super-users",
        FlagType.LIST,
        "",
        "SASL users to which ZooKeeper's ACLs do not apply.",
        is_extension=True,
    ),
    implemented(
        "zookeeper-x509-super-user",
        FlagType.TEXT,
        "",
        "Certificate subject to which ZooKeeper's ACLs do not apply, such as CN=admin,O=Example.",
        is_extension=True,
    ),
    implemented(
        "zookeeper-max-request-bytes",
        FlagType.INT,
        str(FRAME_BYTES_MAX),
        "Maximum size of a ZooKeeper request in bytes, like jute.maxbuffer. --max-request-bytes "
        "must be at least 256 KiB larger.",
        is_extension=True,
    ),
    implemented(
        "zookeeper-min-session-timeout",
        FlagType.DURATION,
        "4s",
        "Shortest session timeout that a ZooKeeper client can negotiate.",
        is_extension=True,
    ),
    implemented(
        "zookeeper-max-session-timeout",
        FlagType.DURATION,
        "40s",
        "Longest session timeout that a ZooKeeper client can negotiate.",
        is_extension=True,
    ),
)


@dataclass(frozen=True, slots=True)
class ZooKeeperSettings:
    """The values of the --zookeeper-… flags."""

    prefix: bytes = b"/zookeeper/"
    services_path: str = "/services"
    """Where service instances are registered, or "" if they are not shared with the registry."""
    user: str = ""
    """The user of connections without a login or client certificate, or "" for none."""
    min_timeout_ms: int = 4000
    max_timeout_ms: int = 40_000
    max_request_bytes: int = FRAME_BYTES_MAX
    sasl_passwords: Mapping[str, str] = field(default_factory=dict, repr=False)
    required_schemes: tuple[str, ...] = ()
    """A client needs an identity in one of these schemes, unless there are none."""
    super_users: frozenset[tuple[str, str]] = field(default=frozenset(), repr=False)
    """The scheme and ID of each identity to which ACLs do not apply."""
