"""Real members over slow links: leadership is stable and data is sent only once."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from kvstore.errors import TOO_MANY_REQUESTS
from tests.support.faults.cluster import FaultCluster
from tests.support.faults.proxy import Rules
from tests.support.rpc import Rpc
from tests.support.servers import Server
from tests.support.time_limits import until
from tests.support.traffic import metric

pytestmark = [
    pytest.mark.integration,
    pytest.mark.process,
    pytest.mark.no_pauses(
        "throughput and the absence of elections at the default timeout are the subject"
    ),
]

LARGE_BYTES = 4_000_000
FLAGS = ("--max-request-bytes=8000000",)


def slow_down(field: FaultCluster, one: Server, other: Server, bytes_per_s: float) -> None:
    """Throttles both directions of all connections between two members."""
    rules = Rules(bytes_per_s=bytes_per_s)
    field.proxy.set(one.name, other.name, rules, rules)
    field.proxy.set(other.name, one.name, rules, rules)


def term(server: Server) -> int:
    with Rpc(server.endpoint) as rpc:
        return int(rpc.status().raftTerm)


def applied(server: Server) -> int:
    with Rpc(server.endpoint) as rpc:
        return int(rpc.status().raftAppliedIndex)


def test_lagging_member_receives_an_entry_that_takes_ten_seconds(tmp_path: Path) -> None:
    with FaultCluster(tmp_path, size=3, seed=1, flags=FLAGS) as field:
        leader, late, _ = field.by_rank()
        late.kill()
        with Rpc(leader.endpoint, timeout_s=20) as rpc:
            rpc.put("large", bytes(LARGE_BYTES))
        before, target_index = term(leader), applied(leader)
        late_id = field.id_of(late.name)
        sent = f'etcd_network_peer_sent_bytes_total{{To="{late_id:x}"}}'
        sent_bytes = metric(leader.http, sent)
        slow_down(field, leader, late, LARGE_BYTES / 10)
        late.start(wait=False)
        until(lambda: late.healthy() and applied(late) >= target_index, "the member catches up", 30)
        assert metric(leader.http, sent) - sent_bytes < 1.2 * LARGE_BYTES, (
            "the entry was sent again"
        )
        assert term(leader) == before
        assert "lost the" not in late.log()


@pytest.mark.parametrize("seconds", [3, pytest.param(8, marks=pytest.mark.nightly)])
def test_write_throughput_matches_the_link_that_the_quorum_needs(
    tmp_path: Path, seconds: int
) -> None:
    bytes_per_s, value = 1e6, bytes(200_000)
    with FaultCluster(tmp_path, size=3, seed=2) as field:
        leader, other, down = field.by_rank()
        down.kill()
        before = term(leader)
        slow_down(field, leader, other, bytes_per_s)
        ends = time.monotonic() + seconds

        def write(number: int) -> int:
            # Half of the writers use the follower, which must first forward the value.
            with Rpc((leader, other)[number % 2].endpoint, timeout_s=10) as rpc:
                count = 0
                while time.monotonic() < ends:
                    try:
                        rpc.put(f"key {number}", value)
                    except grpc.RpcError as error:
                        # On a busy host a write may be rejected for waiting too long; it then had
                        # no effect.
                        assert error.details() == TOO_MANY_REQUESTS.message
                    else:
                        count += 1
                return count

        with ThreadPoolExecutor(6) as threads:
            written = sum(threads.map(write, range(6)))
        assert written * len(value) > 0.6 * bytes_per_s * seconds
        assert term(leader) == before
