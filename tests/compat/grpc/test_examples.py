"""Builds and runs the examples with the commands in docs/how-to/grpc-clients.md, through failures
of a three-member cluster."""

from __future__ import annotations

import itertools
import re
import shlex
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvstore.client import Client, KvError
from tests.support.builds import ROOT
from tests.support.command import kvstore
from tests.support.servers import Cluster, Server, make_cluster
from tests.support.third_party import build, leader_of, started
from tests.support.time_limits import until, within_s
from tests.support.tools import require

pytestmark = [
    pytest.mark.compat,
    pytest.mark.slow,
    pytest.mark.timeout(1_800),
    pytest.mark.no_pauses("the examples have fixed timeouts and a fixed TTL"),
]

PAGE = ROOT / "docs/how-to/grpc-clients.md"
HEADINGS = {"go": "Go", "node": "Node.js", "java": "Java"}
TOOLS = {"go": ("go", "buf"), "node": ("node", "npm"), "java": ("java", "mvn")}
SERVICE, INSTANCE, KEY = "payment", "payment-1", "/config/payment"
TTL_S = 10


def commands_under(heading: str) -> list[str]:
    """Returns the lines of the first shell block after a heading of the page."""
    section = PAGE.read_text().split(f"# {heading}\n")[1]
    return section.split("```sh\n")[1].split("```")[0].splitlines()


@dataclass
class Example:
    """A running example."""

    process: subprocess.Popen[str]
    log: Path
    members: Sequence[Server]

    @property
    def failovers(self) -> int:
        return len(self.found(r"\S+ failed, trying the next member"))

    @property
    def member(self) -> Server:
        """The member in use. On a busy host, a call can time out before a test causes a fault."""
        return self.members[self.failovers % len(self.members)]

    def found(self, pattern: str) -> list[str]:
        """Returns the lines of the output that start with the pattern."""
        return [line for line in self.log.read_text().splitlines() if re.match(pattern, line)]

    def wait_for(self, pattern: str, count: int = 1) -> None:
        def is_printed() -> bool:
            assert self.process.poll() is None, self.log.read_text()
            return len(self.found(pattern)) >= count

        until(is_printed, f"{pattern!r} in {self.log}")

    def exit_code(self) -> int:
        return self.process.wait(within_s(15))

    def stop(self, number: signal.Signals) -> None:
        self.process.send_signal(number)
        # The JVM reports the signal in its exit code, even after its shutdown hooks have run.
        assert self.exit_code() in (0, 128 + number), self.log.read_text()

    @contextmanager
    def paused(self) -> Iterator[None]:
        self.process.send_signal(signal.SIGSTOP)
        yield
        self.process.send_signal(signal.SIGCONT)


@pytest.fixture(scope="module", params=HEADINGS)
def command(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Builds an example in a copy of the sources, and returns the command that runs it."""
    for tool in TOOLS[request.param]:
        require(tool)
    root = tmp_path_factory.mktemp(request.param)
    outputs = shutil.ignore_patterns("gen", "registry-example", "target", "node_modules")
    for directory in ("protos", f"examples/grpc/{request.param}"):
        shutil.copytree(ROOT / directory, root / directory, ignore=outputs)
    enter, *steps, start = commands_under(HEADINGS[request.param])
    build(root, "bash", "-ec", "\n".join([enter, *steps]))
    # A test run in the background of a shell would otherwise pass on that SIGINT is ignored.
    return ["env", "-C", str(root), "--default-signal=INT", "bash", "-c", f"{enter}; exec {start}"]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with make_cluster(tmp_path, size=3) as members:
        yield members


@contextmanager
def running(
    command: Sequence[str], members: Sequence[Server], log: Path, token: str = ""
) -> Iterator[Example]:
    """Runs an example, which connects to the members in the given order."""
    endpoints = ",".join(member.endpoint for member in members)
    with started(command, log, KVSTORE_ENDPOINTS=endpoints, KVSTORE_TOKEN=token) as process:
        yield Example(process, log, members)


def client_of(members: Sequence[Server]) -> Client:
    return Client(",".join(member.endpoint for member in members))


def all_but(member: Server, cluster: Cluster) -> list[Server]:
    return [each for each in cluster.servers if each is not member]


def make_leader(member: Server, cluster: Cluster) -> None:
    leader = leader_of(cluster)
    if leader is not member:
        with client_of([member]) as successor, client_of([leader]) as client:
            client.move_leader(successor.status().header.member_id)


def own_events(client: Client) -> list[str]:
    """Returns the history of the example's instance, once the member is up to date."""
    client.registry.get_instances(SERVICE, linearizable=True)
    history = client.registry.history(SERVICE, limit=10_000).events
    return [past.event.event for past in history if past.event.instance.id == INSTANCE]


@contextmanager
def steady_changes(client: Client) -> Iterator[None]:
    """Keeps changing the key and the instance "other" for the duration of the block."""
    is_done = threading.Event()

    def change() -> None:
        for number in itertools.count():
            if is_done.wait(0.02):
                return
            # Writes fail during an election. The cluster's history shows which ones were applied.
            with suppress(KvError):
                if number % 5 == 4:
                    client.delete(KEY, timeout=1)
                else:
                    client.put(KEY, str(number), timeout=1)
                client.registry.drain(SERVICE, "other", undo=bool(number % 2), timeout=1)

    with ThreadPoolExecutor(1) as pool:
        changing = pool.submit(change)
        try:
            yield
        finally:
            is_done.set()
        changing.result()


def key_lines(client: Client, first_revision: int, last_revision: int) -> list[str]:
    """Returns what an example must print for the key's changes in a range of revisions."""
    lines = []
    with client.watch(KEY, start_revision=first_revision) as watch:
        for event in itertools.chain.from_iterable(response.events for response in watch):
            change = f"{event.kv.value.decode()} at revision {event.kv.mod_revision}"
            lines.append("key: deleted" if event.is_delete else f"key: {change}")
            if event.kv.mod_revision == last_revision:
                break
    return lines


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["crash", "hang"])
def test_nothing_is_lost_or_repeated_when_the_leader_fails(
    command: list[str], cluster: Cluster, fault: signal.Signals, tmp_path: Path
) -> None:
    with ExitStack() as stack:
        example = stack.enter_context(running(command, cluster.servers, tmp_path / "output"))
        example.wait_for("registered ")
        example.wait_for(rf"routable: \[{INSTANCE}\]")
        leader = example.member
        make_leader(leader, cluster)
        client = stack.enter_context(client_of(all_but(leader, cluster)))
        first = client.put(KEY, "first").header.revision
        example.wait_for("key: first")
        other = client.registry.register(
            SERVICE, id="other", address="127.0.0.1", port=8081, ttl=3_600
        )
        with steady_changes(client):
            example.wait_for("key: ", 10)
            failovers = example.failovers
            leader.signal(fault)
            until(lambda: example.failovers > failovers, "a failover")
            example.wait_for("key: ", len(example.found("key: ")) + 10)
            # A new leader restarts the TTL, so missing heartbeats would show only after this time.
            time.sleep(TTL_S + 3)
        other.deregister()
        last = client.put(KEY, "last").header.revision
        example.wait_for("key: last")
        example.wait_for("service: other deregistered")

        assert example.found("key: ") == key_lines(client, first, last)
        history = [past.event for past in client.registry.history(SERVICE, limit=10_000).events]
        assert example.found("service: other ") == [
            f"service: other {event.event} at revision {event.revision}"
            for event in history
            if event.instance.id == "other"
        ]
        example.stop(signal.SIGTERM)
        assert example.found("routable: ")[-1] == f"routable: [{INSTANCE}]"
        assert example.found("registered ") == [f"registered {INSTANCE}"]
        assert own_events(client) == ["registered", "deregistered"]


