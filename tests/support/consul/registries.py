"""A three-member cluster with the Consul and Eureka APIs enabled."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from kvstore.client import Client, users
from tests.support.external.haproxy import front, leader_first
from tests.support.ports import free_ports
from tests.support.servers import Cluster, make_cluster

__all__ = ("Registries", "enable_authentication", "registries")


@dataclass
class Registries:
    """The cluster and the API addresses of its members, by name."""

    cluster: Cluster
    consul: dict[str, str]
    eureka: dict[str, str]

    def eureka_urls(self) -> str:
        """Returns all Eureka URLs, leader first, so that clients start on the member that is
        killed."""
        names = leader_first(self.cluster)
        return ",".join(f"http://{self.eureka[name]}/eureka/" for name in names)

    @contextmanager
    def in_front(self, addresses: dict[str, str], directory: Path) -> Iterator[str]:
        """Yields one proxy address for clients that accept only one. It also prefers the leader."""
        with front(directory, *(addresses[name] for name in leader_first(self.cluster))) as address:
            yield address


def enable_authentication(cluster: Cluster) -> str:
    """Creates the root user, enables authentication, and returns a long-lived token of root."""
    with Client(cluster.endpoints) as client:
        client.call(users.user_add("root", "root"))
        client.call(users.role_add("root"))
        client.call(users.user_grant_role("root", "root"))
        client.call(users.auth_enable())
    with Client(cluster.endpoints, user="root", password="root") as client:
        return client.call(users.token_create("root"))


@contextmanager
def registries(directory: Path) -> Iterator[Registries]:
    """Runs the cluster for the duration of the block, with health checks of localhost allowed."""
    cluster = make_cluster(directory, size=3)
    consul, eureka = (
        {
            server.name: f"127.0.0.1:{port}"
            for server, port in zip(cluster.servers, ports, strict=True)
        }
        for ports in (free_ports(3), free_ports(3))
    )
    for server in cluster.servers:
        server.extra = (
            f"--listen-consul={consul[server.name]}",
            f"--listen-eureka={eureka[server.name]}",
            "--enable-agentless-checks",
            "--check-allow-cidr=127.0.0.0/8",
        )
    with cluster:
        yield Registries(cluster, consul, eureka)
