"""Replaces a Consul with ACLs and two hosts, with the commands of migrate-from-consul-or-eureka.md.

The first attempt fails and is rolled back. Clients run on both hosts throughout. A third set stays
on Consul's server, and a second lock ignores step 7: they must fail each check that the others
pass. Run with `-s` to see the measurements, and with KVSTORE_QUIET_MACHINE=1 for strict limits.
"""

from __future__ import annotations

import json
import math
import re
import shlex
import signal
import socket
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support.builds import ROOT, environment
from tests.support.consul.clients import EMPTY, KEY, SERVICE, UNREACHABLE, Clients, Request, send
from tests.support.consul.hashicorp import Tool
from tests.support.consul.real import (
    ANONYMOUS,
    MANAGEMENT_TOKEN,
    RealConsul,
    real_consul,
    with_acls,
)
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.third_party import cached_go_build, kill_the_leader, started
from tests.support.time_limits import until, within_s
from tests.support.tools import require

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(1_800)]

TOKENS = 1_000
LATE_S = 5
PROMETHEUS_RETRY_S = 15
"""Prometheus sends no request for this long after its connection has broken."""
SERVICES = ("web", "cache-1", "cache-2")
"""`web` registers through the API on both hosts. Each cache is in the files of one host."""
GOSSIP = {"probe_interval": "1s", "probe_timeout": "500ms", "suspicion_mult": 4}
"""Consul's defaults. In development mode, it declares an agent failed within a second."""
LOOKUPS = 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'
APPLICATION = """
    service_prefix "" { policy = "write" } node_prefix "" { policy = "read" }
    agent_prefix "" { policy = "read" } session_prefix "" { policy = "write" }
    key_prefix "config/" { policy = "write" } key_prefix "locks/" { policy = "write" }
"""


class Procedure(NamedTuple):
    """The code blocks of the page, in order."""

    member_flags: str
    authenticate: str
    preflight: str
    follow: str
    validate: str
    wait_for_port: str
    stop_consul: str
    start_consul: str
    reset_key: str


def read_page() -> Procedure:
    page = (ROOT / "docs/how-to/migrate-from-consul-or-eureka.md").read_text()
    section = page.partition("## From Consul")[2].partition("### Backup jobs")[0]
    blocks = re.findall(r"(?s)```\w+\n(.*?)```", section)
    return Procedure(*(textwrap.dedent(each).strip() for each in blocks))


PAGE = read_page()


class Shell:
    """Runs the page's commands, with its addresses and paths replaced."""

    def __init__(self, directory: Path, replacements: dict[str, str]) -> None:
        self.directory, self.replacements = directory, replacements
        self.variables = environment()
        directory.mkdir()
        (directory / "passwords").write_text("secret\n" * 2)  # the input for any prompts

    def _command(self, text: str, prefix: str = "") -> list[str]:
        for documented, actual in self.replacements.items():
            text = text.replace(documented, actual)
        program = shlex.join((sys.executable, "-m", "kvstore.cli.main"))
        function = f'kvstore() {{ {prefix} {program} "$@" < passwords; }}'
        return ["bash", "-ec", f"cd {shlex.quote(str(self.directory))}; {function}\n{text}"]

    def run(self, text: str, status: int = 0) -> str:
        """Returns the output. Exported variables remain for later commands."""
        done = subprocess.run(
            self._command(f"{text}\nenv -0 > variables"),
            env=self.variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=within_s(60),
        )
        assert done.returncode == status, done.stdout
        if not status:
            exported = (self.directory / "variables").read_text().split("\0")[:-1]
            self.variables = dict(each.split("=", 1) for each in exported)
        return done.stdout

    def start(self, stack: ExitStack, text: str, log: Path) -> subprocess.Popen[str]:
        return stack.enter_context(started(self._command(text, "exec"), log, **self.variables))


class Source:
    """Consul's server."""

    def __init__(self, server: RealConsul) -> None:
        self.server, self.address = server, f"127.0.0.1:{server.http_port}"

    def manage(self, path: str, body: Any, method: str = "PUT") -> Any:
        response = send(self.address, MANAGEMENT_TOKEN, path, body, method)
        assert not response.problem
        return response.body

    def policy(self, name: str, rules: str) -> dict[str, Any]:
        """Creates a policy, and returns the fields of a token that has it."""
        return {
            "Policies": [{"ID": self.manage("acl/policy", {"Name": name, "Rules": rules})["ID"]}]
        }