@pytest.mark.parametrize("values", [(), ("skipped", "latest")], ids=["unchanged", "changed"])
def test_recovers_from_compaction_and_the_loss_of_its_lease(
    command: list[str], cluster: Cluster, values: Sequence[str], tmp_path: Path
) -> None:
    members = cluster.servers
    with client_of(members) as client, running(command, members, tmp_path / "output") as example:
        client.put(KEY, "first")
        example.wait_for("key: first")
        example.wait_for("registered ")
        with example.paused():
            example.member.kill()
            (instance,) = client.registry.get_instances(SERVICE, linearizable=True)
            client.lease_revoke(instance.lease)
            for value in values:
                client.put(KEY, value)
            client.compact(client.put("/unrelated", "").header.revision)
            for member in all_but(example.member, cluster):
                with client_of([member]) as direct:
                    direct.get(KEY)  # waits until this member has applied the compaction
        example.wait_for("the missed changes were compacted")
        example.wait_for("registered ", 2)
        if values:
            example.wait_for("key: latest")
        client.put(KEY, "last")
        example.wait_for("key: last")
        example.stop(signal.SIGINT)
        printed = [line.split()[1] for line in example.found("key: ")]
        assert printed == ["first", *values[-1:], "last"]
        assert own_events(client) == ["registered", "deregistered"] * 2


def test_leaves_a_member_without_a_leader(
    command: list[str], cluster: Cluster, tmp_path: Path
) -> None:
    with client_of(cluster.servers) as client:
        survivor, *others = cluster.servers
        with running(command, cluster.servers, tmp_path / "output") as example:
            example.wait_for("registered ")
            for member in others:
                member.kill()
            example.wait_for(f"{survivor.endpoint} failed.*no leader")
            others[0].start()
            client.put(KEY, "recovered")
            example.wait_for("key: recovered")
            example.stop(signal.SIGTERM)
        assert own_events(client) == ["registered", "deregistered"]


def test_gives_way_to_a_successor(command: list[str], tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster, client_of(cluster.servers) as client:
        with running(command, cluster.servers, tmp_path / "output") as example:
            example.wait_for("registered ")
            client.registry.register(SERVICE, id=INSTANCE, address="127.0.0.1", port=8081)
            assert example.exit_code() == 1
            assert example.found(".*another process has registered this ID")
        assert [each.port for each in client.registry.get_instances(SERVICE)] == [8081]


def test_sends_the_token(command: list[str], tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster:
        as_root = (f"--endpoints={cluster.endpoints}", "--user=root:secret")
        kvstore(as_root[0], "user", "add", "root:secret")
        kvstore(as_root[0], "auth", "enable")
        steps = commands_under("Authentication and TLS")
        *_, token = (kvstore(*as_root, *shlex.split(step)[1:]).strip() for step in steps)

        with running(command, cluster.servers, tmp_path / "denied", "wrong") as example:
            assert example.exit_code() == 1
            assert example.found(".*invalid auth token")
        with running(command, cluster.servers, tmp_path / "output", token) as example:
            example.wait_for(rf"routable: \[{INSTANCE}\]")
            for step in commands_under("Watch it work"):
                kvstore(*as_root, *shlex.split(step)[1:])
            example.wait_for("key: fast")
            example.wait_for(f"service: {INSTANCE} drained")
            kvstore(*as_root, "role", "revoke-permission", "payment", KEY)
            assert example.exit_code() == 1
            assert example.found(".*permission denied")
        assert "deregistered" in kvstore(*as_root, "service", "history", SERVICE)


def test_every_example_is_covered() -> None:
    languages = {path.name for path in (ROOT / "examples/grpc").iterdir() if path.is_dir()}
    assert languages == HEADINGS.keys()
