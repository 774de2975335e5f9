"""The supervisor owns the long-lived tasks of an idle member, and each survives an exception."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from kvstore.base.metrics import Metrics
from kvstore.base.network.origins import OriginPolicy
from kvstore.extensions.mesh.quotas.names import GATEWAY_PREFIX
from kvstore.model.checks.spec import Check, TcpProbe
from kvstore.model.names import CONSUL_CATALOG_PREFIX
from kvstore.server.http import serving_probes
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.member import Member
from tests.support.ports import free_ports
from tests.support.time_limits import until_async
from tests.unit.registry.cluster import payment, register
from tests.unit.server.in_process import Log, run
from tests.unit.server.single_member import lonely_member
from tests.unit.server.test_daemon import log  # noqa: F401
from tests.unit.store.member.nodes import put

pytestmark = pytest.mark.integration

PROCESS = {"run.<locals>.main", "Member.wait_stopped", "Event.wait"}
"""The coroutines with which the process itself waits for the member's end or a signal."""
ENDING = {"maintenance/publish", "maintenance/restore", "zookeeper features"}
"""The tasks that are done shortly after the start."""


def all_extensions(directory: Path) -> list[str]:
    """Returns flags that enable every extension, and every optional task of the core."""
    consul, eureka, zookeeper, dns, collector = free_ports(5)
    return [
        f"--listen-consul=127.0.0.1:{consul}",
        f"--listen-eureka=127.0.0.1:{eureka}",
        f"--listen-zookeeper=127.0.0.1:{zookeeper}",
        "--zookeeper-services-path=/services",
        f"--listen-dns=127.0.0.1:{dns}",
        f"--backup-destination={directory / 'backups'}",
        f"--audit-log={directory / 'audit.log'}",
        "--enable-distributed-tracing",
        f"--distributed-tracing-address=127.0.0.1:{collector}",
        "--enable-agentless-checks",
        "--auto-compaction-retention=1h",
        "--learner-max-staleness=1h",
        "--listen-client-urls=https://127.0.0.1:0",
        "--advertise-client-urls=https://127.0.0.1:2379",
        "--auto-tls",
    ]


def unsupervised(member: Member) -> set[str]:
    """Returns the names of the coroutines of all other tasks than the supervisor's."""
    tasks = asyncio.all_tasks() - {asyncio.current_task(), *member.supervisor.tasks()}
    return {task.get_coro().__qualname__ for task in tasks} - PROCESS


def names(member: Member) -> set[str]:
    return {task.get_name() for task in member.supervisor.tasks()}


def function_of(coroutine: object) -> object:
    """Identifies a coroutine's function. A compiled one has no code, but a class of its own."""
    return getattr(coroutine, "cr_code", type(coroutine))


async def assert_owns_all(member: Member) -> None:
    """Waits for the short-lived tasks, such as that of the first backup."""
    try:
        await until_async(
            lambda: not unsupervised(member) and not names(member) & ENDING, timeout_s=3
        )
    finally:
        assert unsupervised(member) == set()


async def assert_survives(member: Member, log: Log, task: asyncio.Task[None]) -> None:  # noqa: F811
    """Raises an exception where a task waits, and checks the report and the restart."""
    name, error = task.get_name(), RuntimeError("injected")
    # A future that is a task cannot be failed from outside.
    await until_async(lambda: task._fut_waiter and not isinstance(task._fut_waiter, asyncio.Task))
    failed = task.get_coro().cr_await
    task._fut_waiter.set_exception(error)

    def has_restarted() -> bool:
        assert not task.done(), f"{name} has ended"
        current = task.get_coro().cr_await
        return current is not failed and function_of(current) is function_of(failed)

    await until_async(has_restarted, f"the restart of {name}", timeout_s=1)
    reports = [each for each in log.records if f"task {name!r} failed" in each.getMessage()]
    assert [each.levelname for each in reports if each.exc_info] == ["ERROR"], name
    metric = "kvstore_background_task_failures_total"
    assert member.status.metrics.registry.get_sample_value(metric, {"task": name}) == 1


def serve(
    log: Log,  # noqa: F811
    directory: Path,
    flags: list[str],
    check: Callable[[Member], Awaitable[None]],
) -> None:
    """Runs `check` on a member that is ready, and requires a clean stop that leaves no task."""
    members: list[Member] = []

    def make(config: MemberConfig, metrics: Metrics) -> Member:
        members.append(lonely_member(config, metrics))
        return members[0]

    code = run(log, directory / "data", *flags, visit=lambda _: check(members[0]), make_member=make)
    assert code == 0
    assert not names(members[0])


def test_a_member_with_all_extensions(log: Log, tmp_path: Path) -> None:  # noqa: F811
    async def check(member: Member) -> None:
        await assert_owns_all(member)
        assert names(member) >= {"snapshots/periodic", "certificate expiry", "backup schedule"}
        tasks = list(member.supervisor.tasks())
        await asyncio.gather(*(assert_survives(member, log, task) for task in tasks))
        await put(member, b"key")
        (closed_port,) = free_ports(1)
        probe = Check(TcpProbe(f"127.0.0.1:{closed_port}"))
        await register(member, payment(1, ttl_s=3600, checks=(probe,)))
        await until_async(lambda: "health checks/probes" in names(member))

    serve(log, tmp_path, all_extensions(tmp_path), check)


def test_the_startup_probes(log: Log, tmp_path: Path) -> None:  # noqa: F811
    async def check(member: Member) -> None:
        async with serving_probes(member, [], None, OriginPolicy(), lambda: "", has_started=True):
            (task,) = (it for it in member.supervisor.tasks() if it.get_name() == "startup probes")
            await assert_survives(member, log, task)
        assert task.done()

    serve(log, tmp_path, [], check)


def test_tasks_that_start_with_the_first_records(log: Log, tmp_path: Path) -> None:  # noqa: F811
    """Even without flags, a member expires Consul's checks and records the gateway's usage."""
    late = {"consul/nodes", "consul/checks", "consul/sessions", "gateway usage"}

    async def check(member: Member) -> None:
        await put(member, CONSUL_CATALOG_PREFIX + b"any")
        await put(member, GATEWAY_PREFIX + b"any")
        await until_async(lambda: names(member) >= late)
        await assert_owns_all(member)
        tasks = [task for task in member.supervisor.tasks() if task.get_name() in late]
        await asyncio.gather(*(assert_survives(member, log, task) for task in tasks))
        # The task that has started Consul's three replaces them if it fails itself.
        (parent,) = (it for it in member.supervisor.tasks() if it.get_name() == "consul checks")
        await assert_survives(member, log, parent)
        await until_async(lambda: names(member) >= late)
        assert [task.get_name() for task in tasks if not task.done()] == ["gateway usage"]

    serve(log, tmp_path, [], check)
