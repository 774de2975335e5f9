"""A forked child works or gets an error that names the remedy, and its parent is unaffected.

Each test runs a script in a new process, because gRPC's state belongs to the whole process.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.process.client.client_cluster import CLIENT_PYTHON, Cluster, cluster_fixture
from tests.support.builds import environment

pytestmark = [pytest.mark.integration, pytest.mark.process]
cluster = cluster_fixture(1)

Run = Callable[..., str]

TIMES = pytest.mark.parametrize("times", [2, pytest.param(100, marks=pytest.mark.nightly)])

PRELUDE = """
import asyncio, contextlib, gc, os, queue, signal, socket, sys, threading, time, traceback
from concurrent.futures import ThreadPoolExecutor
from kvstore.client import AsyncClient, Client, ClientClosedError
from kvstore.client.transport import forks

ENDPOINT, TIMES = sys.argv[1], int(sys.argv[2])
NAME = f"fork-{os.getpid()}"
STATUS = "/etcdserverpb.Maintenance/Status"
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

PRELOADER = """
import os, sys
last_hooks = []  # these run after the client has prepared a fork
os.register_at_fork(before=lambda: [hook() for hook in last_hooks])

import gc
gc.disable()  # imports create no garbage
import asyncio, json
import kvstore.client.aio.recipes, kvstore.client.blocking.recipes
import kvstore.client.registry.blocking.registry, kvstore.client.registry.stubs
from kvstore.client import AsyncClient, Client

gc.freeze()
gc.enable()
while True:
    log, source, *sys.argv[1:] = json.loads(sys.stdin.readline())
    if not (pid := os.fork()):
        break
    print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)
os.dup2(os.open(log, os.O_WRONLY | os.O_CREAT), 2)
os.dup2(2, 1)
exec(source)
"""


@pytest.fixture(scope="module")
def preloaders() -> Iterator[list[subprocess.Popen[str]]]:
    """Holds an idle process that has imported the client, but has never started gRPC."""
    idle: list[subprocess.Popen[str]] = []
    yield idle
    for each in idle:
        stop(each)


