"""The agent with real applications and a real cluster: shutdown, exit codes, crashes, outages."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import kvstore
from kvstore.agent.exits import AgentExit
from kvstore.client import Client
from kvstore.client.registry import Health, Instance, InstanceEvent, Selection, Status
from tests.support.agents import (
    PYTHON_SERVICE,
    SHELL_SERVICE,
    Agent,
    is_alive,
)
from tests.support.ports import free_ports
from tests.support.servers import Cluster, make_cluster
from tests.support.time_limits import until, within_s

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(120)]

ALL = Selection(health=Health.ALL)
Run = Callable[..., Agent]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with make_cluster(tmp_path_factory.mktemp("agents"), size=1) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoints) as client:
        yield client


@pytest.fixture
def run(cluster: Cluster, tmp_path: Path) -> Iterator[Run]:
    """Returns a function that starts agents for this cluster."""
    agents: list[Agent] = []

    def start(*flags: str) -> Agent:
        agents.append(Agent(tmp_path / f"agent{len(agents)}", cluster.endpoints, *flags))
        return agents[-1]

    yield start
    for agent in agents:
        agent.close()


@pytest.fixture
def port() -> int:
    return free_ports(1)[0]


class Watcher:
    """An acknowledging subscriber that records a service's events with their arrival times."""

    def __init__(self, client: Client, service: str, subscriber: str = "") -> None:
        self.received: list[tuple[float, InstanceEvent]] = []
        self._watch = client.registry.watch(service, selection=ALL, subscriber=subscriber)
        self._thread = threading.Thread(target=self._read)
        self._thread.start()

    def _read(self) -> None:
        for update in self._watch:
            now = time.time()
            self.received += [(now, event) for event in update.events]

    def events(self) -> list[str]:
        return [event.event for _, event in self.received]

    def when(self, event: str) -> float:
        until(lambda: event in self.events(), f"{event} among {self.events()}")
        return next(at for at, each in self.received if each.event == event)

    def reason(self, event: str) -> str:
        self.when(event)
        return next(each.reason.text for _, each in self.received if each.event == event)

    def close(self) -> None:
        self._watch.cancel()
        self._thread.join()


@pytest.fixture
def watching(client: Client) -> Iterator[Callable[..., Watcher]]:
    watchers: list[Watcher] = []

    def watch(service: str, subscriber: str = "") -> Watcher:
        watchers.append(Watcher(client, service, subscriber))
        return watchers[-1]

    yield watch
    for watcher in watchers:
        watcher.close()


def found(client: Client, service: str) -> list[Instance]:
    return list(client.registry.get_instances(service, selection=ALL, linearizable=True))


def await_status(client: Client, service: str, status: Status) -> Instance:
    def only_instance() -> Instance | None:
        instances = found(client, service)
        return instances[0] if [each.status for each in instances] == [status] else None

    return until(only_instance, f"{service} {status}")


def results(client: Client, service: str) -> dict[str, Status]:
    """Returns the check results of the service's only instance."""
    (instance,) = found(client, service)
    return {each.name: each.status for each in instance.check_results}


def notes(path: Path) -> dict[str, float]:
    """Returns the events that a sample service logged, with their times."""
    if not path.exists():
        return {}
    return {word: float(at) for word, at in map(str.split, path.read_text().splitlines())}


def python_service(port: int, path: Path, code: int = 0) -> tuple[str, ...]:
    return ("--", sys.executable, "-S", "-c", PYTHON_SERVICE, str(port), str(path), str(code))


def shell_service(path: Path) -> tuple[str, ...]:
    return ("--", "sh", "-c", SHELL_SERVICE, "service", str(path))


