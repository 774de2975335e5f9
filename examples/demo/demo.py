"""Service discovery demo: one service in three languages survives the crash of an instance.

    make setup && examples/demo/run

Starts a three-member cluster on loopback (or uses --endpoints), an agent for each application, and
a client. Prints each step, and stops all its processes on exit.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NoReturn

import dns.message
import dns.query

from examples.demo.call import Traffic
from kvstore.client import Client
from kvstore.client.registry import Health, Selection

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
SERVICE = "greeting"
TTL_S, GRACE_S = 2, 8
WAIT_S = 30.0


def show(text: str = "") -> None:
    print(text, flush=True)


def title(text: str) -> None:
    show(f"\n── {text}")


def fail(text: str) -> NoReturn:
    raise SystemExit(f"the demo failed: {text}")


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def wait_until(what: str, done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_S
    while not done():
        if time.monotonic() > deadline:
            fail(f"timed out after {WAIT_S:g} s waiting for {what}")
        time.sleep(0.1)


class Demo:
    """Manages the demo's processes and runs `kvstore` commands."""

    def __init__(self, directory: Path, stack: contextlib.ExitStack) -> None:
        self.directory = directory
        self.endpoints = ""
        self.dns: tuple[str, int] | None = None
        self._stack = stack
        self._environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        self.agents: dict[str, subprocess.Popen[bytes]] = {}

    def spawn(self, name: str, *command: str) -> subprocess.Popen[bytes]:
        """Starts `kvstore …` with its output in a log file, and stops it when the demo exits."""
        log = self._stack.enter_context((self.directory / f"{name}.log").open("ab"))
        process = subprocess.Popen(
            [sys.executable, "-m", "kvstore.cli.main", *command],
            stdout=log,
            stderr=subprocess.STDOUT,
            stdin=subprocess.DEVNULL,
            cwd=self.directory,
            env=self._environment,
            # Keep Ctrl-C from reaching the children, so that the demo can stop them in order.
            start_new_session=True,
        )
        self._stack.callback(stop_process, process)
        return process

    def kvstore(self, *arguments: str) -> str:
        """Runs a `kvstore` command and prints it with its output."""
        show(f"$ kvstore {shlex.join(arguments)}")
        done = subprocess.run(
            [sys.executable, "-m", "kvstore.cli.main", f"--endpoints={self.endpoints}", *arguments],
            capture_output=True,
            text=True,
            env=self._environment,
            check=False,
        )
        for line in (done.stdout + done.stderr).splitlines():
            show(f"  {line}")
        return done.stdout

    def start_cluster(self, base_port: int | None) -> None:
        """Starts three members with DNS enabled."""
        more = [] if base_port is None else [f"--base-port={base_port}"]
        data = self.directory / "data"
        process = self.spawn("cluster", "local", "--nodes=3", "--dns", f"--data={data}", *more)
        log = self.directory / "cluster.log"

        def ready() -> bool:
            if process.poll() is not None:
                fail(f"the cluster did not start:\n{log.read_text()}")
            return "Ctrl-C" in log.read_text()

        wait_until("the cluster to start", ready)
        text = log.read_text()
        endpoints = re.search(r"endpoints +(\S+)", text)
        dns_at = re.search(r"dns +([\d.]+):(\d+)", text)
        assert endpoints is not None, text
        assert dns_at is not None, text
        self.endpoints = endpoints[1]
        self.dns = (dns_at[1], int(dns_at[2]))

    def start_agent(self, name: str, *application: str) -> None:
        """Starts an application under `kvstore agent run`, replacing PORT with a free port."""
        port = str(free_port())
        flags = [
            *("--service", SERVICE, "--id", name, "--port", port, "--check", "/"),
            *("--check-interval", "1s", "--ttl", f"{TTL_S}s", "--grace", f"{GRACE_S}s"),
            *("--drain", "2s"),
        ]
        command = [each.replace("PORT", port) for each in application]
        display_command = [each.replace(str(HERE) + "/", "") for each in command]
        show(f"$ kvstore agent run {shlex.join(flags)} -- {shlex.join(display_command)} &")
        self.agents[name] = self.spawn(
            name, "agent", "run", f"--endpoints={self.endpoints}", *flags, "--", *command
        )

    def look_up(self) -> list[str]:
        """Looks up the service's SRV records in DNS."""
        if self.dns is None:
            return []
        host, port = self.dns
        name = f"{SERVICE}.default.svc.kv.local"
        show(f"$ dig +short @{host} -p {port} {name} SRV")
        query = dns.message.make_query(name, "SRV")
        response, _ = dns.query.udp_with_fallback(query, host, timeout=5, port=port)
        found = [str(each) for rrset in response.answer for each in rrset]
        for line in found or ["(no records)"]:
            show(f"  {line}")
        return found


