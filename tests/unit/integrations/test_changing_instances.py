"""Counts failed and misplaced requests while instances die, return and are added."""

from __future__ import annotations

import asyncio
import itertools
import socket
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import aiohttp
import grpc
import httpx
import pytest
import requests

from kvstore.client import AsyncClient, Client, ClientClosedError
from kvstore.client.registry import (
    CircuitBreaker,
    RetryBudget,
    RetryPolicy,
    RoundRobin,
    Status,
    stubs,
    timeout_s,
)
from kvstore.integrations import services
from kvstore.integrations.aiohttp import ServiceMiddleware
from kvstore.integrations.httpx import AsyncServiceTransport
from kvstore.integrations.requests import ServiceAdapter
from kvstore.integrations.services import Service
from tests.support.client.clock import Clock, clock
from tests.support.client.fake_registry import FakeRegistry
from tests.support.sizes import sized
from tests.support.time_limits import until
from tests.unit.integrations.http_backends import Backend
from tests.unit.integrations.http_callers import Aiohttp, AsyncHttpx, Httpx, Requests
from tests.unit.integrations.test_http_clients import (
    LIBRARIES,
    URL,
    InOrder,
    Site,
    every_library,
    mainly,
    registry,
    site,
    succeeds,
)

__all__ = ("clock", "registry", "site")

DEATHS = ("refuse", "reset", "hang", "black hole")


@contextmanager
def dead(site: Site, backends: list[Backend], index: int, death: str) -> Iterator[None]:
    """Makes an instance fail, and then brings it back without telling the registry."""
    backend = backends[index]
    if death in ("reset", "hang"):
        backend.behavior = death
        yield
        backend.behavior = 200
        return
    backend.stop()
    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket())
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((backend.host, backend.port))
        if death == "black hole":  # the kernel drops SYNs while the accept queue is full
            listener.listen(0)
            for _ in range(3):
                filler = stack.enter_context(socket.socket())
                filler.setblocking(False)
                filler.connect_ex((backend.host, backend.port))
        yield
    backends[index] = site.backend(port=backend.port)
    backends[index].received[:0] = backend.received


def mostly(death: str) -> tuple[str, ...]:
    """Returns four deaths. A request is sent three times, so only two instances may accept it."""
    return (death, death, *(("refuse" if death in ("reset", "hang") else death,) * 2))


class WaitsForStuck(RoundRobin):
    """Lets time pass only during attempts on the instances in `stuck`."""

    def __init__(self, clock: Clock) -> None:
        super().__init__(lambda: 0.0)
        self.clock, self.stuck, self.attempt = clock, set(), ExitStack()

    def began(self, id: str) -> None:
        if id in self.stuck:
            self.attempt.enter_context(self.clock.skipping(5))

    def ended(self, id: str) -> None:
        self.attempt.close()


class Traffic:
    """Sends GETs, which must succeed, and numbered POSTs."""

    def __init__(self, caller, clock: Clock) -> None:
        self.caller, self.clock, self.numbers = caller, clock, itertools.count(1)
        self.failed_posts = 0
        self.timeout = 1
        if isinstance(caller, Aiohttp):
            self.timeout = aiohttp.ClientTimeout(sock_connect=1, sock_read=1)

    def send(self) -> int | None:
        """Returns the port that has responded."""
        self.clock.advance(1)
        number = next(self.numbers)
        method = "GET" if number % 4 else "POST"
        try:
            return int(self.caller.send(method, URL, b"%d" % number, timeout=self.timeout).text)
        except Exception:
            if method == "GET":
                raise
            self.failed_posts += 1
            return None

    def reaches(self, expected: list[Backend]) -> None:
        missing = {each.port for each in expected}
        until(lambda: missing.discard(self.send()) or not missing, "traffic reaches all")