def test_registers_becomes_up_and_deregisters_before_forwarding_sigterm(
    run: Run, client: Client, watching: Callable[..., Watcher], port: int, tmp_path: Path
) -> None:
    path = tmp_path / "notes"
    watcher = watching("payment", "the-watcher")
    flags = ("--service=payment", f"--port=http={port}", "--id=payment-1", "--drain=60s")
    more = ("--tag=blue", "--meta=team=pay", "--zone=a", "--version=1.2", "--weight=3")
    agent = run(*flags, *more, "--check=/healthz", *python_service(port, path, 5))
    instance = await_status(client, "payment", Status.UP)
    watcher.when("registered")
    assert watcher.events()[:1] == ["registered"]
    assert watcher.received[0][1].instance.status is Status.STARTING
    assert (instance.id, instance.address, instance.ports) == (
        "payment-1",
        "127.0.0.1",
        {"http": port},
    )
    assert (instance.tags, instance.metadata, instance.zone) == (("blue",), {"team": "pay"}, "a")
    assert (instance.version, instance.weight, instance.drain_s) == ("1.2", 3, 60)
    (result,) = instance.check_results
    assert (result.name, result.output) == ("http", "HTTP 200 OK\nas the state says")
    with client.registry.resolver("payment") as resolver:
        until(resolver.instances, "the resolver has the instance")
        gone: list[float] = []
        resolver.on_change(lambda _: gone.append(time.time()))
        signaled_at = time.time()
        code = agent.stop()
    assert time.time() - signaled_at < 60, (
        "the drain finishes early once all subscribers acknowledge"
    )
    assert code == 5, "the application's exit code"
    assert signaled_at < gone[0] < notes(path)["SIGTERM"], (
        "subscribers are notified before the application gets the signal"
    )
    assert watcher.reason("deregistered") == "stopped by SIGTERM"
    assert "all subscribers acknowledged" in agent.log()
    assert "(2 in total)" in agent.log()

    assert not found(client, "payment")


def test_drain_runs_in_full_for_a_watcher_that_cannot_acknowledge(
    run: Run, client: Client, watching: Callable[..., Watcher], tmp_path: Path
) -> None:
    path = tmp_path / "notes"
    watcher = watching("shell")
    flags = ("--service=shell", "--port=9000", "--address=10.9.8.7", "--drain=3s")
    agent = run(*flags, "-w", "json", *shell_service(path))
    instance = await_status(client, "shell", Status.UP)
    assert (instance.address, instance.port) == ("10.9.8.7", 9000)
    until(lambda: "started" in notes(path), "the application is running")
    signaled_at = time.time()
    agent.send(signal.SIGINT)
    watcher.when("deregistered")
    assert agent.process.poll() is None, "the instance is deregistered before the agent exits"
    assert agent.wait() == 130, "sh was terminated by the forwarded SIGINT"
    assert time.time() - signaled_at >= 3.0, "a watch without a subscriber ID cannot acknowledge"
    assert agent.output() == "hello from the shell\n"
    assert '"msg": "received SIGINT; deregistering"' in agent.log()


def test_second_signal_skips_the_drain_and_third_kills(
    run: Run, client: Client, watching: Callable[..., Watcher], tmp_path: Path
) -> None:
    watching("stubborn")
    flags = ("--service=stubborn", "--port=9001", "--drain=30s")
    script = f"trap 'echo got >> {tmp_path}/got' TERM; echo up; while :; do sleep 0.05; done"
    agent = run(*flags, "--", "sh", "-c", script)
    await_status(client, "stubborn", Status.UP)
    until(lambda: agent.output() == "up\n", "the trap is installed")
    agent.send(signal.SIGTERM)
    until(lambda: "not all clients acknowledged" in agent.log(), "the agent is draining")
    assert not (tmp_path / "got").exists()
    agent.send(signal.SIGTERM)
    until(lambda: (tmp_path / "got").exists(), "the signal is forwarded")
    agent.send(signal.SIGTERM)
    assert agent.wait() == 137


def test_application_is_killed_after_the_stop_timeout(run: Run, client: Client) -> None:
    flags = ("--service=deaf", "--port=9002", "--drain=0s", "--stop-timeout=300ms")
    agent = run(*flags, "--", "sh", "-c", "trap '' TERM; echo up; while :; do sleep 0.05; done")
    await_status(client, "deaf", Status.UP)
    until(lambda: agent.output() == "up\n", "the application ignores the signal")
    assert agent.stop() == 137
    assert "has not exited within 0.3 s; killing it" in agent.log()


def test_exited_application_is_deregistered_immediately(
    run: Run, client: Client, watching: Callable[..., Watcher], tmp_path: Path
) -> None:
    watcher = watching("short")

    def ended(exit_command: str) -> Agent:
        """Returns an agent whose application ran the given exit command after registration."""
        trigger = tmp_path / exit_command.partition(" ")[0]
        script = f"while ! test -e {trigger}; do sleep 0.05; done; {exit_command}"
        agent = run("--service=short", "--port=9003", "--", "sh", "-c", script)
        await_status(client, "short", Status.UP)
        trigger.touch()
        return agent

    assert ended("exit 3").wait() == 3
    assert watcher.reason("deregistered") == "sh exited with code 3"
    agent = ended("kill -9 $$")
    assert agent.wait() == 137
    assert "sh was killed by SIGKILL" in agent.log()
    assert not found(client, "short")


