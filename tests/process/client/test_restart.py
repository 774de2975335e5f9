"""An idle client's first calls after a server restart succeed, with every supported grpcio."""

from __future__ import annotations

import subprocess

import pytest

from tests.process.client.client_cluster import CLIENT_PYTHON, Cluster, cluster_fixture
from tests.support.builds import environment

pytestmark = [pytest.mark.integration, pytest.mark.process]
cluster = cluster_fixture(1)

APP = """
import asyncio, sys
from kvstore.client import AsyncClient, Client

ENDPOINT = sys.argv[1]

def wait_for(step):
    print(step, flush=True)
    sys.stdin.readline()

# No watch or keep-alive is open, so no thread waits in gRPC.
connected, refused = Client(ENDPOINT, timeout=30), Client(ENDPOINT, timeout=30)
connected.put("key", "before")
wait_for("stop")
assert not refused.health(ENDPOINT, timeout=30).healthy
wait_for("start")
connected.put("key", "after")  # a write is not retried after a lost connection
refused.put("key", "after")

async def read():
    async with AsyncClient(ENDPOINT, timeout=30) as client:
        return await client.get("key")

assert asyncio.run(read()).version == 3
"""


def test_first_write_after_a_restart(cluster: Cluster) -> None:
    (server,) = cluster.servers
    with subprocess.Popen(
        [CLIENT_PYTHON, "-c", APP, server.endpoint],
        env=environment(),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as app:
        try:
            for step, action in (("stop", server.kill), ("start", cluster.start)):
                assert app.stdout.readline().strip() == step
                action()
                print(file=app.stdin, flush=True)
            assert app.wait() == 0
        finally:
            app.kill()