def stop(process: subprocess.Popen[str]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.communicate()


@pytest.fixture
def run(cluster: Cluster, preloaders: list[subprocess.Popen[str]], tmp_path: Path) -> Run:
    """Runs a script after the prelude, and returns its output.

    With code to run `first` or with environment variables, it gets a new interpreter.
    """

    def run(script: str, times: int = 1, *, first: str = "", **variables: str) -> str:
        is_fresh = bool(first or variables)
        if is_fresh or not preloaders:
            process = subprocess.Popen(
                [CLIENT_PYTHON, "-c", first + PRELOADER],
                env=environment(**variables),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                start_new_session=True,
            )
        else:
            process = preloaders.pop()
        log, code = tmp_path / "output", ""
        try:
            request = [str(log), PRELUDE + script, cluster.endpoints[0], str(times)]
            print(json.dumps(request), file=process.stdin, flush=True)
            code = process.stdout.readline().strip()
        finally:
            if is_fresh or code != "0":
                stop(process)
            else:
                preloaders.append(process)
        output = log.read_text()
        assert code == "0" and "Traceback" not in output, output
        return output

    return run


@TIMES
@pytest.mark.parametrize("use", ["use_client()", "asyncio.run(use_async_client())"])
def test_child_works_after_parent_closed_its_client(run: Run, use: str, times: int) -> None:
    script = f"""
for _ in range(TIMES):
    {use}
    succeeds(fork(use_both_clients))
"""
    run(script, times)


@TIMES
@pytest.mark.parametrize("threads", [0, 3], ids=["idle", "busy"])
def test_child_works_while_parent_uses_a_client(run: Run, threads: int, times: int) -> None:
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
    assert "skipping fork() handlers" not in run(OPEN_EVERYTHING + script, times)


@TIMES
def test_child_closes_and_collects_inherited_objects(run: Run, times: int) -> None:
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
    run(OPEN_EVERYTHING + script, times)


def test_child_does_not_inherit_held_locks(run: Run) -> None:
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
    run(OPEN_EVERYTHING + script)


@TIMES
def test_fork_while_an_async_client_is_open(run: Run, times: int) -> None:
    script = """
def work():
    with contextlib.nullcontext() if forks._has_io_threads() else raises("upgrade grpcio"):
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
    run(script, times)


def test_child_collects_the_last_inherited_aio_channel(run: Run) -> None:
    script = """
import grpc

async def main():
    channels = [grpc.aio.insecure_channel(ENDPOINT)]
    await channels[0].channel_ready()
    await asyncio.to_thread(succeeds, fork(lambda: (channels.clear(), gc.collect())))
    await use_async_client()

asyncio.run(main())
"""
    run(script)


BUSY_THREAD = """
client = Client(ENDPOINT)
client.registry.register(NAME, address="127.0.0.1", port=int(ENDPOINT.rpartition(":")[2]), ttl=600)
channel = client.registry.resolver(NAME).wait_ready(30).channel()
started, finish, pool = threading.Event(), threading.Event(), ThreadPoolExecutor()

def serialize(request):
    started.set()
    finish.wait(40)
    return request

response = pool.submit(channel.unary_unary(STATUS, serialize), b"", timeout=60)
started.wait()
"""


@TIMES
def test_child_raises_if_a_thread_cannot_be_paused(run: Run, times: int) -> None:
    script = """
def work():
    with raises("fork after its call returns"):
        use_client()

forks.FORK_WAIT_S = 0.05
for _ in range(TIMES):
    succeeds(fork(work))
finish.set()
assert response.result()
forks.FORK_WAIT_S = 30
succeeds(fork(use_client))
"""
    run(BUSY_THREAD + script, times)


@TIMES
def test_child_works_while_parent_waits_for_slow_servers(run: Run, times: int) -> None:
    script = """
listener = socket.create_server(("127.0.0.1", 0))
port = listener.getsockname()[1]
slow = Client([f"127.0.0.1:{port}", ENDPOINT], shuffle=False, timeout=100, connect_timeout=100)
client, started, forked = Client(ENDPOINT), threading.Event(), threading.Event()
client.registry.register(NAME, address="127.0.0.1", port=int(ENDPOINT.rpartition(":")[2]), ttl=600)
channel = client.registry.resolver(NAME).wait_ready(30).channel()

def requests():
    started.set()
    forked.wait(100)
    yield b""

with ThreadPoolExecutor() as pool:
    write = pool.submit(slow.put, NAME, "v")
    status = pool.submit(channel.stream_unary(STATUS), requests(), timeout=100)
    with listener, listener.accept()[0] as connection:
        started.wait()
        for _ in range(TIMES):
            succeeds(fork(use_client))
        assert not write.done() and not status.done()
        forked.set()
    assert write.result() and status.result()
assert client.get(NAME).version == 1
for each in (channel, slow, client):
    each.close()
assert not any(each.name == "kvstore-close" for each in threading.enumerate())
"""
    run(script, times)


@TIMES
def test_child_does_not_send_a_queued_request(run: Run, times: int) -> None:
    script = """
def work():
    use_client()
    time.sleep(0.2)  # lets gRPC try the next address

for number in range(TIMES):
    with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor() as pool:
        addresses = f"ipv4:127.0.0.1:{silent.getsockname()[1]},{ENDPOINT}"
        options = [("grpc.min_reconnect_backoff_ms", 100_000)]
        with forks.track_channel(grpc.insecure_channel(addresses, options)) as channel:
            request = PutRequest(key=NAME.encode()).SerializeToString()
            put = pool.submit(channel.unary_unary("/etcdserverpb.KV/Put"), request, timeout=100)
            with silent.accept()[0]:
                succeeds(fork(work))
            assert put.result()
with Client(ENDPOINT) as client:
    assert client.get(NAME).version == TIMES
"""
    run("import grpc\nfrom kvstore.pb.rpc_pb2 import PutRequest" + script, times)


def test_child_does_not_send_a_queued_write_of_an_async_client(run: Run) -> None:
    script = """
async def main():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        addresses = f"ipv4:127.0.0.1:{silent.getsockname()[1]},{ENDPOINT}"
        options = [("grpc.min_reconnect_backoff_ms", 100_000)]
        connect = grpc.aio.insecure_channel
        grpc.aio.insecure_channel = lambda *_: connect(addresses, options)
        async with AsyncClient(ENDPOINT, timeout=100, connect_timeout=100) as client:
            put = asyncio.create_task(client.put(NAME, "v"))
            with (await asyncio.to_thread(silent.accept))[0]:
                child = fork(lambda: time.sleep(1))  # lets gRPC try the next address
            await put
            await asyncio.to_thread(succeeds, child)
            assert (await client.get(NAME)).version == 1

asyncio.run(main())
"""
    run("import grpc" + script)


@pytest.mark.parametrize("spare_descriptors", [100, 3, 2, 0])
def test_grpc_can_neither_read_nor_write_during_a_fork(run: Run, spare_descriptors: int) -> None:
    """Before 1.80, grpcio does neither in the child, and only the request must survive the fork."""
    script = """
client, others = Client(ENDPOINT), sockets()
watch = client.watch(NAME)
(connection,) = sockets() - others
(fd,) = [fd for fd in range(64) if os.path.realpath(f"/proc/self/fd/{fd}").endswith(connection)]
(channel,) = client._connection._channels.values()
responses = []

def use_the_connection():
    for use in (lambda: os.read(fd, 1), lambda: os.write(fd, b"x")):
        with contextlib.suppress(BlockingIOError):
            if forks._has_io_threads():
                raise AssertionError(use())
    responses.append(channel.unary_unary(STATUS).future(b"", timeout=30))
    time.sleep(0.05)  # lets gRPC try to send the request

last_hooks.append(use_the_connection)
fillers = [os.open(os.devnull, os.O_RDONLY) for _ in range(100)]
limits = fillers[-1] + 1, resource.getrlimit(resource.RLIMIT_NOFILE)[1]
resource.setrlimit(resource.RLIMIT_NOFILE, limits)
for _ in range(SPARE):
    os.close(fillers.pop())
child = fork(int)
for each in fillers:
    os.close(each)
assert responses[0].result()
succeeds(child)
assert resource.getrlimit(resource.RLIMIT_NOFILE) == limits
client.put(NAME, "v")
assert watch.get(30) and sockets() - others == {connection}
"""
    run(f"import resource\nSPARE = {spare_descriptors}" + script)


@pytest.mark.nightly
def test_watches_receive_intact_events_across_forks(run: Run) -> None:
    script = """
listener, value = socket.create_server(("127.0.0.1", 0)), b"0123456789" * 40

def copy(source, target, size):
    while data := source.recv(size):
        target.sendall(data)
        time.sleep(0.001)

def relay():  # one byte at a time, so that data arrives during every fork
    signal.alarm(200)
    while True:
        near, far = listener.accept()[0], socket.create_connection(ENDPOINT.split(":"))
        near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for arguments in ((near, far, 65536), (far, near, 1)):
            threading.Thread(target=copy, args=arguments).start()

def read(watch):
    return [event.kv.value for _, event in zip(range(TIMES), watch.events())]

relay_pid, address = fork(relay), f"127.0.0.1:{listener.getsockname()[1]}"
try:
    watches = [Client(address, timeout=30).watch(NAME) for _ in range(16)]
    client, pool = Client(ENDPOINT), ThreadPoolExecutor(len(watches))
    client.get(NAME)
    connections = sockets()
    readers = [pool.submit(read, each) for each in watches]
    for _ in range(TIMES):
        revision = client.put(NAME, value).header.revision
        while min(each.next_revision for each in watches) <= revision:
            succeeds(fork(lambda: time.sleep(0.005)))
            assert sockets() == connections
    assert all(each.result() == [value] * TIMES for each in readers)
except BaseException:
    traceback.print_exc()
    os._exit(1)
finally:
    os.kill(relay_pid, signal.SIGKILL)
"""
    run(script, 30)


@pytest.mark.parametrize("action", ["pass", "client.put(NAME, 'v')", "succeeds(fork(use_client))"])
def test_signal_handler_exits_while_a_fork_waits(run: Run, action: str) -> None:
    script = f"""
def terminate():
    while not forks._forking:
        time.sleep(0.001)
    os.kill(os.getpid(), signal.SIGTERM)

def handler(*_):
    finish.set()
    {action}
    sys.exit(7)

signal.signal(signal.SIGTERM, handler)
pool.submit(terminate)
try:
    fork(use_client)
except SystemExit as error:
    assert error.code == 7
else:
    raise AssertionError("the exception was lost")
succeeds(-1)
assert response.result() and pool.submit(client.put, NAME, "v").result(30)
"""
    run(BUSY_THREAD + script)


def test_threads_continue_if_the_forking_thread_waits_for_them(run: Run) -> None:
    script = """
def work():
    with raises("fork after its call returns"):
        use_client()

def put_and_watch():
    client.put(NAME, "v")
    events.put(watch.get(30))

def join_a_thread():
    forks.FORK_WAIT_S = 0.01
    threading.Thread(target=put_and_watch, daemon=True).start()
    assert events.get(timeout=30)

client, events = Client(ENDPOINT), queue.SimpleQueue()
watch = client.watch(NAME)
last_hooks.append(join_a_thread)
succeeds(fork(work))
"""
    run(script)


@pytest.mark.parametrize("step", [16, pytest.param(1, marks=pytest.mark.nightly)])
def test_exception_at_any_line_of_the_hooks(run: Run, step: int) -> None:
    script = """
client, pool, parent = Client(ENDPOINT), ThreadPoolExecutor(), os.getpid()
watch, lines, target = client.watch(NAME), {}, None

def trace(frame, event, _):
    code = frame.f_code
    if "transport/fork" not in code.co_filename or code.co_name in ("_before", "_around_fork"):
        return None
    if event == "line" and os.getpid() == parent:
        lines[code, frame.f_lineno] = None
        if (code, frame.f_lineno) == target:
            raised.append(TimeoutError())
            raise raised[0]
    return trace

def traced_fork():
    sys.settrace(trace)
    try:
        fork(lambda: Client(ENDPOINT)._connection.check_usable())
    except TimeoutError as error:
        caught.append(error)
    sys.settrace(None)
    succeeds(-1)

traced_fork()
assert len(lines) > (100 if forks._has_io_threads() else 50)
connections = sockets()
for target in list(lines)[::TIMES]:
    raised, caught = [], []
    traced_fork()
    assert caught == raised, target
    assert pool.submit(client.put, NAME, "v").result(30) and watch.get(30), target
    assert sockets() == connections, target
"""
    run(script, step)


def test_spare_threads_leave_headroom_for_grpc(run: Run) -> None:
    script = """
import _thread
start, started = _thread.start_new_thread, []

def count_threads():
    return len(os.listdir("/proc/self/task"))

def start_up_to_the_limit(*arguments):
    if count_threads() >= before + 30:
        raise RuntimeError("can't start new thread")
    return start(*arguments)

async def main():
    global before
    async with AsyncClient(ENDPOINT) as client:
        await client.get(NAME)
        before = count_threads()
        succeeds(fork(int))

client = Client(ENDPOINT)
client.get(NAME)
last_hooks.append(lambda: started.append(count_threads() - before))
before = count_threads()
succeeds(fork(int))
_thread.start_new_thread = start_up_to_the_limit
asyncio.run(main())
assert len(started) == 2 and max(started) < 10, started
"""
    run(script)


def test_next_fork_lets_waiting_threads_go_first(run: Run) -> None:
    script = """
start, turns = threading.Semaphore(0), []

def enter():
    while start.acquire():
        with forks.no_fork():
            turns.append(len(children))

def hold_back_the_thread():
    assert len(turns) == len(children)
    start.release()
    while not forks._held_back:
        time.sleep(0.001)

threading.Thread(target=enter, daemon=True).start()
last_hooks.append(hold_back_the_thread)
children = []
for _ in range(10):
    children.append(fork(int))
for child in children:
    succeeds(child)
"""
    run(script)


@pytest.mark.nightly
@pytest.mark.no_pauses("the lease lasts two seconds")
def test_lease_outlasts_consecutive_forks(run: Run) -> None:
    script = """
client = Client(ENDPOINT)
lease, until, children = client.lease(2), time.monotonic() + 4, []
while time.monotonic() < until:
    children.append(fork(int))
assert not lease.lost and lease.refresh() > 0
for child in children:
    succeeds(child)
"""
    run(script)


def test_fork_support_turned_off(run: Run) -> None:
    script = """
def work():
    with raises("GRPC_ENABLE_FORK_SUPPORT"):
        use_client()

use_client()
succeeds(fork(use_client))
"""
    rest = "succeeds(fork(work, normal_exit=True))\ncheck_parent()"
    run(script + OPEN_EVERYTHING + rest, GRPC_ENABLE_FORK_SUPPORT="0")


def test_fork_waits_until_grpc_has_shut_down(run: Run) -> None:
    """gRPC's thread takes only a moment, so another thread takes its name."""
    script = """
def shut_down():
    with open("/proc/thread-self/comm", "w") as name:
        name.write("grpc_shutdown")
    named.set()
    time.sleep(0.2)
    ended.append(True)

use_client()
named, ended = threading.Event(), []
threading.Thread(target=shut_down).start()
assert named.wait(30)
succeeds(fork(ended.pop))
"""
    run(script)


def test_fork_support_turned_on(run: Run) -> None:
    script = """
succeeds(fork(use_both_clients, normal_exit=True))
check_parent()
if not forks._has_io_threads():
    sys.exit()  # before 1.80, grpcio's own handler waits in the child for calls in flight
with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor() as pool:
    endpoints = [f"127.0.0.1:{silent.getsockname()[1]}", ENDPOINT]
    with Client(endpoints, shuffle=False, timeout=100, connect_timeout=100) as slow:
        read = pool.submit(slow.get, NAME)
        with silent.accept()[0]:
            succeeds(fork(use_client))
        assert read.result()
"""
    run(OPEN_EVERYTHING + script, GRPC_ENABLE_FORK_SUPPORT="1")


def test_child_works_after_grpcio_failed_to_pause_its_threads(run: Run) -> None:
    """grpcio's hook can deadlock with a stream's first write. A blocked callback acts the same."""
    script = """
import grpc
if not forks._has_io_threads():
    sys.exit()

def work():
    last_hooks.clear()
    grpc._cython.cygrpc._AWAIT_THREADS_TIMEOUT_SECONDS = 60  # longer than this child may live
    succeeds(fork(lambda: None))
    use_both_clients()

def block(_call):
    blocked.set()
    forked.wait()

def hold():
    with grpc._cython.cygrpc._fork_state.fork_in_progress_condition:
        held.set()
        forked.wait()

blocked, held, forked = (threading.Event() for _ in range(3))
os.register_at_fork(after_in_parent=forked.set)  # before grpcio's hook, which needs the lock
client = Client(ENDPOINT)
client.put(NAME, "v")
with grpc.insecure_channel(ENDPOINT) as own:
    call = own.stream_stream("/etcdserverpb.Watch/Watch")(iter(forked.wait, True))
    call.add_done_callback(block)
    call._call.cancel(1, "")  # unlike `call.cancel`, leaves the callback to gRPC's thread
    assert blocked.wait(30)
    grpc._cython.cygrpc._AWAIT_THREADS_TIMEOUT_SECONDS = 0.1
    last_hooks.append(lambda: (threading.Thread(target=hold).start(), held.wait()))
    succeeds(fork(work))
assert client.get(NAME)
"""
    run(script, GRPC_ENABLE_FORK_SUPPORT="1")


def test_multiprocessing_subprocess_and_grandchildren(run: Run) -> None:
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
    run(OPEN_EVERYTHING + script)


def test_python_built_for_an_old_c_library(run: Run) -> None:
    script = "succeeds(fork(use_client))\ncheck_parent()"
    first = "import _socket; vars(_socket).pop('TCP_NOTSENT_LOWAT', None)"
    run(OPEN_EVERYTHING + script, first=first)


@pytest.mark.parametrize("name", ["_channel", "_call_state", "managed_calls", "_state"])
def test_grpcio_renames_a_private_attribute(run: Run, name: str) -> None:
    script = rf"""
import grpc._channel, inspect, re
exec(re.sub(r"\.{name}\b", ".renamed", inspect.getsource(grpc._channel)), vars(grpc._channel))
forks.FORK_WAIT_S = 0.01  # without a tracked channel, the fork waits for gRPC to stop
def child():
    with raises("lacks the private attributes"):
        use_client()
with Client(ENDPOINT) as client, client.watch(NAME) as watch:
    succeeds(fork(child))
    client.put(NAME, "v")
    assert next(watch.events()).kv.version == 1
"""
    run(script)


def test_gevent(run: Run) -> None:
    script = "succeeds(fork(use_client, normal_exit=True))\ncheck_parent()"
    run(OPEN_EVERYTHING + script, first="from gevent import monkey; monkey.patch_all()")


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
def test_http_client_before_and_after_first_use(run: Run, library: str, times: int) -> None:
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
    run(HTTP_CLIENTS[library] + script, times)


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
def test_async_http_client_during_and_after_its_loop(run: Run, library: str) -> None:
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
    run(ASYNC_HTTP_CLIENTS[library] + script)