def test_instance_status_tracks_check_failure_and_recovery(
    run: Run, client: Client, port: int, tmp_path: Path
) -> None:
    path = tmp_path / "notes"
    state = tmp_path / "notes.state"
    pace = ("--check-interval=300ms", "--unhealthy-after=2", "--healthy-after=2")
    checks = ("--check=/", f"--check=tcp://127.0.0.1:{port}", "--check=cmd:true")
    agent = run("--service=flaky", f"--port={port}", *pace, *checks, *python_service(port, path))
    await_status(client, "flaky", Status.UP)
    everything = {"cmd": Status.UP, "http": Status.UP, "tcp": Status.UP}
    until(lambda: results(client, "flaky") == everything, "all check results are reported")
    state.write_text("503")
    why = ("check_failed", "http: HTTP 503 Service Unavailable")
    until(
        lambda: [each.reason for each in found(client, "flaky")] == [why], "the reason is reported"
    )
    instance = await_status(client, "flaky", Status.DOWN)
    assert not instance.silent
    state.write_text("429")
    await_status(client, "flaky", Status.DEGRADED)
    state.write_text("200")
    await_status(client, "flaky", Status.UP)
    assert agent.stop() == 0


def test_check_that_never_passes_reports_the_reason(
    run: Run, client: Client, port: int, tmp_path: Path
) -> None:
    path = tmp_path / "notes"
    (tmp_path / "notes.state").write_text("404")
    flags = ("--service=lost", "--id=lost-1", f"--port={port}", "--check=/healthz", "--check=tcp")
    agent = run(*flags, *python_service(port, path))
    until(
        lambda: (
            [each.reason.text for each in found(client, "lost")] == ["http: HTTP 404 Not Found"]
        ),
        "the reason is reported",
    )
    assert results(client, "lost")["http"] is Status.STARTING
    explanation = client.registry.explain("lost", "lost-1")
    assert explanation.verdict.endswith("it is STARTING (check: http: STARTING HTTP 404 Not Found)")
    line = "lost-1 is STARTING: check http: HTTP 404 Not Found"
    until(lambda: line in agent.log(), "the agent logs the member's response")
    (tmp_path / "notes.state").write_text("200")
    await_status(client, "lost", Status.UP)
    assert agent.stop() == 0


def test_other_signals_are_forwarded(run: Run, client: Client) -> None:
    script = "trap 'echo HUP' HUP; trap 'exit 0' TERM; echo up; while :; do sleep 0.1; done"
    agent = run("--service=hup", "--port=9006", "--", "sh", "-c", script)
    await_status(client, "hup", Status.UP)
    until(lambda: agent.output() == "up\n", "the traps are installed")
    agent.send(signal.SIGHUP)
    until(lambda: agent.output() == "up\nHUP\n", "SIGHUP arrived")
    assert agent.process.poll() is None
    assert agent.stop() == 0


def test_registers_an_external_service_without_a_command(run: Run, client: Client) -> None:
    agent = run("--service=db", "--port=5432", "--address=10.0.1.9", "--ttl=3s")
    await_status(client, "db", Status.UP)
    time.sleep(4.5)  # longer than the TTL, so heartbeats are required
    assert found(client, "db")[0].status is Status.UP
    assert agent.stop() == 0
    assert not found(client, "db")


@pytest.mark.parametrize("stop_with_agent", [True, False])
def test_stop_with_agent_controls_whether_the_application_survives(
    run: Run, client: Client, tmp_path: Path, stop_with_agent: bool
) -> None:
    service = "along" if stop_with_agent else "alone"
    flag = "--stop-with-agent" if stop_with_agent else "--no-stop-with-agent"
    pid_file = tmp_path / "pid"
    script = f"echo $$ > {pid_file}; exec sleep 60"
    times = ("--ttl=1s", "--grace=1s")
    agent = run(f"--service={service}", "--port=9004", *times, flag, "--", "sh", "-c", script)
    await_status(client, service, Status.UP)
    until(lambda: pid_file.exists() and pid_file.read_text().strip(), "the application is running")
    pid = int(pid_file.read_text())
    agent.send(signal.SIGKILL)
    agent.wait()
    if stop_with_agent:
        until(lambda: not is_alive(pid), "the application exits with its agent", timeout_s=5.0)
    until(lambda: not found(client, service), "the instance expires", timeout_s=10.0)
    if not stop_with_agent:
        assert is_alive(pid)
        os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("rounds", [1, pytest.param(3, marks=pytest.mark.nightly)])
