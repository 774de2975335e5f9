"""A forked child works or gets an error that names the remedy, and its parent is unaffected.

Each test runs a script in a new interpreter, because gRPC's state belongs to the whole process.
"""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.process.client_cluster import Cluster, cluster_fixture
from tests.support.builds import environment

pytestmark = pytest.mark.process
cluster = cluster_fixture(1)

TIMES = pytest.mark.parametrize("times", [3, pytest.param(100, marks=pytest.mark.nightly)])

PRELUDE = """
import asyncio, contextlib, gc, os, signal, sys, threading, time, traceback
from kvstore.client import AsyncClient, Client, ClientClosedError, forks

ENDPOINT, TIMES = sys.argv[1], int(sys.argv[2])
NAME = f"fork-{os.getpid()}"
forks.FORK_WAIT_S = 30  # the server may be slow

def fork(work, *, normal_exit=False):
    child = os.fork()
    if child == 0:
        signal.alarm(40)
        try:
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        sys.exit() if normal_exit else os._exit(0)
    return child

def succeeds(child):
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code == 0, f"the child exited with {code}"

@contextlib.contextmanager
def raises(text):
    try:
        yield
    except ClientClosedError as error:
        assert text in str(error), error
    else:
        raise AssertionError(f"no error with {text!r}")

def use_client():
    key = f"child/{os.getpid()}"
    with Client(ENDPOINT) as own, own.watch(key) as watch, own.lease(60) as lease:
        own.put(key, "v", lease=lease.id)
        assert watch.get(30)

async def use_async_client():
    key = f"child/{os.getpid()}"
    async with AsyncClient(ENDPOINT) as own, own.watch(key) as watch, own.lease(60) as lease:
        await own.put(key, "v", lease=lease.id)
        assert await watch.get(30)

def use_both_clients():
    use_client()
    asyncio.run(use_async_client())

def sockets():
    links = set()
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            links.add(os.readlink(f"/proc/self/fd/{name}"))
    return {each for each in links if each.startswith("socket:")}
"""

OPEN_EVERYTHING = """
client = Client(ENDPOINT)
watch, lease = client.watch(NAME), client.lease(60)
lock = client.lock(f"lock/{NAME}").acquire()
tree = client.tree_cache(NAME).start()
registration = client.registry.register(NAME, address="127.0.0.1", port=1, ttl=60)
resolver = client.registry.resolver(NAME).wait_ready(30)
channel = resolver.channel()
connections = sockets()

def check_parent():
    revision = client.put(NAME, "last").header.revision
    assert tree.wait_for(lambda _: tree.revision >= revision, 30)
    assert lease.refresh() > 0 and lock.held and client.get(lock.key)
    assert len(client.registry.get_instances(NAME).instances) == 1
    registration.deregister()
    while resolver.instances():
        time.sleep(0.01)
    assert sockets() == connections
    events = watch.events()
    for version in range(1, client.get(NAME).version + 1):
        assert next(events).kv.version == version
"""


def run(cluster: Cluster, script: str, times: int = 1, *, first: str = "", **variables: str) -> str:
    """Runs a script after `first` and the prelude. Returns its standard error."""
    result = subprocess.run(
        [sys.executable, "-c", first + PRELUDE + script, cluster.endpoints[0], str(times)],
        env=environment(**variables),
        capture_output=True,
        text=True,
        timeout=110,
    )
    assert result.returncode == 0, result.stderr
    assert "Traceback" not in result.stderr, result.stderr
    return result.stderr


@TIMES
@pytest.mark.parametrize("use", ["use_client()", "asyncio.run(use_async_client())"])
def test_child_works_after_parent_closed_its_client(cluster: Cluster, use: str, times: int) -> None:
    script = f"""
for _ in range(TIMES):
    {use}
    succeeds(fork(use_both_clients))
"""
    run(cluster, script, times)


@TIMES
@pytest.mark.parametrize("threads", [0, 3], ids=["idle", "busy"])
def test_child_works_while_parent_uses_a_client(cluster: Cluster, threads: int, times: int) -> None:
    script = f"""
stop = threading.Event()

def write():
    while not stop.wait(0.005):
        client.put(NAME, "v")

writers = [threading.Thread(target=write, daemon=True) for _ in range({threads})]
for each in writers:
    each.start()
for _ in range(TIMES):
    succeeds(fork(use_both_clients))
stop.set()
for each in writers:
    each.join()
check_parent()
"""
    assert "skipping fork() handlers" not in run(cluster, OPEN_EVERYTHING + script, times)


