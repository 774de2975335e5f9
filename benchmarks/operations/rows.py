"""The operations. Each runs once on an active cluster and returns its measurements."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from benchmarks.background import Background
from benchmarks.generator.caller import CallError
from benchmarks.generator.steady import END
from benchmarks.operations.growth import growth
from benchmarks.operations.maintenance import backup, compaction, page
from benchmarks.operations.sizes import Sizes, steady_puts
from benchmarks.sides import Side, StoreError, memory_mb
from kvstore.pb import rpc_pb2
from tests.support.faults.writers import Writers
from tests.support.ports import free_ports
from tests.support.servers import Server

__all__ = ("LEAST_MEMBERS", "ROWS", "catch_up")

POLL_S: Final = 0.05


def join(side: Side, sizes: Sizes) -> dict[str, float]:
    """Measures how long a new learner takes to catch up under write load."""
    side.fill(sizes.keys_of_data, sizes.value_bytes)
    with _writing(side, sizes):
        return catch_up(side, sizes)


def catch_up(side: Side, sizes: Sizes) -> dict[str, float]:
    """Adds a learner, and measures the time until it serves the leader's current revision."""
    began = time.monotonic()
    joined = _add_member(side)
    try:
        peak_mb = _wait_caught_up(side, joined, began + sizes.timeout_s)
        return {"seconds": time.monotonic() - began, "peak anonymous MB": peak_mb}
    finally:
        joined.kill()


def restart_after(side: Side, sizes: Sizes) -> dict[str, float]:
    """Measures how long a killed member takes to serve all its data again."""
    side.fill(sizes.keys_of_data, sizes.value_bytes)
    server, revision = side.leader, side.revision()
    side.disconnect()
    server.kill()
    began = time.monotonic()
    server.start(wait=False)
    peak_mb = _wait_caught_up(side, server, began + sizes.timeout_s, revision)
    return {"seconds": time.monotonic() - began, "peak anonymous MB": peak_mb}


def rolling_restart(side: Side, sizes: Sizes) -> dict[str, float]:
    """Restarts three or more members in turn under write load from clients that fail over.

    Returns the numbers of writes and failures, and the slowest write.
    """
    side.fill(sizes.keys, sizes.value_bytes)
    writers = Writers(side.cluster, count=4)
    side.disconnect()
    with writers.running():
        for server in (*side.followers(), side.leader):
            server.stop()
            server.start()
    return {
        "writes": len(writers.seconds),
        "failed": len(writers.failures),
        "slowest s": max(writers.seconds.values()),
    }


ROWS: Final[dict[str, Callable[[Side, Sizes], dict[str, float]]]] = {
    "join": join,
    "restart-after": restart_after,
    "compaction": compaction,
    "page": page,
    "backup": backup,
    "rolling-restart": rolling_restart,
    "growth": growth,
}
LEAST_MEMBERS: Final = {"rolling-restart": 3}


@contextmanager
def _writing(side: Side, sizes: Sizes) -> Iterator[None]:
    """Overwrites existing keys at `sizes.rate` puts per second during the block."""
    with Background(steady_puts(side, sizes, sizes.keys_of_data)) as writer:
        yield
        writer.finish(END)


def _add_member(side: Side) -> Server:
    client, peer, http = free_ports(3)
    url = f"http://127.0.0.1:{peer}"
    request = rpc_pb2.MemberAddRequest(peerURLs=[url], isLearner=True).SerializeToString()
    side.call(side.leader, "/etcdserverpb.Cluster/MemberAdd", request)
    first = side.cluster.servers[0]
    server = Server(
        argv=first.argv,
        name="joined",
        directory=first.directory,
        client_port=client,
        peer_port=peer,
        http_port=http,
        cluster=f"{first.cluster},joined={url}",
        state="existing",
        extra=first.extra,
    )
    return server.start(wait=False)


def _wait_caught_up(side: Side, server: Server, deadline: float, revision: int = 0) -> float:
    """Waits until `server` has applied `revision`, or by default the one that the leader had a poll
    earlier. Under write load, a follower rarely has the very latest one.

    Returns the peak anonymous memory observed in MB.
    """
    peak_mb = 0.0
    request = rpc_pb2.RangeRequest(key=b"?", serializable=True).SerializeToString()
    while time.monotonic() < deadline:
        if not server.running:
            raise StoreError(f"{server.name} has exited:\n{server.log()[-2000:]}")
        peak_mb = max(peak_mb, memory_mb(server)["anonymous"])
        try:
            target = revision or _revision(side, side.leader, request)
            time.sleep(POLL_S)
            if _revision(side, server, request) >= target:
                return peak_mb
        except CallError:
            pass  # The server is not serving yet.
    raise StoreError(f"{server.name} did not catch up in time; peak memory {peak_mb:.0f} MB")


def _revision(side: Side, server: Server, request: bytes) -> int:
    response = side.call(server, "/etcdserverpb.KV/Range", request, 5)
    return int(rpc_pb2.RangeResponse.FromString(response).header.revision)
