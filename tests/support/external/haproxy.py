"""HAProxy in front of several members, for clients that accept only one address."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.ports import free_ports
from tests.support.servers import Cluster
from tests.support.third_party import leader_of, started
from tests.support.time_limits import until
from tests.support.tools import require

__all__ = ("front", "leader_first")

_SETTINGS = """\
defaults
    mode tcp
    timeout connect 1s
    timeout client 1h
    timeout server 1h
    retries 3
    option redispatch 1

listen members
    bind 127.0.0.1:{port}
    balance first
    default-server check inter 200ms fall 1 rise 1
"""


def leader_first(cluster: Cluster) -> list[str]:
    """Returns the member names, leader first, so that killing the leader forces a failover."""
    leader = leader_of(cluster).name
    return sorted((each.name for each in cluster.servers), key=lambda name: name != leader)


@contextmanager
def front(directory: Path, *addresses: str) -> Iterator[str]:
    """Runs a proxy that forwards each connection to the first healthy address."""
    (port,) = free_ports(1)
    servers = [f"    server m{number} {each}\n" for number, each in enumerate(addresses)]
    settings = directory / "front.cfg"
    settings.write_text(_SETTINGS.format(port=port) + "".join(servers))

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with started([require("haproxy"), "-f", str(settings)], directory / "front.log"):
        until(is_listening, "haproxy listens")
        yield f"127.0.0.1:{port}"