class Switch(NamedTuple):
    """The times at which Consul's agent was killed, and kvstore's responded and was stopped."""

    killed: float
    responded: float
    ended: float = math.inf


class Host:
    """A host with Consul's client agent, and an application's token."""

    def __init__(self, number: int, source: Source, shell: Shell, stack: ExitStack) -> None:
        self.name, self._shell, self._stack = f"host-{number}", shell, stack
        self.switches: list[Switch] = []
        self._starts = 0
        http, dns, serf = free_ports(3)
        self.address, self._files = f"127.0.0.1:{http}", shell.directory / "consul.d"
        shell.replacements["/etc/consul.d"] = str(self._files)
        shell.replacements["--listen-consul"] = f"--listen-consul={self.address}"
        shell.replacements["--listen-dns"] = f"--listen-dns=127.0.0.1:{dns}"
        rules = f'node "{self.name}" {{ policy = "write" }} service_prefix "" {{ policy = "read" }}'
        self.agent_token = source.manage("acl/token", source.policy(self.name, rules))
        token = source.manage("acl/token", {"Policies": [{"Name": "application"}]})["SecretID"]
        self.clients = Clients(self.address, dns, token, SERVICES)
        self.consul = Tool(
            "consul", shell.directory, CONSUL_HTTP_ADDR=self.address, CONSUL_HTTP_TOKEN=token
        )
        settings = {
            "node_name": self.name,
            "node_meta": {"rack": f"r{number}"},
            "data_dir": str(shell.directory / "data"),
            "bind_addr": f"127.0.0.{number + 1}",
            "disable_update_check": True,
            "retry_join": [f"127.0.0.1:{source.server.serf_port}"],
            "ports": {"http": http, "dns": dns, "serf_lan": serf},
            **with_acls(tokens={"agent": self.agent_token["SecretID"]}),
        }
        self.cache = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=4_096))
        name, port = f"cache-{number}", self.cache.getsockname()[1]
        own = source.manage("acl/token", {"ServiceIdentities": [{"ServiceName": name}]})
        self._files.mkdir()
        (self._files / "agent.json").write_text(json.dumps(settings))
        (self._files / "cache.hcl").write_text(
            f'service {{\n name = "{name}"\n port = {port}\n token = "{own["SecretID"]}"\n'
            f' check {{\n tcp = "127.0.0.1:{port}"\n interval = "2s"\n }}\n}}\n'
        )

    def _log(self, name: str) -> Path:
        self._starts += 1
        return self._shell.directory / f"{self._starts}-{name}.log"

    def start_consul(self) -> None:
        log = self._log("consul")
        started = self.consul.started(log, "agent", f"-config-dir={self._files}")
        agent = self._consul_agent = self._stack.enter_context(started)
        until(
            lambda: agent.poll() is not None or not self.clients.send("agent/self").problem,
            "Consul's agent has joined",
            60,
        )
        if agent.poll() is not None:
            # Consul 1.7.3 has a race at startup. Its service manager would start it again.
            assert "router.(*Manager).getServerList" in log.read_text(), log.read_text()
            self.start_consul()

    def register(self, name: str, **fields: Any) -> str:
        return self.clients.send("agent/service/register", {"Name": name, **fields}).problem

    def validate(self, status: int = 0) -> str:
        return self._shell.run(PAGE.validate, status=status)

    def prepare(self) -> None:
        """Steps 5 and 6."""
        self.validate()
        self.log = self._log("kvstore")
        self.agent = self._shell.start(self._stack, PAGE.wait_for_port, self.log)
        until(lambda: "ready to take over" in self.log.read_text(), "the agent waits", 30)

    def stop_consul(self) -> float:
        """Step 8, without systemd: sends the page's signal, and returns the time."""
        (name,) = re.findall(r"systemctl kill --signal=(\w+) consul", PAGE.stop_consul)
        killed = time.monotonic()
        self._consul_agent.send_signal(signal.Signals[name])
        self._consul_agent.wait()
        return killed

    def switch(self) -> None:
        """Steps 8 and 9."""
        killed = self.stop_consul()
        while (problem := self.clients.send(f"kv/{KEY}").problem) == UNREACHABLE:
            assert self.agent.poll() is None, self.log.read_text()
            time.sleep(0.005)
        assert not problem
        self.switches.append(Switch(killed, time.monotonic()))
        until(lambda: "registered node" in self.log.read_text(), "the agent has registered")

    def roll_back(self) -> None:
        if self.agent.poll() is None:
            self.switches[-1] = self.switches[-1]._replace(ended=time.monotonic())
            self.agent.terminate()
            self.agent.wait(within_s(30))
        self.start_consul()