@pytest.mark.integration
@mainly(Httpx, Aiohttp)
@pytest.mark.parametrize(
    "deaths",
    [DEATHS, *(pytest.param(mostly(each), marks=pytest.mark.slow) for each in DEATHS)],
    ids=["mixed", *DEATHS],
)
def test_no_retryable_request_fails_while_one_instance_is_alive(
    site: Site, clock: Clock, library, deaths
) -> None:
    backends, balancer = [site.add() for _ in range(5)], WaitsForStuck(clock)
    traffic = Traffic(site.open(library, services={"payment": Service(balancer=balancer)}), clock)
    traffic.reaches(backends)
    with ExitStack() as outage:
        for index, death in enumerate(deaths):
            outage.enter_context(dead(site, backends, index, death))
        balancer.stuck = {str(i) for i, each in enumerate(deaths) if each in ("hang", "black hole")}
        assert {traffic.send() for _ in range(8)} - {None} == {backends[4].port}
        balancer.stuck = set()
    backends.append(site.add())
    traffic.reaches(backends)
    with ThreadPoolExecutor(1) as thread:  # an asyncio client acknowledges only while it runs
        leaving = thread.submit(site.registrations[4].deregister, wait=60)
        until(lambda: traffic.send() and leaving.done(), "the removal is acknowledged")
    assert backends[4].port not in {traffic.send() for _ in backends}

    posts = Counter(one.body for each in backends for one in each.received if one.method == "POST")
    assert set(posts.values()) == {1}
    assert traffic.failed_posts <= 2


def test_small_body_can_still_be_streamed(site: Site) -> None:
    expected = str(site.add().port).encode()
    session = site.open(Requests).session
    assert session.get(URL, stream=True).raw.read() == expected
    assert b"".join(session.get(URL).iter_content(2)) == expected
    caller = site.open(Aiohttp)

    async def stream(**options) -> bytes:
        async with caller.session.get(URL, **options) as response:
            return await response.content.read()

    assert caller.runner.run(stream()) == caller.runner.run(stream(read_bufsize=1)) == expected


@mainly(Requests, AsyncHttpx)
@sized("refusing", 12, 60)
def test_many_refused_connections_need_no_retry_budget(
    site: Site, library, refusing: int, monkeypatch
) -> None:
    monkeypatch.setitem(RetryBudget.__init__.__kwdefaults__, "reserve", refusing - 10)
    for _ in range(refusing):
        site.register("127.0.0.1", port=site.closed_port())
    good = site.add()
    caller = site.open(library, retry=RetryPolicy(first_s=0.0))
    assert [caller.send("POST", URL).status for _ in range(5)] == [200] * 5
    assert len(good.received) == 5


@pytest.mark.parametrize("noticed_by", ["cancellation", "transport", "total"])
def test_only_the_first_request_to_a_hung_instance_runs_out_of_time(
    site: Site, clock: Clock, noticed_by: str
) -> None:
    hung, _ = [site.add("hang"), site.add("hang")], site.add()
    caller = site.open(Aiohttp, timeout=1 if noticed_by == "transport" else None)
    timeout = aiohttp.ClientTimeout(total=1 if noticed_by == "total" else None)
    failures = []

    async def get() -> str:
        clock.advance(2)
        try:
            async with asyncio.timeout(1 if noticed_by == "cancellation" else None):
                return (await caller.asend("GET", URL, timeout=timeout)).text
        except TimeoutError as error:
            failures.append(error)
            return ""

    def time_out() -> None:
        until(lambda: clock.is_waiting(1))
        clock.skip(1)

    for each in hung:
        each.on_stall = time_out
    until(lambda: caller.runner.run(get()) and min(len(each.received) for each in hung) >= 3)
    hung[0].behavior = 200
    until(lambda: caller.runner.run(get()) == str(hung[0].port))
    assert len(failures) == 2


@pytest.mark.parametrize(
    ("library", "noticed_by"), [*((each, "transport") for each in LIBRARIES), (Aiohttp, "total")]
)
def test_unreachable_instances_leave_time_for_a_reachable_one(
    site: Site, clock: Clock, library, noticed_by: str
) -> None:
    backends, limit_s = [site.add() for _ in range(3)], 3
    caller = site.in_order(library, timeout=limit_s if noticed_by == "transport" else None)
    timeout = aiohttp.ClientTimeout(total=limit_s) if noticed_by == "total" else None
    caller.send("GET", URL, headers={"Connection": "close"})
    with dead(site, backends, 0, "black hole"), dead(site, backends, 1, "black hole"):
        with clock.expiring(limit_s / 3, limit_s / 3):
            reply = caller.send("POST", URL, b"a", timeout=timeout)
        assert reply.text == str(backends[2].port)
    assert [one.body for each in backends for one in each.received] == [b"", b"a"]


