"""A three-member cluster for real ZooKeeper applications, and helpers that run them."""

from __future__ import annotations

import json
import subprocess
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import dns.message
import dns.query
from kazoo.client import KazooClient
from kazoo.retry import KazooRetry

from tests.support.ports import free_ports
from tests.support.servers import Cluster, make_cluster
from tests.support.third_party import build, cached_build, started
from tests.support.tools import require
from tests.support.zookeeper.real import SMALL_JVM


@dataclass
class ZooKeeperCluster:
    """The members, their ZooKeeper connect string, and the first one's Consul and DNS ports."""

    cluster: Cluster
    hosts: str
    consul_port: int
    dns_port: int

    def in_consul(self, service: str) -> set[tuple[str, int]]:
        """Returns the address and port of each healthy instance in Consul's API."""
        url = f"http://127.0.0.1:{self.consul_port}/v1/health/service/{service}?passing"
        with urllib.request.urlopen(url, timeout=30) as response:
            entries = json.load(response)
        return {(each["Service"]["Address"], each["Service"]["Port"]) for each in entries}

    def in_dns(self, service: str) -> set[int]:
        """Returns the ports in the service's SRV records."""
        query = dns.message.make_query(f"{service}.service.consul", "SRV")
        response = dns.query.tcp(query, "127.0.0.1", port=self.dns_port, timeout=30)
        return {record.port for records in response.answer for record in records}


@contextmanager
def zookeeper_cluster(directory: Path, *flags: str) -> Iterator[ZooKeeperCluster]:
    """Runs three members that serve ZooKeeper's clients for the duration of the block."""
    cluster = make_cluster(directory, size=3)
    *ports, consul_port, dns_port = free_ports(5)
    addresses = [f"127.0.0.1:{port}" for port in ports]
    for server, address in zip(cluster.servers, addresses, strict=True):
        server.extra = (f"--listen-zookeeper={address}", *flags)
    cluster.servers[0].extra += (
        f"--listen-consul=127.0.0.1:{consul_port}",
        f"--listen-dns=127.0.0.1:{dns_port}",
    )
    with cluster:
        yield ZooKeeperCluster(cluster, ",".join(addresses), consul_port, dns_port)


@contextmanager
def kazoo(hosts: str, sasl: tuple[str, str] | None = None, **more: Any) -> Iterator[KazooClient]:
    """Yields a connected client that reconnects promptly. Its `retry` lasts up to a minute."""
    retry = KazooRetry(max_tries=-1, max_delay=0.5, deadline=60)
    options = sasl and {"mechanism": "DIGEST-MD5", "username": sasl[0], "password": sasl[1]}
    client = KazooClient(
        hosts, timeout=30, connection_retry=retry, command_retry=retry, sasl_options=options, **more
    )
    client.start(timeout=60)
    try:
        yield client
    finally:
        client.stop()
        client.close()


def java(sources: str, main: str, *options: str) -> list[str]:
    """Builds a Maven project and returns the command that runs one of its classes."""

    def make(source_dir: Path) -> None:
        build(source_dir, "mvn", "-q", "-B", "compile", "dependency:copy-dependencies")

    target = cached_build(sources, make) / "target"
    classpath = f"{target}/classes:{target}/dependency/*"
    return [require("java"), *SMALL_JVM, *options, "-cp", classpath, main]


@dataclass
class Program:
    """A running application whose output goes to a file."""

    process: subprocess.Popen[str]
    log: Path

    def output(self) -> str:
        """Returns the output so far, and fails if the application has exited."""
        text = self.log.read_text()
        assert self.process.poll() is None, text[-4_000:]
        return text

    def sees(self, *words: str) -> bool:
        """Returns whether the last line that starts with "sees" lists exactly these words."""
        lines = (line.split() for line in self.output().splitlines())
        views = [set(line[1:]) for line in lines if line[:1] == ["sees"]]
        return views[-1:] == [set(words)]


@contextmanager
def program(command: Sequence[str], log: Path) -> Iterator[Program]:
    with started(command, log) as process:
        yield Program(process, log)