class Lock:
    """Contenders that run `consul lock`. Each holder also takes a file lock, which reveals a second
    holder at once."""

    def __init__(self, name: str, directory: Path) -> None:
        self._name, self._path = name, directory / f"{name}.holders"
        self._path.touch()
        self._contenders: dict[str, ExitStack] = {}

    def events(self) -> list[str]:
        return self._path.read_text().splitlines()

    def contend(self, host: Host) -> None:
        path = shlex.quote(str(self._path))
        job = f"exec 9>>{path}; flock -n 9 && echo {host.name} >&9 || echo second holder >&9"
        log = self._path.with_suffix(f".{host.name}.log")
        arguments = "lock", f"locks/{self._name}", f"{job}; exec sleep 1800"
        stack = self._contenders[host.name] = ExitStack()
        stack.enter_context(host.consul.started(log, *arguments))

    def acquire(self, host: Host) -> None:
        count = len(self.events())
        self.contend(host)
        until(lambda: len(self.events()) > count, f"{host.name} holds the lock", 30)

    def stop(self, *hosts: Host) -> None:
        for name in [each.name for each in hosts] or reversed(list(self._contenders)):
            self._contenders.pop(name).close()


class Publisher:
    """An application that writes an increasing number to the watched key and service."""

    def __init__(self, host: Host) -> None:
        self._host, self._number = host, 0
        self.changes: list[tuple[str, int, float]] = []
        """The watcher, number and time of each acknowledged change."""

    def publish(self) -> None:
        self._number += 1
        clients, number = self._host.clients, self._number
        for name, write in {
            "key": lambda: clients.send(f"kv/{KEY}", number).problem,
            "service": lambda: self._host.register(SERVICE, Meta={"version": str(number)}),
        }.items():
            if not clients.record(f"{name} writer", write):
                self.changes.append((name, number, time.monotonic()))

    def wait_for(self, *hosts: Host, ahead: int = 1) -> None:
        """Waits until every watcher on these hosts has the number that is `ahead` of the last."""
        number = self._number + ahead
        for host in hosts:
            for name in ("key", "service", "Prometheus"):
                until(
                    lambda: host.clients.delay_s(name, number, 0) < math.inf,  # noqa: B023
                    f"the {name} watcher on {host.name} has {number}",
                    60,
                )

    @contextmanager
    def running(self) -> Iterator[None]:
        stopped = threading.Event()

        def repeat() -> None:
            while not stopped.wait(1):
                self.publish()

        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(repeat)
            try:
                yield
            finally:
                stopped.set()
            result.result()


def failures(clients: Clients, switch: Switch) -> list[Request]:
    """Returns the requests that failed after a switch, other than by finding the port closed."""
    return [
        each
        for each in clients.requests
        if each.problem and switch.killed < each.ended < switch.ended
        if not (each.problem == UNREACHABLE and each.started < switch.responded)
    ]


def delays_s(clients: Clients, switch: Switch, publisher: Publisher) -> dict[str, float]:
    """Returns each watcher's longest delay after a switch, without Prometheus's wait to retry."""
    delays: dict[str, list[float]] = {}
    for name, number, at in publisher.changes:
        if switch.killed < at < switch.ended:
            found = {name: clients.delay_s(name, number, max(at, switch.responded))}
            if name == "service":
                since = max(at, switch.responded + PROMETHEUS_RETRY_S)
                found["Prometheus"] = clients.delay_s("Prometheus", number, since)
            for watcher, delay_s in found.items():
                delays.setdefault(watcher, []).append(delay_s)
    return {watcher: max(each) for watcher, each in delays.items()}