def stop_process(process: subprocess.Popen[bytes]) -> None:
    """Terminates a process, and kills it if it does not exit in time."""
    if process.poll() is None:
        process.terminate()
        try:
            process.wait(WAIT_S)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def run_steps(demo: Demo, *, quick: bool) -> None:
    """Runs the steps of the demo."""
    title("Three applications, each started and registered by an agent")
    python = ("python", sys.executable, str(HERE / "greet.py"), "PORT")
    demo.start_agent(*python)
    demo.start_agent("perl", "perl", str(HERE / "greet.pl"), "PORT")
    demo.start_agent("shell", "perl", str(HERE / "inetd.pl"), "PORT", "sh", str(HERE / "greet.sh"))
    with Client(demo.endpoints) as client, client.registry.resolver(SERVICE) as resolver:

        def present() -> set[str]:
            return {each.id for each in client.registry.get_instances(SERVICE)}

        wait_until("the three applications to register", lambda: len(present()) == 3)
        demo.kvstore("service", "get", SERVICE)
        title("DNS service discovery")
        demo.look_up()

        title("Client-side load balancing with the Python client, 20 requests per second")
        resolver.wait_ready(WAIT_S)
        traffic = Traffic(resolver)
        traffic.start()
        watch_traffic(traffic, 2)

        title("kill -9 of the Python application's agent, which also kills the application")
        demo.agents["python"].kill()
        demo.agents["python"].wait()
        watch_traffic(traffic, TTL_S + 1)
        wait_until("the failure to be detected", lambda: "python" not in present())
        demo.kvstore("service", "get", SERVICE)
        demo.look_up()
        if not quick:
            wait_until("the instance to be removed", lambda: "python" not in every_id(client))

        title("The Python application is restarted")
        demo.start_agent(*python)
        wait_until("the instance to register again", lambda: "python" in present())
        watch_traffic(traffic, 2)

        title("SIGTERM to the Perl application's agent: it deregisters before stopping")
        demo.agents["perl"].terminate()
        watch_traffic(traffic, 2)
        demo.look_up()
        traffic.stop()

    title("Service history")
    demo.kvstore("service", "history", SERVICE)
    show(f"\n{traffic.calls} calls, {traffic.failed} failed")


def every_id(client: Client) -> set[str]:
    """Returns the IDs of all instances, including those that are DOWN."""
    all_instances = Selection(health=Health.ALL)
    return {each.id for each in client.registry.get_instances(SERVICE, selection=all_instances)}


def watch_traffic(traffic: Traffic, seconds: int) -> None:
    """Prints the responses per instance once per second."""
    traffic.report()  # discard earlier counts
    for _ in range(seconds):
        time.sleep(1)
        show(f"  {time.strftime('%H:%M:%S')}  {traffic.report()}")


@contextlib.contextmanager
def working_directory(requested: Path | None) -> Iterator[Path]:
    """Yields the directory for data and logs: `requested`, or a temporary one."""
    if requested is not None:
        requested.mkdir(parents=True, exist_ok=True)
        yield requested
        return
    directory = Path(tempfile.mkdtemp(prefix="kvstore-demo-"))
    try:
        yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--endpoints", help="use this cluster instead of starting one")
    parser.add_argument(
        "--dns", metavar="HOST:PORT", help="DNS address of the cluster given by --endpoints"
    )
    parser.add_argument("--base-port", type=int, help="first port of the cluster")
    parser.add_argument("--directory", type=Path, help="keep data and logs in this directory")
    parser.add_argument("--quick", action="store_true", help="skip the wait for the grace period")
    options = parser.parse_args()
    if shutil.which("perl") is None:
        sys.exit("the demo requires perl")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with working_directory(options.directory) as directory:
        try:
            with contextlib.ExitStack() as stack:
                run(Demo(directory.resolve(), stack), options)
        except KeyboardInterrupt:
            show("interrupted")
        show("all processes have been stopped")


def run(demo: Demo, options: argparse.Namespace) -> None:
    """Starts or connects to the cluster, then runs the demo."""
    title("A local three-member cluster")
    if options.endpoints:
        demo.endpoints = options.endpoints
        if options.dns:
            host, _, port = options.dns.rpartition(":")
            demo.dns = (host, int(port))
    else:
        demo.start_cluster(options.base_port)
    show(f"endpoints {demo.endpoints}")
    run_steps(demo, quick=options.quick)


if __name__ == "__main__":
    main()
