"""Runs a member in a thread and CLI commands against it, without any subprocess."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from click.testing import CliRunner, Result

from kvstore.cli.main import cli
from kvstore.extensions.mesh.proxies import Proxy
from kvstore.extensions.mesh.resources.common_types import GATEWAY_LABELS, TLS_MODE
from kvstore.model.names import ServiceName
from tests.support import token_kinds
from tests.support.in_process.apis import ApiWithContext, build_api
from tests.support.in_process.mesh_services import proxy_services
from tests.unit.frontends.grpc.serving import LoopThread, transport
from tests.unit.registry.cluster import payment, register, registry_cluster

__all__ = ("MemberThread", "member_thread")


class MemberThread:
    """A member and its registry."""

    def __init__(self, thread: LoopThread, cluster: Any, api: ApiWithContext, address: str) -> None:
        self.thread = thread
        self.registry = cluster.registries["a"]
        self.api = api
        self.address = address

    def register(self, id_: str, version: str = "", *, identity: bool = False) -> None:
        """Registers an instance with a long TTL. The service name is the prefix of the ID."""
        service, _, number = id_.rpartition("-")
        metadata = dict((TLS_MODE,)) if identity else {}
        if service == "gateway":
            metadata |= GATEWAY_LABELS
        instance = payment(
            int(number), ttl_s=3600, service=service, version=version, metadata=metadata
        )
        self.thread.run(register(self.registry.member, instance))

    def connect(self, called: str, *proxies: Proxy) -> None:
        """Simulates proxies that are connected to the member and call the given service."""

        def here(service: ServiceName | None) -> Sequence[Proxy]:
            return proxies if service is None or service.service == called else ()

        proxy_services(self.api).discovery.proxies = here

    def type(self, command: str, stdin: str = "") -> Result:
        """Runs a CLI command, given without the leading `kvstore`, and returns its result."""
        arguments = [f"--endpoints={self.address}", "--command-timeout=30s", *shlex.split(command)]
        return CliRunner().invoke(cli, arguments, input=stdin, prog_name="kvstore")


@contextmanager
def member_thread(directory: Path, **settings: Any) -> Iterator[MemberThread]:
    """Runs a member for the duration of the block. `settings` are passed to `MemberConfig`."""
    thread = LoopThread()
    context = registry_cluster(directory, "a", **settings)
    cluster = thread.run(context.__aenter__())
    try:
        registry = cluster.registries["a"]
        api = thread.call(build_api, registry.member, registry.service, token_kinds.logins())
        limits = proxy_services(api).quotas
        thread.call(limits.register)
        front = thread.call(transport, api.table)
        (address,) = thread.run(front.listen("127.0.0.1:0"))
        thread.run(front.start())
        yield MemberThread(thread, cluster, api, address)
        thread.run(front.stop(0))
        thread.run(limits.close())
    finally:
        thread.run(context.__aexit__(None, None, None))
        thread.close()
