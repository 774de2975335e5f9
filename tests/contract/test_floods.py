"""No operation exhausts a member's memory or stops its other clients, however many call it at once.

Every operation of every API has a flood in `flood_cases`, or a reason in `cheap_operations`. A
flood runs against a member whose data segment may grow by less than the requests would need
together, while another client reads and writes. RPCs are also called through the JSON API.
"""

from __future__ import annotations

import re
import resource
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from itertools import chain
from pathlib import Path
from time import monotonic
from typing import Any

import pytest

from kvstore.base.memory import DEFAULT_LIMIT_BYTES, MIN_LIMIT_BYTES
from tests.contract.cheap_operations import REASONS
from tests.contract.declarations import HTTP
from tests.contract.flood_cases import FLOODS, SERVED, SOME_REJECTED, Flood
from tests.contract.flood_client import REJECTED, TIMEOUT_S, FloodClient, Size
from tests.contract.members import Member, single_member
from tests.contract.operations import JSON_PATHS, RPC_PATHS, all_operations
from tests.support.event_loops import on_loop
from tests.support.servers import STABLE_LEADER
from tests.support.sizes import nightly
from tests.support.time_limits import until, within_s

DATA_BYTES_MAX = 2 * 2**30
"""The memory limit of the Helm chart."""
SMALL = Size(3_000_000, 48, MIN_LIMIT_BYTES, 128 * 2**20)
FULL = Size(100_000_000, 40, DEFAULT_LIMIT_BYTES, DATA_BYTES_MAX)
ONLY_GRPC = {"Watch/Watch", "Lease/LeaseKeepAlive", "Election/Observe", "Lock/Lock"}
"""RPCs whose floods keep several calls open on one connection."""
QUICK_IN_JSON = {"list_values"}


class Target:
    """A member, and the data that it has."""

    def __init__(self, member: Member, size: Size) -> None:
        self.member, self.size = member, size
        assert member.server.process is not None
        self._pid = member.server.process.pid
        self._prepared: set[Callable[[FloodClient], None]] = set()

    def prepare(self, flood: Flood) -> None:
        """Stores a flood's data, and then limits the member's growth."""
        self._limit(resource.RLIM_INFINITY)
        if flood.prepare not in self._prepared:
            self._prepared.add(flood.prepare)
            with ExitStack() as stack:
                flood.prepare(FloodClient(self.member, self.size, 0, stack))
        self._limit(min(self.data_bytes() + self.size.growth_bytes, DATA_BYTES_MAX))

    def _limit(self, size: int) -> None:
        resource.prlimit(self._pid, resource.RLIMIT_DATA, (size, resource.RLIM_INFINITY))

    def data_bytes(self) -> int:
        status = Path(f"/proc/{self._pid}/status").read_text()
        return int(status.partition("VmData:")[2].split()[0]) * 1024

    def reserved_bytes(self) -> float:
        url = f"http://127.0.0.1:{self.member.ports[HTTP]}/metrics"
        with urllib.request.urlopen(url, timeout=TIMEOUT_S) as response:
            text = response.read().decode()
        return sum(map(float, re.findall(r"(?m)^kvstore_account_reserved_bytes\S* (\S+)", text)))

    def write_and_read(self) -> float:
        """Returns the time that a put and a linearizable read take."""
        started_at = monotonic()
        value = repr(started_at).encode()
        self.member.rpc(RPC_PATHS["KV/Put"], key=b"bystander", value=value)
        (pair,) = self.member.rpc(RPC_PATHS["KV/Range"], key=b"bystander", range_end=b"bz").kvs
        assert pair.value == value
        return monotonic() - started_at


@pytest.fixture(scope="module", params=[SMALL, nightly(FULL)], ids=["small", "full"])
def target(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Target]:
    size = request.param
    flags = *STABLE_LEADER, f"--max-client-memory-bytes={size.account_bytes}"
    with single_member(tmp_path_factory.mktemp("floods"), flags) as member:
        yield Target(member, size)


def _cases() -> Iterator[Any]:
    for flood in FLOODS:
        rpcs = {each.removeprefix("grpc ") for each in flood.operations}
        for uses_json in (False, True) if rpcs <= JSON_PATHS.keys() - ONLY_GRPC else (False,):
            is_quick = flood.name in QUICK_IN_JSON if uses_json else flood.is_quick
            marks = () if is_quick else pytest.mark.nightly
            yield pytest.param(flood, uses_json, marks=marks, id=flood.name + "-json" * uses_json)


@on_loop
async def test_every_operation_has_a_flood_or_a_reason(tmp_path: Path) -> None:
    flooded = {name for each in FLOODS for name in each.operations}
    listed = Counter(chain(flooded, *REASONS.values()))
    assert set(listed) == await all_operations(tmp_path)
    assert [name for name, count in listed.items() if count > 1] == []


@pytest.mark.integration
@pytest.mark.process
@pytest.mark.timeout(900)
@pytest.mark.no_pauses("a client that is paused loses its connection to those that wait")
@pytest.mark.parametrize(("flood", "uses_json"), list(_cases()))
def test_flood(target: Target, flood: Flood, uses_json: bool) -> None:
    size = target.size
    target.prepare(flood)
    before = peak = target.data_bytes()
    idle_bytes, slowest_s = target.reserved_bytes(), 0.0
    with ThreadPoolExecutor(size.clients) as pool, ExitStack() as stack:
        clients = [FloodClient(target.member, size, at, stack) for at in range(size.clients)]
        for client in clients:
            client.uses_json = uses_json
        futures = [pool.submit(flood.send, client) for client in clients]
        deadline, pending = monotonic() + TIMEOUT_S, True
        while pending:
            pending = bool(wait(futures, 0.05).not_done)
            slowest_s = max(slowest_s, target.write_and_read())
            peak = max(peak, target.data_bytes())
            assert monotonic() < deadline
        sizes = [each.result() for each in futures]
    served = [each for each in sizes if each != REJECTED]
    print(
        f"{len(served)} of {len(sizes)} served; memory grew by {(peak - before) >> 20} MiB; "
        f"another client waited for up to {slowest_s:.2f} s"
    )
    assert all(each >= flood.share * size.data_bytes for each in served), served
    if flood.expected in (SERVED, SOME_REJECTED):
        assert (served == sizes) == (flood.expected == SERVED)
    assert slowest_s < within_s(3)
    assert "MemoryError" not in target.member.server.log()
    # Blocking queries leave the member's own watchers behind for a while.
    until(lambda: target.reserved_bytes() <= idle_bytes + 2**16, "the memory is returned")