@pytest.mark.parametrize("asynchronous", [False, True])
def test_unreachable_instances_leave_time_for_a_grpc_call(
    site: Site, clock: Clock, asynchronous: bool, monkeypatch
) -> None:
    backends, limit_s, left_s = [site.add(), site.add()], 0.06, []
    # gRPC's deadlines are in real time, so the call that must succeed records its own instead.
    monkeypatch.setattr(stubs, "timeout_s", lambda: left_s.append(timeout_s()))
    handler = grpc.unary_unary_rpc_method_handler(lambda request, _: request)
    threads = site.stack.enter_context(ThreadPoolExecutor(1))
    server = grpc.server(threads, [grpc.method_handlers_generic_handler("s", {"Echo": handler})])
    site.register("127.0.0.1", port=server.add_insecure_port("127.0.0.1:0"))
    server.start()
    site.stack.callback(server.stop, None)

    async def main() -> bytes:
        async with (
            AsyncClient(site.endpoint) as client,
            client.registry.resolver("payment", balancer=InOrder()) as resolver,
            resolver.channel() as channel,
        ):
            await resolver.wait_ready(30)
            return await channel.unary_unary("/s/Echo")(b"a", timeout=limit_s)

    with dead(site, backends, 0, "black hole"), dead(site, backends, 1, "black hole"):
        if asynchronous:
            with (
                asyncio.Runner(loop_factory=clock.new_loop) as runner,
                clock.expiring(limit_s / 3, limit_s / 3),
            ):
                assert runner.run(main()) == b"a"
        else:
            # The blocking channel waits for a connection inside gRPC, unknown to the clock.
            error = stubs._not_connected
            monkeypatch.setattr(stubs, "_not_connected", lambda s: clock.advance(s) or error(s))
            with (
                site.client.registry.resolver("payment", balancer=InOrder()) as resolver,
                resolver.channel() as channel,
            ):
                resolver.wait_ready(30)
                assert channel.unary_unary("/s/Echo")(b"a", timeout=limit_s) == b"a"
    assert left_s == [pytest.approx(limit_s / 3)]


@every_library
def test_one_timeout_is_enough_to_skip_an_instance(site: Site, clock: Clock, library) -> None:
    first, _ = site.add("hang"), site.add()
    caller = site.in_order(library)
    with clock.expiring(1, once=lambda: first.received), pytest.raises(library.timed_out):
        caller.send("POST", URL, timeout=1)
    assert caller.send("POST", URL).status == 200


@every_library
def test_slow_request_is_sent_three_times_and_all_instances_stay_in_use(
    site: Site, clock: Clock, library
) -> None:
    backends = [site.add("hang") for _ in range(5)]
    caller = site.open(library)
    for each in backends:
        each.on_stall = lambda: clock.expire(1)
    with pytest.raises(library.timed_out):
        caller.send("GET", URL, timeout=1)
    assert sum(len(each.received) for each in backends) == 3
    for each in backends:
        each.behavior = 200
    assert len({caller.send("GET", URL).text for _ in backends}) == 5


@every_library
def test_request_that_crashes_its_handler_is_sent_three_times(site: Site, library) -> None:
    backends = [site.add("drop") for _ in range(5)]
    caller = site.open(library)

    async def twice() -> None:  # in one task, as an application's own retry
        for _ in range(2):
            with pytest.raises(library.dropped):
                await caller.asend("GET", URL)

    if library is Aiohttp:
        caller.runner.run(twice())
    else:
        for _ in range(2):
            with pytest.raises(library.dropped):
                caller.send("GET", URL)
    assert sum(len(each.received) for each in backends) == 6


