"""After any recovery, what the tool carries over survives if it is alive, and fails within its
usual time if it is dead.

All applications are healthy when their records are saved. Of each kind, one then moves to the
recovered cluster and one has died. A third has a long TTL, so its next heartbeat is not due yet.
"""

from __future__ import annotations

import http.client
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager
from copy import copy
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest
from click.testing import CliRunner

from kvstore.cli.main import cli
from kvstore.client import Client
from kvstore.model.names import CONSUL_CATALOG_PREFIX, SERVICES_PREFIX
from tests.contract.drivers import ONE_PER_API
from tests.contract.members import TIMEOUT_S, Member, running, single_member
from tests.contract.tenants import (
    CONSUL,
    TENANTS,
    CheckedInstance,
    ConsulLock,
    ConsulService,
    EurekaInstance,
    HttpInstance,
    Instance,
    Tenant,
)
from tests.contract.test_copies import Store
from tests.support.in_process.api_data import mirroring
from tests.support.servers import make_cluster
from tests.support.sizes import nightly
from tests.support.time_limits import until, within_s

pytestmark = [
    pytest.mark.integration,
    pytest.mark.process,
    pytest.mark.timeout(900),
    pytest.mark.no_pauses("applications must send a heartbeat within every TTL"),
]

TTL_S, LONG_TTL_S = 6, 1800
MARGIN_S = 4
"""For an election timeout, and the takeover of checks from a member that no longer exists."""
FLAGS = ("--enable-agentless-checks", f"--zookeeper-max-session-timeout={LONG_TTL_S}s")


@contextmanager
def alive(member: Member, tenants: list[Tenant]) -> Iterator[None]:
    """Sends the heartbeats of the tenants in a list, which may grow, during the block."""
    over = threading.Event()

    def beat() -> None:
        # One after another, the heartbeats of a round could take longer than the TTL.
        with ThreadPoolExecutor(2 * len(TENANTS)) as senders:
            list(senders.map(lambda tenant: tenant.beat(member), tenants))

    def repeat() -> None:
        while not over.wait(TTL_S / 4):
            beat()

    beat()
    with ThreadPoolExecutor(1) as pool:
        beating = pool.submit(repeat)
        try:
            yield
        finally:
            over.set()
            wait([beating])
            for tenant in tenants:
                tenant.pause()
            beating.result()


def failed(member: Member, tenants: Sequence[Tenant]) -> list[Tenant]:
    return [each for each in tenants if not each.is_healthy(member)]


def wait_for_health(member: Member, tenants: Sequence[Tenant], what: str) -> None:
    """Waits until all are healthy at once. Polling all of them from the start is expensive."""
    for tenant in tenants:
        until(partial(tenant.is_healthy, member), f"{what}: {tenant}")
    until(lambda: not failed(member, tenants), what)


def wait_for_failure(member: Member, tenants: Sequence[Tenant]) -> None:
    """Waits for tenants whose last heartbeat has just been sent."""
    started = time.monotonic()
    for tenant in sorted(tenants, key=lambda each: each.fails_after_s):
        while tenant.is_healthy(member):
            limit_s = tenant.fails_after_s + within_s(MARGIN_S)
            assert time.monotonic() - started < limit_s, f"{tenant} is dead but healthy"
            time.sleep(0.5)


def run(*arguments: object) -> str:
    result = CliRunner().invoke(cli, ["--command-timeout=60s", *map(str, arguments)])
    assert result.exit_code == 0, (result.output, result.exception)
    return result.output


def consul_snapshot(member: Member, method: str, body: bytes | None = None) -> bytes:
    port = member.ports["listen-consul"]
    with closing(http.client.HTTPConnection("127.0.0.1", port, TIMEOUT_S)) as connection:
        connection.request(method, "/v1/snapshot", body)
        response = connection.getresponse()
        assert response.status == 200, response.read()
        return response.read()


