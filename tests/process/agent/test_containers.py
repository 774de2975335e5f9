"""`kvstore agent containers` registers exactly the labeled containers that an engine runs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.client.registry import Health, Instance, Selection, Status
from tests.support.agents import ContainersAgent
from tests.support.external.fake_engine import FakeEngine
from tests.support.servers import Cluster, make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]

ALL = Selection(health=Health.ALL)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with make_cluster(tmp_path_factory.mktemp("containers"), size=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoints) as client:
        yield client


@pytest.fixture(scope="module")
def engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeEngine]:
    engine = FakeEngine(tmp_path_factory.mktemp("engine") / "docker.sock")
    yield engine
    engine.close()


@pytest.fixture(scope="module")
def agent(
    cluster: Cluster, engine: FakeEngine, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ContainersAgent]:
    agent = start_agent(tmp_path_factory.mktemp("agent"), cluster, engine)
    yield agent
    agent.close()


def start_agent(directory: Path, cluster: Cluster, engine: FakeEngine) -> ContainersAgent:
    # The TTL is long enough for one agent to replace another.
    flags = (f"--docker=unix://{engine.socket}", "--address=10.0.0.5", "--ttl=60s")
    return ContainersAgent(directory, cluster.endpoints, *flags)


def found(client: Client, service: str) -> list[Instance]:
    return list(client.registry.get_instances(service, selection=ALL))


def statuses(client: Client, service: str) -> list[Status]:
    return [each.status for each in found(client, service)]


def history(client: Client, service: str) -> list[tuple[str, str]]:
    """Returns the service's events and their reasons, oldest first."""
    events = client.registry.history(service).events
    return [(each.event.event, each.event.reason.text) for each in events]


@pytest.mark.usefixtures("agent")
def test_container_in_the_network_of_another(engine: FakeEngine, client: Client) -> None:
    def join(name, owner, **options):
        labels = {"kvstore.service": name}
        return engine.run(name, labels, network_mode=f"container:{owner}", **options)

    def wait_for(service, *targets):
        until(lambda: tuple(each.target for each in found(client, service)) == targets, service)

    vpn = engine.run("vpn", {}, published={"80/tcp": "0.0.0.0:8080", "81/tcp": "0.0.0.0:8081"})
    feeds = join("feeds", vpn, exposed=["81/tcp"])
    join("unpublished", feeds, exposed=["82/tcp"])
    on_host = join("on-host", engine.run("host", {}, network_mode="host"), exposed=["83/tcp"])
    wait_for("feeds", "10.0.0.5:8081")
    wait_for("unpublished", "172.17.0.2:82")
    wait_for("on-host", "10.0.0.5:83")

    # The published ports of a restarted owner lead to a new network.
    engine.change(vpn, lambda state: state.update(StartedAt="2020-03-01T13:00:00Z"), "start")
    wait_for("feeds")
    wait_for("unpublished")
    engine.change(feeds, lambda state: state.update(StartedAt="2020-03-01T13:00:01Z"), "start")
    wait_for("feeds", "10.0.0.5:8081")
    engine.die(vpn)
    engine.die(on_host)
    wait_for("on-host")
    wait_for("feeds")


@pytest.mark.usefixtures("agent")
@pytest.mark.parametrize("product", ["docker", "podman"])
def test_container_moves_to_another_network(
    engine: FakeEngine, client: Client, product: str
) -> None:
    def targets() -> list[str]:
        return [each.target for each in found(client, product)]

    id_ = engine.run(product, {"kvstore.service": product}, exposed=["80/tcp"])
    until(lambda: targets() == ["172.17.0.2:80"], "the first address is registered")
    engine.move(id_, "other", "172.18.0.2", as_podman=product == "podman")
    until(lambda: targets() == ["172.18.0.2:80"], "the new address is registered")
    engine.die(id_)


@pytest.mark.usefixtures("agent")
def test_container_lifecycle(engine: FakeEngine, client: Client) -> None:
    labels = {"kvstore.service": "pay", "kvstore.tags": "blue"}
    ids = [
        engine.run(f"shop-pay-{number}", labels, published={"80/tcp": f"0.0.0.0:{8080 + number}"})
        for number in (1, 2)
    ]
    engine.run("unlabeled", {})
    until(lambda: len(found(client, "pay")) == 2, "both replicas")
    one = min(found(client, "pay"), key=lambda each: each.port)
    assert (one.target, one.tags, one.status) == ("10.0.0.5:8081", ("blue",), Status.UP)
    assert one.metadata == {"container": "shop-pay-1"}

    engine.emit(ids[0], "kill", signal="1")  # SIGHUP only reloads the configuration
    engine.emit(ids[0], "kill", signal="15")
    until(lambda: Status.DRAINING in statuses(client, "pay"), "the first replica is draining")
    engine.die(ids[0], 143)
    until(lambda: statuses(client, "pay") == [Status.UP], "the first replica is deregistered")
    events = [each for each in history(client, "pay") if each[0] != "registered"]
    assert events == [
        ("drained", "container received its stop signal SIGTERM"),
        ("deregistered", "container shop-pay-1 exited with code 143"),
    ]
    # A restarted container keeps its ID and has no state left from its exit.
    engine.containers[ids[0]]["State"]["StartedAt"] = "2020-03-01T13:00:00Z"
    engine.change(ids[0], lambda state: state.update(Running=True), "start")
    until(
        lambda: statuses(client, "pay") == [Status.UP, Status.UP],
        "the first replica is registered again",
    )
    assert one.id in {each.id for each in found(client, "pay")}
    names = [service.name.service for service in client.registry.list_services()]
    assert names == ["pay"]