@TIMES
def test_child_closes_and_collects_inherited_objects(cluster: Cluster, times: int) -> None:
    script = """
def clean_up():
    global client, watch, lease, lock, tree, registration, resolver, channel
    for use in (
        lambda: client.get("k"), watch.get, lease.revoke, lock.release, tree.items, resolver.pick,
        lambda: registration.set_status(registration.instance.status), registration.deregister,
        lambda: channel.unary_unary("/a/B")(b""), lambda: client.lock("other").acquire(),
        lambda: client.registry.register(NAME, address="127.0.0.1", port=2),
    ):
        with raises("create a new client after a fork"):
            use()
    for end in (
        watch.cancel, lease.release, tree.close, registration.close, channel.close, resolver.close,
        client.close,
    ):
        end()
    del client, watch, lease, lock, tree, registration, resolver, channel, use, end
    gc.collect()
    use_client()

for number in range(TIMES):
    succeeds(fork(clean_up if number % 2 else lambda: None, normal_exit=True))
check_parent()
"""
    run(cluster, OPEN_EVERYTHING + script, times)


def test_child_does_not_inherit_held_locks(cluster: Cluster) -> None:
    script = """
from kvstore.client.registry import Bulkhead
bulkhead, held, forked = Bulkhead(1), threading.Event(), threading.Event()

def hold():
    with bulkhead._lock, client._connection.lock, watch._changed, registration._calls:
        held.set()
        forked.wait()

def work():
    with bulkhead.permit():
        pass
    for use in (
        lambda: next(watch.events()),
        lambda: registration.set_status(registration.instance.status),
        lambda: client.registry.register(NAME, address="127.0.0.1", port=2),
    ):
        with raises("create a new client after a fork"):
            use()

forks.FORK_WAIT_S = 0.01  # a heartbeat may be waiting for one of the locks
threading.Thread(target=hold).start()
held.wait()
child = fork(work)
forked.set()
succeeds(child)
"""
    run(cluster, OPEN_EVERYTHING + script)


@TIMES
def test_fork_while_an_async_client_is_open(cluster: Cluster, times: int) -> None:
    script = """
def work():
    use_client()
    with raises("close every AsyncClient"):
        asyncio.run(use_async_client())

async def main():
    async with AsyncClient(ENDPOINT) as client, client.watch(NAME) as watch:
        connections = sockets()
        for _ in range(TIMES):
            await asyncio.to_thread(succeeds, fork(work))
            await client.put(NAME, "v")
            assert await watch.get(30)
        assert sockets() == connections

asyncio.run(main())
"""
    run(cluster, script, times)


def test_child_collects_the_last_inherited_aio_channel(cluster: Cluster) -> None:
    script = """
import grpc

async def main():
    channels = [grpc.aio.insecure_channel(ENDPOINT)]
    await channels[0].channel_ready()
    await asyncio.to_thread(succeeds, fork(lambda: (channels.clear(), gc.collect())))
    await use_async_client()

asyncio.run(main())
"""
    run(cluster, script)


@TIMES
def test_child_raises_if_a_request_outlasts_the_wait(cluster: Cluster, times: int) -> None:
    script = """
from concurrent.futures import ThreadPoolExecutor

client = Client(ENDPOINT)
client.registry.register(NAME, address="127.0.0.1", port=int(ENDPOINT.rpartition(":")[2]), ttl=600)
channel = client.registry.resolver(NAME).wait_ready(30).channel()
started, forked = threading.Event(), threading.Event()

def requests():
    started.set()
    forked.wait()
    yield b""

def work():
    with raises("fork after the request has finished"):
        use_client()

with ThreadPoolExecutor() as pool:
    response = pool.submit(channel.stream_unary("/etcdserverpb.Maintenance/Status"), requests())
    started.wait()
    forks.FORK_WAIT_S = 0.05
    try:
        for _ in range(TIMES):
            succeeds(fork(work))
    finally:
        forked.set()
    assert response.result()
forks.FORK_WAIT_S = 30
succeeds(fork(use_client))
"""
    run(cluster, script, times)


