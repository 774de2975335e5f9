"""Fixtures that run the gRPC API in this process.

Set `KVSTORE_API_TARGET=host:port` to run the semantics tests against an external server instead.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Iterator

import grpc
import pytest

from kvstore.frontends.grpc.services.method_table import GrpcApi
from tests.support.in_process.apis import build_api
from tests.unit.frontends.grpc.client import Client
from tests.unit.frontends.grpc.local_node import LocalNode
from tests.unit.frontends.grpc.serving import UNLIMITED, Served

EXTERNAL = os.environ.get("KVSTORE_API_TARGET", "")


class Local(Served):
    """The complete gRPC API on top of a LocalNode."""

    member: LocalNode
    api: GrpcApi

    def __init__(self, **changes: object) -> None:
        def build() -> object:
            self.member = LocalNode(**changes)
            self.member.start()
            self.api = build_api(self.member)
            return self.api.table

        super().__init__(build)  # type: ignore[arg-type]

    def close(self) -> None:
        self.thread.call(self.member.stop)
        super().close()


@pytest.fixture
def local() -> Iterator[Local]:
    """A fresh server whose internals the test may inspect."""
    server = Local()
    yield server
    server.close()


@pytest.fixture
def wire(local: Local) -> Client:
    """A client of `local`."""
    return Client(local.channel)


@pytest.fixture(scope="session")
def target() -> Iterator[str]:
    """The address of a server shared by many tests. Each test uses its own keys."""
    if EXTERNAL:
        yield EXTERNAL
        return
    server = Local()
    yield server.target
    server.close()


@pytest.fixture
def client(target: str) -> Iterator[Client]:
    """A client of the shared server."""
    with grpc.insecure_channel(target, options=UNLIMITED) as channel:
        yield Client(channel)


@pytest.fixture
def base() -> bytes:
    """A unique key prefix for the test, ending in a slash."""
    return f"api-{uuid.uuid4().hex[:12]}/".encode()