def test_killed_agent_goes_down_after_ttl_and_expires_after_grace(
    run: Run, client: Client, watching: Callable[..., Watcher], rounds: int
) -> None:
    """The instance is DOWN within 1 s after the TTL, and removed within 1 s after the grace period.

    The last heartbeat is the registration or comes shortly after it.
    """
    ttl_s, grace_s, late_s = 2, 3, within_s(1)
    watcher = watching("crash")
    times = (f"--ttl={ttl_s}s", f"--grace={grace_s}s")
    for round_ in range(rounds):
        watcher.received.clear()
        began = time.time()
        agent = run("--service=crash", f"--port={9100 + round_}", *times, "--", "sleep", "60")
        await_status(client, "crash", Status.UP)
        time.sleep(0.3 * round_)
        agent.send(signal.SIGKILL)
        agent.wait()
        killed = time.time()
        down, gone = watcher.when("unhealthy"), watcher.when("expired")
        print(
            f"\n  killed -9: DOWN after {down - killed:.2f} s, gone after {gone - killed:.2f} s"
            f" (TTL {ttl_s} s, grace {grace_s} s, a heartbeat every {ttl_s / 3:.2f} s)"
        )
        assert began + ttl_s <= down <= killed + ttl_s + late_s
        # Not measured from `down`, which may have been delivered late on a busy host.
        assert began + ttl_s + grace_s <= gone <= killed + ttl_s + grace_s + late_s


def test_agent_survives_a_cluster_outage(
    run: Run, cluster: Cluster, client: Client, port: int, tmp_path: Path
) -> None:
    path = tmp_path / "notes"
    (server,) = cluster.servers
    flags = ("--service=steady", f"--port={port}", "--ttl=1s", "--grace=1s", "--check=tcp")
    agent = run(*flags, *python_service(port, path, 4))
    first = await_status(client, "steady", Status.UP)
    server.kill()
    until(lambda: "is unavailable for" in agent.log(), "the agent detects the outage")
    server.start()
    until(lambda: "is available again for" in agent.log(), "the agent reconnects", timeout_s=30.0)
    assert await_status(client, "steady", Status.UP).id == first.id
    # An instance that is deleted externally is registered again unchanged.
    client.delete(f"/kvstore/services/default/steady/{first.id}")
    until(lambda: "registered default/steady" in agent.log().partition("again")[2], "again")
    await_status(client, "steady", Status.UP)
    server.kill()
    try:
        signaled_at = time.monotonic()
        assert agent.stop() == 4, "the application stops cleanly even without a cluster"
        assert time.monotonic() - signaled_at < within_s(9)
        assert "cannot deregister" in agent.log()
        assert "SIGTERM" in notes(path)
    finally:
        server.start()


def test_agent_can_start_before_the_cluster(
    run: Run, cluster: Cluster, client: Client, tmp_path: Path
) -> None:
    (server,) = cluster.servers
    server.kill()
    agent = run("--service=early", "--port=9005", *shell_service(tmp_path / "notes"))
    until(
        lambda: "started" in notes(tmp_path / "notes"), "the application starts without the cluster"
    )
    until(lambda: "is unavailable for" in agent.log(), "the agent logs the outage")
    server.start()
    await_status(client, "early", Status.UP)
    assert agent.stop() == 7


def test_runs_several_services_from_a_config_file(run: Run, client: Client, tmp_path: Path) -> None:
    ports = free_ports(2)
    file = tmp_path / "services.yaml"
    service = tmp_path / "service.py"
    service.write_text(PYTHON_SERVICE)
    file.write_text(
        f"""
stop_timeout: 5s
services:
  - service: one
    port: {ports[0]}
    ttl: 2s
    drain: 0s
    command: [{sys.executable}, -S, {service}, "{ports[0]}", {tmp_path}/one, "0"]
    checks:
      - http: /healthz
        interval: 200ms
  - service: two
    ports: {{http: {ports[1]}, admin: 9100}}
    tags: [a, b]
    meta: {{team: pay}}
    drain: 0s
    command: [{sys.executable}, -S, {service}, "{ports[1]}", {tmp_path}/two, "0"]
    checks:
      - tcp:
        name: open
        interval: 200ms
  - service: elsewhere
    port: 1
    address: 10.0.0.7
    drain: 0s
"""
    )
    agent = run(f"--config={file}")
    for name in ("one", "two", "elsewhere"):
        await_status(client, name, Status.UP)
    assert found(client, "two")[0].ports == {"http": ports[1], "admin": 9100}
    assert found(client, "two")[0].check_results[0].name == "open"
    assert agent.stop() == 0
    for name in ("one", "two", "elsewhere"):
        assert not found(client, name)
    assert notes(tmp_path / "one").keys() >= {"started", "SIGTERM"}
    assert notes(tmp_path / "two").keys() >= {"started", "SIGTERM"}


