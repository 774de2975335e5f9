"""A process manages only its own registration, and never registers a wildcard address."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import grpc
import pytest

from kvstore.agent.config import default_id
from kvstore.agent.registration import Registration
from kvstore.client import AsyncClient, Client, InvalidRequestError, KvError, PreconditionError
from kvstore.client.registry import CheckResult, Health, Instance, Owner, Selection, Status
from kvstore.pb.rpc_pb2 import NOSPACE, AlarmRequest
from tests.process.client.client_cluster import Cluster, cluster_fixture
from tests.support.agents import Agent
from tests.support.builds import environment
from tests.support.event_loops import in_real_time
from tests.support.time_limits import until, until_async

pytestmark = [pytest.mark.integration, pytest.mark.process]
cluster = cluster_fixture(1)

OLD = "10.0.0.1"
SUCCESSORS = pytest.mark.parametrize("address", [OLD, "10.0.0.2"])


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with cluster.client() as client:
        yield client
        client.registry.deregister("db", "db-0")


def instance(address: str = OLD, ttl_s: int = 120) -> Instance:
    return Instance(service="db", id="db-0", address=address, ports={"main": 1}, ttl_s=ttl_s)


def stored(client: Client) -> list[Instance]:
    return list(client.registry.get_instances("db", selection=Selection(Health.ALL)))


def register(client: Client, requested: Instance) -> Owner:
    owner = Owner.of(requested)
    result = client.registry.register_instance(requested, owner=owner)
    return replace(owner, lease=result.instance.lease)


@SUCCESSORS
def test_the_client_leaves_its_successor_alone(client: Client, address: str) -> None:
    registry = client.registry
    old = registry.register("db", id="db-0", address=OLD, port=1, ttl=120)
    with registry.register("db", id="db-0", address=address, port=1, ttl=120) as new:
        assert registry.heartbeat([old.instance.lease]).ttl_s == (0,)
        with pytest.raises(PreconditionError, match="another process"):
            old.set_status(Status.DRAINING)
        until(lambda: isinstance(old.last_error, PreconditionError))  # it tried to register again
        result = old.deregister(wait=30)
        assert result.superseded
        assert result.acknowledged is not None
        assert stored(client) == [new.instance]
    assert not stored(client)


@SUCCESSORS
@in_real_time("the member is a process")
async def test_the_agent_leaves_its_successor_alone(
    cluster: Cluster, client: Client, address: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with AsyncClient(cluster.endpoints) as calls:
        old = Registration(calls.registry, instance())
        old.start()
        await until_async(lambda: old.registered)
        register(client, instance(address))
        successor = stored(client)
        old.drain("stopping")
        await until_async(lambda: "another process" in caplog.text)
        await old.deregister("stopping", 0.0)
        assert stored(client) == successor


def test_check_results_of_the_old_process_are_rejected(client: Client) -> None:
    old = register(client, instance())
    register(client, instance())
    with pytest.raises(PreconditionError):
        client.registry.set_status("db", "db-0", check=CheckResult("tcp", Status.DOWN), owner=old)


def test_the_old_process_returns_when_its_successor_has_died(client: Client) -> None:
    old = register(client, instance())
    register(client, instance("10.0.0.2", ttl_s=1))
    until(lambda: stored(client)[0].silent)
    assert client.registry.register_instance(instance(), owner=old).instance.address == OLD


@pytest.mark.parametrize("ttl_s", [120, 3600])
def test_an_operators_update_does_not_change_the_owner(client: Client, ttl_s: int) -> None:
    owner = register(client, instance())
    client.registry.register_instance(replace(instance(ttl_s=ttl_s), weight=0))
    assert client.registry.deregister("db", "db-0", owner=owner).existed


def test_a_request_without_an_owner_removes_any_registration(client: Client) -> None:
    register(client, instance())
    assert client.registry.deregister("db", "db-0").existed


@pytest.mark.parametrize(
    "address", ["0.0.0.0", "0", "0x0", "0.0.0.0:1", "::", "[::]", "0::0", "::ffff:0.0.0.0", "::%lo"]
)
def test_the_server_rejects_a_wildcard_address(client: Client, address: str) -> None:
    with pytest.raises(InvalidRequestError, match="wildcard"):
        client.registry.register_instance(instance(address))


def test_the_client_and_the_cli_replace_a_wildcard_address(
    cluster: Cluster, client: Client
) -> None:
    with client.registry.register("db", address="0.0.0.0", port=1) as registration:
        assert registration.instance.address == "127.0.0.1"
    command = [sys.executable, "-m", "kvstore.cli.main", "--endpoints", cluster.endpoints[0]]
    command += ["service", "register", "db", "--id", "db-0", "--address", "[::]:1"]
    subprocess.run(command, env=environment(), check=True, capture_output=True)
    assert [each.address for each in stored(client)] == ["127.0.0.1"]


def test_a_stored_wildcard_address_still_loads(client: Client) -> None:
    client.put("/kvstore/services/default/db/db-0", '{"address": "0.0.0.0", "port": 1}')
    (drained,) = client.registry.drain("db", "db-0").instances
    assert (drained.address, drained.status) == ("0.0.0.0", Status.DRAINING)


@contextmanager
def full_store(cluster: Cluster, client: Client) -> Iterator[None]:
    alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=NOSPACE)
    with grpc.insecure_channel(cluster.endpoints[0]) as channel:
        set_alarm = channel.unary_unary("/etcdserverpb.Maintenance/Alarm")
        set_alarm(alarm.SerializeToString())
        try:
            with pytest.raises(KvError, match="space"):
                client.put("key", "value")
            yield
        finally:
            alarm.action = AlarmRequest.DEACTIVATE
            set_alarm(alarm.SerializeToString())


def test_a_restarted_process_adopts_its_registration_in_a_full_store(
    cluster: Cluster, client: Client
) -> None:
    old = register(client, instance())
    with full_store(cluster, client):
        owner = register(client, instance())
        assert client.registry.deregister("db", "db-0", owner=old).superseded
        with pytest.raises(KvError, match="space"):
            register(client, replace(instance(), metadata={"data": "x"}))
        assert client.registry.deregister("db", "db-0", owner=owner).existed


def test_the_old_process_returns_when_its_successor_is_stale(client: Client) -> None:
    """After a failed rollout, self-preservation holds all the dead successors."""
    old = register(client, instance())
    successor = '{"address": "10.0.0.2", "port": 1, "stale": true, "owner_token": "successor"}'
    client.put("/kvstore/services/default/db/db-0", successor)
    assert client.registry.register_instance(instance(), owner=old).instance.address == OLD


def test_the_client_replaces_a_wildcard_address_that_has_a_port(client: Client) -> None:
    with client.registry.register("db", address="0.0.0.0:1", port=1) as registration:
        assert (registration.instance.address, registration.instance.port) == ("127.0.0.1", 1)


@pytest.mark.no_pauses("the instance must meet its TTL of 1 s")
@in_real_time("the member is a process")
async def test_a_rejected_check_result_does_not_stop_the_agents_heartbeats(
    cluster: Cluster, client: Client
) -> None:
    def report(agent: Registration, output: str) -> None:
        agent.report(Status.STARTING, {"tcp": CheckResult("tcp", Status.STARTING, output)})

    async with AsyncClient(cluster.endpoints) as calls:
        agent = Registration(calls.registry, instance(ttl_s=1))
        report(agent, "connection refused")
        agent.start()
        await until_async(lambda: any(e.check_results for e in stored(client)))
        with (
            full_store(cluster, client),
            patch.object(calls.registry, "heartbeat", wraps=calls.registry.heartbeat) as beat,
        ):
            report(agent, "timeout")  # not a health change, so a full store rejects it
            await until_async(lambda: beat.call_count >= 3)
            assert stored(client)[0].check_results[0].output == "connection refused"
        await agent.deregister("stopping", 0.0)


def test_agents_on_one_host_keep_distinct_derived_ids(
    cluster: Cluster, client: Client, tmp_path: Path
) -> None:
    base = default_id("till", socket.gethostname(), 8080)
    running: list[Agent] = []

    def registered() -> dict[str, Instance]:
        found = client.registry.get_instances("till", selection=Selection(Health.ALL))
        return {each.id: each for each in found}

    def start(version: str, *flags: str) -> Agent:
        common = ("--service=till", "--port=8080", "--address=127.0.0.1", "--drain=0s")
        directory = tmp_path / str(len(running))
        endpoints = ",".join(cluster.endpoints)
        agent = Agent(directory, endpoints, *common, f"--version={version}", *flags)
        running.append(agent)
        until(lambda: "registered default/till/" in agent.log())
        return agent

    def kill(agent: Agent) -> None:
        agent.process.kill()
        agent.process.wait()

    try:
        stable, canary = start("v1"), start("v2+rc")
        expected = {base: "v1", f"{base}-v2-rc": "v2+rc"}
        assert {id_: each.version for id_, each in registered().items()} == expected
        assert "--id" in canary.log()

        # Both keep their IDs after a crash, in whichever order they start.
        kill(stable)
        kill(canary)
        assert f"till/{base}-v2-rc as" in start("v2+rc").log()
        stable = start("v1")
        assert f"till/{base} as" in stable.log()

        # A new version replaces a dead one, and an explicit ID replaces a live one.
        kill(stable)
        assert f"till/{base} as" in start("v3").log()
        assert f"till/{base} as" in start("v4", f"--id={base}").log()
        assert registered().keys() == expected.keys()
    finally:
        for agent in running:
            kill(agent)