def test_fork_support_turned_off(cluster: Cluster) -> None:
    script = """
def work():
    with raises("GRPC_ENABLE_FORK_SUPPORT"):
        use_client()

use_client()
succeeds(fork(use_client))
"""
    rest = "succeeds(fork(work, normal_exit=True))\ncheck_parent()"
    run(cluster, script + OPEN_EVERYTHING + rest, GRPC_ENABLE_FORK_SUPPORT="0")


def test_fork_support_turned_on(cluster: Cluster) -> None:
    script = "succeeds(fork(use_both_clients, normal_exit=True))\ncheck_parent()"
    run(cluster, OPEN_EVERYTHING + script, GRPC_ENABLE_FORK_SUPPORT="1")


def test_multiprocessing_subprocess_and_grandchildren(cluster: Cluster) -> None:
    script = """
import multiprocessing, subprocess

def fork_again():
    with Client(ENDPOINT) as own, own.watch(NAME):
        succeeds(fork(use_client))

with multiprocessing.get_context("fork").Pool(2) as pool:
    pool.apply(use_client)
subprocess.run(["true"], check=True)
subprocess.run(["true"], check=True, preexec_fn=os.setsid)
succeeds(fork(fork_again))
check_parent()
"""
    run(cluster, OPEN_EVERYTHING + script)


def test_gevent(cluster: Cluster) -> None:
    script = "succeeds(fork(use_client))\ncheck_parent()"
    run(cluster, OPEN_EVERYTHING + script, first="from gevent import monkey; monkey.patch_all()")


class Backend(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        """Keeps the test's output clean."""


@pytest.fixture(scope="module")
def payment(cluster: Cluster) -> Iterator[None]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Backend) as server, cluster.client() as client:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        client.registry.register("payment", address="127.0.0.1", port=server.server_port, ttl=600)
        yield
        server.shutdown()


HTTP_CLIENTS = {
    "httpx": """
import httpx
from kvstore.integrations.httpx import ServiceTransport
http = httpx.Client(transport=ServiceTransport(lambda: Client(ENDPOINT), verify=False))
""",
    "requests": """
import requests
from kvstore.integrations.requests import ServiceAdapter
http = ServiceAdapter(lambda: Client(ENDPOINT)).mount(requests.Session())
""",
}


@TIMES
@pytest.mark.usefixtures("payment")
@pytest.mark.parametrize("library", HTTP_CLIENTS)
def test_http_client_before_and_after_first_use(cluster: Cluster, library: str, times: int) -> None:
    script = """
def get():
    assert http.get("http://payment/", timeout=30).status_code == 204

connections = None
for _ in range(TIMES):
    succeeds(fork(lambda: (get(), http.close())))
    get()
    connections = connections or sockets()
    assert sockets() == connections
http.close()
"""
    run(cluster, HTTP_CLIENTS[library] + script, times)


ASYNC_HTTP_CLIENTS = {
    "httpx": """
import httpx
from kvstore.integrations.httpx import AsyncServiceTransport
http = httpx.AsyncClient(
    transport=AsyncServiceTransport(lambda: AsyncClient(ENDPOINT), verify=False)
)

async def get():
    assert (await http.get("http://payment/", timeout=30)).status_code == 204
""",
    "aiohttp": """
import aiohttp
from kvstore.integrations.aiohttp import ServiceMiddleware
middleware = ServiceMiddleware(lambda: AsyncClient(ENDPOINT))

async def get():
    async with aiohttp.ClientSession(middlewares=[middleware]) as http:
        assert (await http.get("http://payment/")).status == 204
""",
}


@pytest.mark.usefixtures("payment")
@pytest.mark.parametrize("library", ASYNC_HTTP_CLIENTS)
def test_async_http_client_during_and_after_its_loop(cluster: Cluster, library: str) -> None:
    script = """
def work():
    with raises("close every AsyncClient"):
        asyncio.run(get())

async def main():
    await get()
    await asyncio.to_thread(succeeds, fork(work))
    await get()

asyncio.run(main())
succeeds(fork(lambda: asyncio.run(get())))
"""
    run(cluster, ASYNC_HTTP_CLIENTS[library] + script)
