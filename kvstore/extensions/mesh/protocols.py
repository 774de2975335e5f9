"""Recognizes well-known protocols by the name or number of a port that declares no protocol.

Such a port may still serve HTTP: `postgres-metrics` does, and so may an application on port 3306.
Sidecars therefore inspect its connections as they do on any other undeclared port. Recognition
decides how long they wait for the first bytes, because some servers speak first.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvstore.extensions.mesh.resources.common_types import Protocol, protocol_of


class WellKnown(NamedTuple):
    """A protocol other than HTTP."""

    title: str
    names: tuple[str, ...]
    ports: tuple[int, ...]
    is_server_first: bool = False
    """Whether the client waits for a greeting before it sends anything."""


_WELL_KNOWN: Final = (
    WellKnown("FTP", ("ftp",), (21,), is_server_first=True),
    WellKnown("IMAP", ("imap",), (143,), is_server_first=True),
    WellKnown("MySQL", ("mariadb",), (3306,), is_server_first=True),
    WellKnown("NATS", ("nats",), (4222,), is_server_first=True),
    WellKnown("POP3", ("pop3",), (110,), is_server_first=True),
    WellKnown("SMTP", ("smtp", "submission"), (25, 587), is_server_first=True),
    WellKnown("SSH", ("ssh", "sftp"), (22,), is_server_first=True),
    WellKnown("VNC", ("vnc",), (5900,), is_server_first=True),
    # The client speaks first, but a command such as `ruok` looks like the start of an HTTP method.
    WellKnown("ZooKeeper", ("zookeeper",), (2181,), is_server_first=True),
    WellKnown("AMQP", ("amqp", "rabbitmq"), (5672,)),
    WellKnown("Cassandra", ("cassandra", "cql"), (9042,)),
    WellKnown("DNS", ("dns",), (53,)),
    WellKnown("Kafka", ("kafka",), (9092,)),
    WellKnown("LDAP", ("ldap",), (389,)),
    WellKnown("Memcached", ("memcached", "memcache"), (11211,)),
    WellKnown("MongoDB", ("mongodb",), (27017,)),
    WellKnown("MQTT", ("mqtt",), (1883,)),
    WellKnown("PostgreSQL", ("postgres", "postgresql", "pgsql"), (5432,)),
    WellKnown("Redis", ("valkey",), (6379,)),
    WellKnown("SQL Server", ("mssql", "sqlserver"), (1433,)),
)
"""The names `mongo`, `mysql` and `redis` are absent: as in Istio, they declare TCP."""
_BY_NAME: Final = {name: each for each in _WELL_KNOWN for name in each.names}
_BY_PORT: Final = {port: each for each in _WELL_KNOWN for port in each.ports}


def declares_protocol(name: str) -> bool:
    """Whether a port name selects a protocol, as `http`, `grpc-admin` and `tcp-db` do."""
    return protocol_of(name) is not Protocol.HTTP or _prefix(name) == "http"


def well_known_name(name: str) -> WellKnown | None:
    """Returns the protocol that a port name such as `postgres` or `smtp-in` suggests."""
    return _BY_NAME.get(_prefix(name))


def well_known_port(number: int) -> WellKnown | None:
    """Returns the protocol that usually runs on a port number."""
    return _BY_PORT.get(number)


def sends_greeting(name: str, number: int) -> bool:
    """Returns whether the server on a TCP port is known to speak first, based on a name such as
    `mysql`, `tcp-smtp` or `tcp-server-first`, or otherwise on the port number."""
    words = name.lower().split("-")
    if protocol_of(name).is_encrypted:
        return False
    if "mysql" in words or "server-first" in name.lower():
        return True
    named = (_BY_NAME[word] for word in words if word in _BY_NAME)
    known = next(named, well_known_port(number))
    return known is not None and known.is_server_first


def _prefix(name: str) -> str:
    return name.lower().partition("-")[0]