def test_two_hosts_switch_after_a_failed_attempt(tmp_path: Path) -> None:
    cached_go_build("prometheus")
    require("flock")
    cluster = make_cluster(tmp_path / "members", size=3)
    apis, resolvers = ([f"127.0.0.1:{port}" for port in free_ports(3)] for _ in range(2))
    for member, api, resolver in zip(cluster.servers, apis, resolvers, strict=True):
        flags = PAGE.member_flags.replace("0.0.0.0:8500", api).replace("0.0.0.0:8600", resolver)
        member.extra = tuple(flags.split())
    endpoints = "n1.example:2379,n2.example:2379,n3.example:2379"
    # The members share a host here, so they cannot have the default ports.
    ports = f"--consul-endpoints={','.join(apis)} --dns-endpoints={','.join(resolvers)}"

    with ExitStack() as clients, cluster, ExitStack() as old, ExitStack() as stack:
        config = {**with_acls(), "gossip_lan": GOSSIP}
        server = old.enter_context(real_consul(require("consul"), tmp_path / "server", config))
        source = Source(server)
        source.manage(f"acl/token/{ANONYMOUS}", source.policy("lookups", LOOKUPS))
        application = source.policy("application", APPLICATION)
        tokens = [source.manage("acl/token", application) for _ in range(TOKENS)]
        for number in range(1_500):  # so that Consul's index stays ahead of kvstore's revision
            source.manage("kv/counter", number)
        query = {"Name": "nearest-web", "Service": {"Service": "web", "OnlyPassing": True}}
        source.manage("query", query, "POST")
        hosts = one, two = [
            Host(
                number,
                source,
                Shell(tmp_path / f"host-{number}", {endpoints: f"{cluster.endpoints} {ports}"}),
                stack,
            )
            for number in (1, 2)
        ]
        for host in hosts:
            host.start_consul()
            assert not host.register("web", Port=80, Check={"TTL": "1h", "Status": "passing"})
            assert not host.clients.send("agent/check/pass/service:web", {}).problem
        publisher = Publisher(two)
        publisher.publish()
        left_behind = Clients(source.address, server.dns_port, tokens[0]["SecretID"], SERVICES)
        for number, each in enumerate((one.clients, two.clients, left_behind)):
            clients.enter_context(each.running(tmp_path / f"prometheus-{number}.log"))
        lock, careless = Lock("job", tmp_path), Lock("careless", tmp_path)
        stack.callback(lock.stop)
        stack.callback(careless.stop)
        lock.acquire(one)
        lock.contend(two)

        def catalog(address: str) -> set[tuple[str, str, str]]:
            """Returns the healthy instances, with their nodes and the nodes' metadata."""
            return {
                (name, row["Node"]["Node"], row["Node"]["Meta"].get("rack"))
                for name in send(address, "", "catalog/services").body.keys() - {"consul"}
                for row in send(address, "", f"health/service/{name}?passing").body
            }

        for each in (one.clients, two.clients, left_behind):
            until(lambda x=each: not x.problems(), "the clients work with Consul", 30)
        before = catalog(source.address)
        assert len(before) == 5

        # Steps 2 to 4.
        addresses = {endpoints: cluster.endpoints, "consul.example:8500": source.address}
        operator, log = Shell(tmp_path / "operator", addresses), tmp_path / "import.log"
        (operator.directory / "consul-management.token").write_text(MANAGEMENT_TOKEN)
        operator.run(PAGE.authenticate)
        warnings = re.findall(r"(?m)^warning +(\S+ \S+)", operator.run(PAGE.preflight))
        assert {"lock locks/job/.lock", "host host-1", "host host-2"} <= set(warnings)
        importer = operator.start(stack, PAGE.follow, log)
        until(lambda: re.search(r"copied +web/", log.read_text()), "an instance is copied", 600)

        # The first attempt: the agent token of host-1 loses its policy after the validation.
        with publisher.running():
            for host in hosts:
                host.prepare()
            lock.stop()
            two.switch()
            publisher.wait_for(two)
            token_path = f"acl/token/{one.agent_token['AccessorID']}"
            source.manage(token_path, {"Policies": []})
            secret = one.agent_token["SecretID"]
            until(lambda: not send(apis[0], secret, "catalog/nodes").body, "the import follows")
            assert "the agent token lacks node:write" in one.validate(status=125)
            one.stop_consul()
            assert one.agent.wait(within_s(30)) == 125
        publisher.wait_for(two, ahead=0)
        source.manage(token_path, {"Policies": one.agent_token["Policies"]})
        for host in hosts:
            host.roll_back()
        lock.acquire(one)
        lock.contend(two)
        assert not two.register("added-after-rollback")
        before.add(("added-after-rollback", "host-2", "r2"))
        until(lambda: catalog(source.address) == before, "Consul has both hosts again", 60)
        until(lambda: catalog(apis[0]) == before, "both hosts are copied again")
        publisher.publish()
        until(lambda: f"differs   {KEY}" in log.read_text(), "the import reports the written key")
        operator.run(PAGE.reset_key)

        # The second attempt.
        with publisher.running():
            until(lambda: not send(apis[0], MANAGEMENT_TOKEN, f"kv/{KEY}").problem, "it is copied")
            publisher.wait_for(*hosts)
            one.prepare()
            lock.stop()
            index = int(one.clients.send(f"kv/{KEY}").index)
            one.switch()
            careless.acquire(two)
            careless.acquire(one)
            careless.stop()
            revoked = tokens.pop()
            source.manage(f"acl/token/{revoked['AccessorID']}", {}, "DELETE")
            until(
                lambda: send(one.address, revoked["SecretID"], f"kv/{KEY}").problem[:3] == "403",
                "the revocation has arrived",
                LATE_S,
            )
            publisher.wait_for(one)
            two.prepare()
            two.switch()
            lock.acquire(one)
            lock.contend(two)
            publisher.wait_for(*hosts)
            until(lambda: not catalog(source.address), "Consul has noticed the switch", 60)

            # Step 10.
            importer.send_signal(signal.SIGINT)
            assert importer.wait(within_s(30)) == 0 and "migration complete" in log.read_text()
            old.close()
            publisher.wait_for(*hosts)
        kill_the_leader(cluster)  # without writes, which may fail when they are in flight
        with publisher.running():
            publisher.wait_for(*hosts)
            ended = time.monotonic()
            publisher.wait_for(*hosts)

        assert int(one.clients.send(f"kv/{KEY}").index) < index
        assert catalog(one.address) == catalog(two.address) == before
        assert not any(send(one.address, x["SecretID"], f"kv/{KEY}").problem for x in tokens)
        assert send(one.address, "", f"kv/{KEY}").problem.startswith("403")
        assert one.clients.send("kv/other", 1).problem.startswith("403")
        assert lock.events() == ["host-1"] * 3
        lock.stop(one)
        until(lambda: len(lock.events()) > 3, "the contender holds the lock", 30)
        one.cache.close()
        until(lambda: not two.clients.send("health/service/cache-1?passing").body, "a check fails")

    assert lock.events() == ["host-1"] * 3 + ["host-2"]
    assert careless.events() == ["host-2", "second holder"]
    problems: list[object] = []
    for host, attempt in ((two, 0), (one, 0), (two, 1)):
        switch = host.switches[attempt]
        # In the first attempt, the only host of cache-1 is down.
        excused = {("cache-1", EMPTY)} if switch.ended < ended else set()
        switch = switch._replace(ended=min(switch.ended, ended))
        moment_s = switch.responded - switch.killed
        count = sum(switch.killed < x.ended < switch.ended for x in host.clients.requests)
        delays = delays_s(host.clients, switch, publisher)
        print(f"{host.name}: no port for {moment_s:.2f} s; {count} requests; delays {delays}")
        assert len(delays) == 3
        problems += (
            x for x in failures(host.clients, switch) if (x.name, x.problem) not in excused
        )
        problems += (each for each in delays.items() if each[1] > within_s(LATE_S))
        problems += [("no port", moment_s)] if moment_s > within_s(2) else []
    assert not problems

    switch = two.switches[-1]._replace(ended=ended)
    failed = {(each.name, each.problem) for each in failures(left_behind, switch)}
    for name in (*SERVICES, "query", "DNS", "DNS query"):
        assert {(name, EMPTY), (name, UNREACHABLE)} <= failed
    assert list(delays_s(left_behind, switch, publisher).values()) == [math.inf] * 3