@pytest.mark.parametrize("asynchronous", [False, True])
@pytest.mark.parametrize(
    "status",
    [
        (grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"),
        (grpc.StatusCode.UNAVAILABLE, "failed to connect to all addresses"),
    ],
    ids=["timeout", "passed on"],
)
def test_idempotent_rpc_is_sent_three_times(site: Site, asynchronous: bool, status) -> None:
    received: list[bytes] = []

    def fail(request: bytes, context) -> None:
        received.append(request)
        context.abort(*status)

    handler = grpc.unary_unary_rpc_method_handler(fail)
    threads = site.stack.enter_context(ThreadPoolExecutor(1))
    server = grpc.server(threads, [grpc.method_handlers_generic_handler("s", {"Fail": handler})])
    for _ in range(5):
        site.register("127.0.0.1", port=server.add_insecure_port("127.0.0.1:0"))
    server.start()
    site.stack.callback(server.stop, None)

    async def main() -> None:
        async with (
            AsyncClient(site.endpoint) as client,
            client.registry.resolver("payment") as resolver,
            resolver.channel(idempotent=True) as channel,
        ):
            with pytest.raises(grpc.RpcError):
                await channel.unary_unary("/s/Fail")(b"", timeout=30)

    if asynchronous:
        with asyncio.Runner(loop_factory=site.clock.new_loop) as runner:
            runner.run(main())
    else:
        with (
            site.client.registry.resolver("payment") as resolver,
            resolver.channel(idempotent=True) as channel,
            pytest.raises(grpc.RpcError),
        ):
            channel.unary_unary("/s/Fail")(b"", timeout=30)
    assert len(received) == 3


@pytest.mark.parametrize("asynchronous", [False, True])
@sized("calls", 15, 100)
def test_grpc_fails_over_and_sends_nothing_twice(
    site: Site, asynchronous: bool, calls: int
) -> None:
    received: list[bytes] = []

    def echo(request: bytes, context) -> bytes:
        received.append(request)
        if request == b"forward":
            context.abort(grpc.StatusCode.UNAVAILABLE, "failed to connect to all addresses")
        return request

    handler = grpc.unary_unary_rpc_method_handler(echo)
    threads = site.stack.enter_context(ThreadPoolExecutor(2))
    server = grpc.server(threads, [grpc.method_handlers_generic_handler("s", {"Echo": handler})])
    for _ in range(2):
        site.register("127.0.0.1", port=server.add_insecure_port("127.0.0.1:0"))
    server.start()
    site.stack.callback(server.stop, None)
    for _ in range(5):
        site.register("127.0.0.1", port=site.closed_port())

    async def main() -> list[bytes]:
        async with (
            AsyncClient(site.endpoint) as client,
            client.registry.resolver("payment") as resolver,
            resolver.channel() as channel,
        ):
            call = channel.unary_unary("/s/Echo")
            with pytest.raises(grpc.RpcError):
                await call(b"forward", timeout=30)
            return [await call(b"a", timeout=30) for _ in range(calls)]

    if asynchronous:
        with asyncio.Runner(loop_factory=site.clock.new_loop) as runner:
            responses = runner.run(main())
    else:
        with site.client.registry.resolver("payment") as resolver, resolver.channel() as channel:
            call = channel.unary_unary("/s/Echo")
            with pytest.raises(grpc.RpcError):
                call(b"forward", timeout=30)
            responses = [call(b"a", timeout=30) for _ in range(calls)]
    assert responses == [b"a"] * calls
    assert received == [b"forward", *responses]


@mainly(Httpx, Requests, Aiohttp)
def test_a_failing_path_does_not_block_the_others(site: Site, library) -> None:
    site.add()
    caller = site.open(library)
    assert [caller.send("GET", "http://payment/status/500").status for _ in range(12)] == [500] * 12
    assert caller.send("GET", URL).status == 200
    for _ in range(10):
        caller.send("POST", "http://payment/status/503")
    with pytest.raises(library.connect_error, match="circuit"):
        caller.send("POST", "http://payment/status/503")
    assert caller.send("GET", URL).status == 200


@mainly(Httpx)
def test_a_new_instance_ends_the_wait_of_the_default_breaker(site: Site, library) -> None:
    site.register("127.0.0.1", port=site.closed_port())
    caller = site.open(library, retry=RetryPolicy(attempts=1))
    for number in range(11):
        with pytest.raises(library.connect_error):
            caller.send("GET", f"{URL}/{number}")
    with pytest.raises(library.connect_error, match="circuit"):
        caller.send("GET", URL)
    site.add()
    until(lambda: succeeds(caller, library))


def test_an_explicit_breaker_counts_every_error_and_waits(site: Site) -> None:
    site.add()
    caller = site.open(Httpx, services={"payment": Service(breaker=CircuitBreaker(open_s=600))})
    for _ in range(10):
        caller.send("GET", "http://payment/status/500")
    site.add()
    site.registrations[0].deregister(wait=30)
    with pytest.raises(httpx.ConnectError, match="circuit"):
        caller.send("GET", URL)


@sized("sessions", 12, 40)
def test_sessions_share_an_adapter(site: Site, sessions: int) -> None:
    bad, _ = site.add("reset"), site.add()
    clients: list[Client] = []
    adapter = ServiceAdapter(lambda: clients.append(Client(site.endpoint)) or clients[-1])

    def get(_: int) -> int:
        with adapter.mount(requests.Session()) as session:
            return session.get(URL, timeout=30).status_code

    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(get, range(sessions))) == [200] * sessions
    before = len(bad.received)
    assert [get(each) for each in range(4)] == [200] * 4
    assert len(bad.received) - before <= 1, "closing a session discarded the instances' state"
    assert all(each._connection.closed for each in clients)