@contextmanager
def store_of(member: Member) -> Iterator[Store]:
    with Client(member.server.endpoint, timeout=60) as etcd:
        yield Store(member, etcd)


class Lost(NamedTuple):
    """What is left of a cluster."""

    data_dir: Path
    backup: Path
    consul_snapshot: bytes
    moved: list[Tenant]
    dead: list[Tenant]
    idle: list[Tenant]


@pytest.fixture(scope="module", params=["quick", nightly("with sessions")])
def lost(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Lost:
    """A Consul session lasts at least 20 s, so only the nightly case waits for one."""
    kinds = [each for each in TENANTS if each is not ConsulLock or request.param != "quick"]
    moved, dead, idle = ([each(ttl_s) for each in kinds] for ttl_s in (TTL_S, TTL_S, LONG_TTL_S))
    idle = [each for each in idle if not isinstance(each, CheckedInstance)]
    directory, created = tmp_path_factory.mktemp("lost"), list[Tenant]()
    with single_member(directory, FLAGS) as member:
        for tenant in idle:
            tenant.create(member)
        with alive(member, created):
            for tenant in (*moved, *dead):
                tenant.create(member)
                created.append(tenant)
            wait_for_health(member, [*created, *idle], "all tenants are healthy")
            run(f"--endpoints={member.server.endpoint}", "snapshot", "save", directory / "backup")
            saved = consul_snapshot(member, "GET")
        member.server.kill()
    return Lost(member.server.data_dir, directory / "backup", saved, moved, dead, idle)


# ---- the tools -----------------------------------------------------------------------------------
# Each yields the recovered member.


@contextmanager
def _started(
    directory: Path, data: Path, *flags: str, restore_flags: Sequence[str] = ()
) -> Iterator[Member]:
    """Starts a member from a copy of a data directory, or from a backup."""
    cluster = make_cluster(directory, extra=(*FLAGS, *flags))
    (server,) = cluster.servers
    if data.is_dir():
        shutil.copytree(data, server.data_dir)
    else:
        run(
            *("snapshot", "restore", data, f"--data-dir={server.data_dir}", *restore_flags),
            *(f"--name={server.name}", f"--initial-cluster={server.cluster}"),
            f"--initial-advertise-peer-urls={server.peer_url}",
        )
    with running(cluster) as (member,):
        yield member


def restore(lost: Lost, directory: Path):
    return _started(directory, lost.backup)


def migrate(lost: Lost, directory: Path):
    return _started(directory, lost.backup, restore_flags=["--continue-history"])


def salvage(lost: Lost, directory: Path):
    run("snapshot", "salvage", f"--data-dir={lost.data_dir}", directory / "salvaged")
    return _started(directory, directory / "salvaged")


def force(lost: Lost, directory: Path):
    """For a survivor that lags, see tests/unit/store/member/data/test_forced_history.py."""
    return _started(directory, lost.data_dir, "--force-new-cluster")


@contextmanager
def restore_prefix(lost: Lost, directory: Path) -> Iterator[Member]:
    """All keys are deleted by mistake. Only the leases of plain keys are left."""
    with _started(directory, lost.data_dir) as member, store_of(member) as store:
        plain = {kv.lease for kv in store.etcd.get_prefix("r")}
        for prefix in (SERVICES_PREFIX, CONSUL_CATALOG_PREFIX):
            for lease in {kv.lease for kv in store.etcd.get_prefix(prefix)} - plain - {0}:
                store.etcd.lease_revoke(lease)
            store.etcd.delete_prefix(prefix)
        store.etcd.delete_prefix("r")
        for prefix in ("r", "/kvstore/"):
            command = "snapshot", "restore-prefix", lost.backup, "--with-leased-keys"
            run(f"--endpoints={store.endpoints}", *command, f"--prefix={prefix}")
        yield member


@contextmanager
def consul_restore(lost: Lost, directory: Path) -> Iterator[Member]:
    with single_member(directory, FLAGS) as member, store_of(member) as store:
        until(lambda: store.etcd.get_prefix("/kvstore/checkers/").kvs, "the member runs checks")
        consul_snapshot(member, "PUT", lost.consul_snapshot)
        yield member


@contextmanager
def mirror(lost: Lost, directory: Path) -> Iterator[Member]:
    """The mirror is killed, and so is its source."""
    with single_member(directory / "new", FLAGS) as member, store_of(member) as target:
        with (
            _started(directory, lost.data_dir) as old,
            alive(old, [*lost.moved, *lost.dead]),
            store_of(old) as source,
            mirroring(source, target, directory / "log"),
        ):
            pass
        yield member


TOOLS = (restore, migrate, salvage, force, restore_prefix, consul_restore, mirror)


def test_every_api_has_a_tenant_and_every_tool_carries_one() -> None:
    missing = {each.api for each in ONE_PER_API} - {each.driver.api for each in TENANTS}
    assert not missing, f"add a class for {missing} to TENANTS in tests/contract/tenants.py"
    assert {each.__name__ for each in TOOLS} == CONSUL


@pytest.mark.parametrize("tool", TOOLS)
def test_the_living_survive_and_the_dead_fail(lost: Lost, tool: Callable, tmp_path: Path) -> None:
    moved, dead, idle = (
        [copy(each) for each in tenants if tool.__name__ in each.carried_by]
        for tenants in (lost.moved, lost.dead, lost.idle)
    )
    with tool(lost, tmp_path) as member:
        with alive(member, moved):
            wait_for_failure(member, dead)
            assert failed(member, idle) == []
            until(lambda: not failed(member, moved), "the tenants that moved are healthy")
        wait_for_failure(member, moved)


# ---- while a mirror runs -------------------------------------------------------------------------


def test_applications_move_one_by_one(tmp_path: Path) -> None:
    kinds = [each for each in TENANTS if "mirror" in each.carried_by]
    staying, dying = ([each(TTL_S) for each in kinds] for _ in range(2))
    moving = [each(TTL_S) for each in (Instance, HttpInstance, EurekaInstance, ConsulService)]
    late, there, here = ConsulService(TTL_S), list[Tenant](), list[Tenant]()
    with ExitStack() as stack:
        old, new = (stack.enter_context(single_member(tmp_path / it, FLAGS)) for it in "ab")
        source, target = (stack.enter_context(store_of(each)) for each in (old, new))
        caught_up = stack.enter_context(mirroring(source, target, tmp_path / "log"))
        stack.enter_context(alive(old, here))
        stack.enter_context(alive(new, there))
        with alive(old, leaving := list[Tenant]()):
            for tenant in (*staying, *dying, *moving, late):
                tenant.create(old)
                (here if tenant in staying else leaving).append(tenant)
            wait_for_health(new, [*here, *leaving], "all tenants are mirrored")
        there += moving
        wait_for_failure(old, [*dying, *moving, late])
        caught_up()
        wait_for_failure(new, [*dying, late])
        for tenant in moving:
            source.etcd.delete_prefix(SERVICES_PREFIX + f"default/{tenant.name}/".encode())
        caught_up()
        assert failed(new, [*staying, *moving]) == []
        for tenant in moving:
            events = target.etcd.registry.history(tenant.name).events
            assert "unhealthy" not in [each.event.event for each in events], tenant

        # An application that moves after its TTL has passed recovers.
        there.append(late)
        until(lambda: late.is_healthy(new), "the late tenant recovers")

        # No lease of an instance that has been replaced or deleted is left.
        source.etcd.delete_prefix(SERVICES_PREFIX + f"default/{dying[2].name}/".encode())
        caught_up()
        leases = (target.etcd.lease_time_to_live(it, keys=True) for it in target.etcd.leases().ids)
        assert [each for each in leases if each.ttl_s > 100 and not each.keys] == []