def test_one_exiting_application_stops_the_others(run: Run, client: Client, tmp_path: Path) -> None:
    file = tmp_path / "services.yaml"
    file.write_text(
        """
services:
  - {service: left, port: 1, drain: 0s, command: [sh, -c, "sleep 1; exit 9"]}
  - {service: right, port: 2, drain: 0s, command: [sh, -c, "trap 'exit 0' TERM; sleep 60 & wait"]}
"""
    )
    agent = run(f"--config={file}")
    assert agent.wait() == 9
    assert not found(client, "left")
    assert not found(client, "right")
    assert "forwarding SIGTERM to sh" in agent.log()


def test_exited_application_is_restarted(run: Run, client: Client, tmp_path: Path) -> None:
    once = f"test -e {tmp_path}/ended && exec sleep 60; sleep 1; touch {tmp_path}/ended; exit 9"
    file = tmp_path / "services.yaml"
    file.write_text(
        f"""
restart: true
services:
  - {{service: left, port: 1, drain: 0s, command: [sh, -c, "{once}"]}}
  - {{service: right, port: 2, drain: 0s, command: [sleep, "60"]}}
"""
    )
    agent = run(f"--config={file}")
    until(lambda: "sh exited with code 9; restarting" in agent.log(), "the application exits")
    until(lambda: "program: sh was restarted" in agent.log(), "the application is restarted")
    await_status(client, "left", Status.UP)
    await_status(client, "right", Status.UP)
    assert agent.stop() == 143
    assert agent.log().count("started sleep") == 1


@pytest.mark.parametrize(
    ("flags", "code", "words"),
    [
        ((), 2, "no service specified"),
        (("--service=a",), 2, "--port is required"),
        (("--service=A", "--port=1"), 2, "--service: invalid name 'A'"),
        (("--service=a", "--port=0"), 2, "--port: invalid port 0"),
        (("--service=a", "--port=1", "--ttl=0"), 2, "--ttl: 0 is too short"),
        (("--service=a", "--port=1", "--ttl=1500ms"), 2, "not a whole number of seconds"),
        (("--service=a", "--port=1", "--check=nfs://x"), 2, "--check: invalid check 'nfs://x'"),
        (("--service=a", "--port=1", "--check=tcp://x"), 2, "--check: check 'tcp': 'x' is not"),
        (("--service=a", "--port=1", "--meta=x"), 2, "--meta: 'x' is not key=value"),
        (("--service=a", "--port=1", "--nosuch"), 2, "No such option"),
        (("--config=/nowhere.yaml",), 2, "/nowhere.yaml: No such file or directory"),
        (("--service=a", "--port=1", "--", "/nowhere/x"), 127, "no such file"),
        (("--service=a", "--port=1", "--", "/etc/passwd"), 126, "it is not executable"),
        (("--service=a", "--port=1", "--namespace=nosuch", "--", "sleep", "60"), 125, "nosuch"),
    ],
)
def test_invalid_arguments_are_reported(
    run: Run, flags: tuple[str, ...], code: int, words: str
) -> None:
    agent = run(*flags)
    assert agent.wait() == code
    assert words in agent.log()


@pytest.mark.fresh
def test_registers_an_application_without_the_extensions(
    run: Run, client: Client, port: int, tmp_path: Path
) -> None:
    """`python -m` finds the copy of the package in each agent's working directory."""
    for number in range(2):
        package = tmp_path / f"agent{number}" / "kvstore"
        # An editable installation would supply the directory if it were missing.
        (package / "extensions").mkdir(parents=True)
        (package / "extensions" / "__init__.py").touch()
        for each in Path(kvstore.__file__).parent.iterdir():
            if each.name != "extensions":
                (package / each.name).symlink_to(each)
    agent = run("--service=bare", f"--port={port}", "--drain=0s", "--", "sleep", "600")
    (tmp_path / "mesh.yaml").write_text("services: [{service: a, port: 80, mesh: {}}]")
    meshed = run(f"--config={tmp_path / 'mesh.yaml'}")
    assert meshed.wait() == AgentExit.USAGE
    assert "services[0].mesh: unknown field" in meshed.log()
    until(lambda: found(client, "bare"), "the registration")
    assert agent.stop() == 128 + signal.SIGTERM
    assert not found(client, "bare")