def test_state_that_outlives_sessions_is_limited(site: Site, monkeypatch) -> None:
    monkeypatch.setattr(services, "SERVICES_MAX", 2)
    adapter = ServiceAdapter(site.client, retry=RetryPolicy(attempts=1))
    for number in range(6):
        with adapter.mount(requests.Session()) as session, pytest.raises(requests.ConnectionError):
            session.get(f"http://unknown{number}/", timeout=30)
    assert [host for _, host in adapter._router._breakers] == [f"unknown{n}" for n in range(2, 6)]


@pytest.mark.parametrize("library", ["httpx", "aiohttp"])
def test_each_event_loop_gets_current_instances(site: Site, library: str) -> None:
    clients: list[AsyncClient] = []

    def connect() -> AsyncClient:
        clients.append(AsyncClient(site.endpoint))
        return clients[-1]

    http = httpx.AsyncClient(transport=AsyncServiceTransport(connect, verify=False))
    middleware = ServiceMiddleware(connect)

    async def get() -> int:
        if library == "httpx":
            return int((await http.get(URL, timeout=30)).text)
        async with aiohttp.ClientSession(middlewares=[middleware]) as session:
            return int(await (await session.get(URL)).text())

    for _ in range(2):
        backend = site.add()
        assert asyncio.run(get()) == backend.port
        assert clients[-1]._connection.closed
        until(lambda b=backend: library == "aiohttp" or not b.open, "the connection is closed")
        site.registrations[-1].deregister(wait=0)
    port = site.add().port
    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(lambda _: asyncio.run(get()), range(4))) == [port] * 4


def test_a_client_that_has_outlived_its_event_loop_raises(site: Site) -> None:
    site.add()
    client = AsyncClient(site.endpoint)
    http = httpx.AsyncClient(transport=AsyncServiceTransport(client, verify=False))
    resolver = client.registry.resolver("payment")

    async def first() -> None:
        await resolver.wait_ready(30)
        await http.get(URL, headers={"Connection": "close"}, timeout=30)

    asyncio.run(first())
    for use in (lambda: asyncio.run(http.get(URL)), resolver.pick, resolver.instances):
        with pytest.raises(ClientClosedError, match="after its event loop has stopped"):
            use()


@every_library
def test_name_with_an_underscore_is_a_service_while_it_is_registered(
    site: Site, library, monkeypatch
) -> None:
    external, backend = site.backend(), site.backend()
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{external.port}")  # stands in for DNS
    caller, url = site.open(library), "http://user_service/"
    assert caller.send("GET", url).text == str(external.port)
    site.register("127.0.0.1", "user-service", port=backend.port)
    until(lambda: caller.send("GET", url).text == str(backend.port))
    assert site.open(library).send("GET", url).text == str(backend.port)

    def destination() -> int | None:
        with suppress(library.connect_error):
            return int(caller.send("GET", url).text)
        return None

    site.registrations[0].set_status(Status.DOWN)
    until(lambda: destination() is None, "an unhealthy service keeps its name")
    site.registrations[0].deregister(wait=0)
    until(lambda: destination() == external.port)
    with pytest.raises(library.connect_error, match="user-service has no healthy"):
        site.open(library, services={"user_service": Service()}).send("GET", url)


def test_name_with_an_underscore_goes_to_dns_if_the_registry_is_unresponsive(
    site: Site, clock: Clock, monkeypatch
) -> None:
    external, fake = site.backend(), FakeRegistry()
    site.stack.callback(fake.stop)
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{external.port}")  # stands in for DNS
    caller = site.open(Httpx, fake.endpoint)
    with fake._changed, clock.expiring(1):  # the lock blocks every watch
        reply = caller.send("GET", "http://user_service/", timeout=httpx.Timeout(30, connect=1))
    assert reply.text == str(external.port)