@pytest.mark.usefixtures("agent")
def test_status_reflects_container_health(engine: FakeEngine, client: Client) -> None:
    id_ = engine.run("db", {"kvstore.service": "db"}, exposed=["5432/tcp"], health="starting")
    until(lambda: statuses(client, "db") == [Status.STARTING], "it starts")
    for word, status in (
        ("healthy", Status.UP),
        ("unhealthy", Status.DOWN),
        ("healthy", Status.UP),
    ):
        engine.change(
            id_,
            lambda state, word=word: state.update(Health={"Status": word}),
            f"health_status: {word}",
        )
        until(lambda status=status: statuses(client, "db") == [status], word)
    engine.change(id_, lambda state: state.update(Paused=True), "pause")
    until(lambda: statuses(client, "db") == [Status.DOWN], "the paused container is DOWN")
    assert found(client, "db")[0].check_results[0].output == "paused"


@pytest.mark.usefixtures("agent")
def test_exited_container_that_cannot_be_inspected(engine: FakeEngine, client: Client) -> None:
    id_ = engine.run("broken", {"kvstore.service": "broken", "kvstore.port": "80"})
    until(lambda: found(client, "broken"), "it is registered")
    engine.containers[id_]["Config"]["ExposedPorts"] = {"http/tcp": {}}
    engine.die(id_)
    until(lambda: not found(client, "broken"), "it is deregistered")
    del engine.containers[id_]


def test_new_agent_keeps_a_stopping_container_drained(
    cluster: Cluster, tmp_path: Path, client: Client
) -> None:
    with closing(FakeEngine(tmp_path / "s")) as engine:
        id_ = engine.run("stops", {"kvstore.service": "stops", "kvstore.port": "80"})
        with closing(start_agent(tmp_path / "first", cluster, engine)) as first:
            until(lambda: found(client, "stops"), "it is registered")
            engine.emit(id_, "kill", signal="15")
            until(lambda: statuses(client, "stops") == [Status.DRAINING], "it is draining")
            assert first.stop() == 0
        with closing(start_agent(tmp_path / "second", cluster, engine)) as second:
            until(lambda: "registered default/stops" in second.log(), "it is adopted")
            assert statuses(client, "stops") == [Status.DRAINING]
            engine.die(id_)
            until(lambda: not found(client, "stops"), "it is deregistered")


def test_invalid_labels_are_logged_once(
    engine: FakeEngine, client: Client, agent: ContainersAgent
) -> None:
    id_ = engine.run("odd", {"kvstore.service": "odd", "kvstore.port": "http"})
    message = "container odd: invalid label kvstore.port: invalid port 'http'"
    until(lambda: message in agent.log(), "the error is logged")
    engine.emit(id_, "rename")
    engine.run("even", {"kvstore.service": "even", "kvstore.port": "80"})
    until(lambda: found(client, "even"), "other containers are still registered")
    assert agent.log().count(message) == 1


def test_instances_survive_engine_restart_and_agent_kill(
    cluster: Cluster, engine: FakeEngine, client: Client, agent: ContainersAgent
) -> None:
    member = cluster.servers[0].http_port  # any responsive HTTP port
    labels = {"kvstore.service": "stays", "kvstore.check.http": "/health"}
    at = {"bridge": "127.0.0.1"}
    stays = engine.run("stays", labels, exposed=[f"{member}/tcp"], networks=at)
    ends = engine.run("ends", {"kvstore.service": "ends", "kvstore.port": "80"})
    until(lambda: statuses(client, "stays") == [Status.UP] and found(client, "ends"), "both")
    engine.stop()
    until(lambda: "cannot reach the container engine" in agent.log(), "the outage is logged")
    engine.containers[ends]["State"]["Running"] = False
    engine.start()
    until(
        lambda: not found(client, "ends"),
        "the container that exited during the outage is deregistered",
    )
    (before,) = found(client, "stays")

    agent.process.kill()
    agent.wait()
    successor = start_agent(agent.directory / "successor", cluster, engine)
    try:
        until(
            lambda: "registered default/stays" in successor.log(),
            "the new agent adopts the instance",
        )
        (after,) = found(client, "stays")
        assert after == before, "the instance is unchanged"
        assert successor.stop() == 0
        assert "leaving" in successor.log()
        assert statuses(client, "stays") == [Status.UP]
    finally:
        successor.close()
        del engine.containers[stays]


def test_invalid_arguments_are_rejected(cluster: Cluster, tmp_path: Path) -> None:
    agent = ContainersAgent(tmp_path, cluster.endpoints, "--docker=tcp://h:2375", "--address=h")
    assert agent.wait() == 2
    assert "not a Unix socket such as unix:///var/run/docker.sock" in agent.log()
