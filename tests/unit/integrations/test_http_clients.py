"""Service discovery in httpx, requests and aiohttp, with a real member and real HTTP servers."""

from __future__ import annotations

import asyncio
import importlib
import io
import os
import pickle
import socket
import ssl
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import aiohttp
import httpx
import pytest
import requests
import urllib3

from kvstore.client import Client, mesh
from kvstore.client.registry import (
    Balancer,
    Bulkhead,
    CircuitOpenError,
    ConsistentHash,
    LeastRequests,
    NoInstanceError,
    OutlierPolicy,
    Outliers,
    RetryPolicy,
)
from kvstore.integrations import services
from kvstore.integrations.httpx import ServiceTransport
from kvstore.integrations.requests import ServiceAdapter
from kvstore.integrations.services import Router, Service
from tests.support.certificates import CertificateAuthority
from tests.support.client.clock import Clock, clock
from tests.support.client.fake_registry import FakeRegistry
from tests.support.in_process.member_thread import member_thread
from tests.support.time_limits import until
from tests.unit.integrations.http_backends import Backend
from tests.unit.integrations.http_callers import Aiohttp, AsyncHttpx, Httpx, Requests

pytestmark = pytest.mark.integration


__all__ = ("clock",)

URL = "http://payment/charge"
LIBRARIES = (Httpx, AsyncHttpx, Requests, Aiohttp)
every_library = pytest.mark.parametrize("library", LIBRARIES)


def mainly(*libraries) -> pytest.MarkDecorator:
    """For tests of code that the libraries share. The other libraries run nightly."""
    others = [pytest.param(x, marks=pytest.mark.nightly) for x in LIBRARIES if x not in libraries]
    return pytest.mark.parametrize("library", [*libraries, *others])


class InOrder(Balancer):
    """Tries the instances in the order in which they were added."""

    def pick(self, instances, *, key="", avoid=()):
        ordered = sorted(instances, key=lambda each: each.id)
        return next((each for each in ordered if each.id not in avoid), None)


class Site:
    """Starts and registers backends, opens callers, and cleans up after a test."""

    def __init__(self, endpoint: str, clock: Clock, stack: ExitStack) -> None:
        self.endpoint, self.clock, self.stack = endpoint, clock, stack
        self.client = stack.enter_context(Client(endpoint))
        self.registrations = []

    def backend(self, *arguments, **options) -> Backend:
        backend = Backend(*arguments, **options)
        self.stack.callback(backend.stop)
        return backend

    def register(self, host: str, service: str = "payment", **fields) -> None:
        id = str(len(self.registrations))
        registration = self.client.registry.register(
            service, id=id, address=host, ttl=3600, **fields
        )
        self.stack.callback(registration.deregister, wait=0)
        self.registrations.append(registration)

    def add(self, behavior: int | str = 200, host="127.0.0.1", tls=None, **fields) -> Backend:
        backend = self.backend(behavior, host, tls)
        self.register(host, port=backend.port, **fields)
        return backend

    def closed_port(self) -> int:
        reserved = self.stack.enter_context(socket.socket())
        reserved.bind(("127.0.0.1", 0))
        return reserved.getsockname()[1]

    def open(self, library, endpoint: str = "", **options):
        caller = library(self.clock, endpoint or self.endpoint, **options)
        self.stack.callback(caller.close)
        return caller

    def in_order(self, library, ca=None, **settings):
        service = Service(**{"balancer": InOrder(), **settings})
        return self.open(library, ca=ca, services={"payment": service})


def succeeds(caller, library) -> bool:
    with suppress(library.connect_error):
        return caller.send("GET", URL).status == 200
    return False


@pytest.fixture(scope="module")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    directory = tmp_path_factory.mktemp("http-clients")
    with member_thread(directory) as member:
        yield member.address


@pytest.fixture
def site(registry: str, clock: Clock, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(urllib3.util.timeout, "time", SimpleNamespace(monotonic=clock))
    with ExitStack() as stack:
        yield Site(registry, clock, stack)


@every_library
def test_balances_reuses_connections_and_follows_the_registry(site: Site, library) -> None:
    first, second = site.add(), site.add(host="::1")
    caller = site.open(library)
    replies = [caller.send("GET", f"{URL}/a%2Fb?q=%26") for _ in range(4)]
    assert Counter(each.text for each in replies) == {str(first.port): 2, str(second.port): 2}
    assert {each.url for each in replies} == {f"{URL}/a%2Fb?q=%26"}
    for backend in (first, second):
        assert backend.connections == 1
        assert backend.received[0].path == "/charge/a%2Fb?q=%26"
        assert backend.received[0].headers["Host"] == "payment"
    site.registrations[0].deregister(wait=0)
    until(lambda: {caller.send("GET", URL).text for _ in range(2)} == {str(second.port)})


@every_library
def test_retries_only_what_is_safe(site: Site, library) -> None:
    bad, good = site.add(), site.add()
    key = {"Idempotency-Key": "1"}
    no_ejection = Outliers(OutlierPolicy(max_ejected_percent=0))
    caller = site.in_order(library, outliers=no_ejection, breaker=False)
    for behavior, method, body, headers, expected in [
        (502, "GET", None, None, 200),
        (503, "PUT", b"ab", None, 200),
        (504, "POST", b"ab", key, 200),
        ("drop", "POST", b"ab", key, 200),
        ("endless 503", "GET", None, None, 200),
        (500, "GET", None, None, 500),
        (429, "GET", None, None, 429),
        (503, "POST", b"ab", None, 503),
        (503, "POST", b"ab", {"Idempotency-Key": ""}, 503),
        (503, "PUT", [b"a", b"b"], None, 503),
        ("drop", "POST", b"ab", None, library.dropped),
        ("drop", "POST", [b"a", b"b"], key, library.dropped),
    ]:
        case = (behavior, method, body, headers)
        bad.behavior, bad.received, good.received = behavior, [], []
        if isinstance(expected, int):
            assert caller.send(method, URL, body, headers).status == expected, case
        else:
            with pytest.raises(expected):
                caller.send(method, URL, body, headers)
        content = b"ab" if body else b""
        assert [each.body for each in bad.received] == [content], case
        assert [each.body for each in good.received] == [content] * (expected == 200), case
        if behavior == "endless 503":
            until(lambda: not bad.open, "the discarded response is closed")


@every_library
def test_crash_between_headers_and_body_is_retried(site: Site, library) -> None:
    site.add("no body")
    good = site.add()
    caller = site.in_order(library)
    assert caller.send("GET", URL).text == str(good.port)
    with pytest.raises(library.truncated):
        caller.send("POST", URL, b"ab")
    assert [each.method for each in good.received] == ["GET"]


def test_aiohttp_does_not_resend_a_streamed_put(site: Site) -> None:
    """On its own, aiohttp resends a file, and version 3.13 sends a used iterator as no body."""
    backend = site.add()
    caller = site.open(Aiohttp)
    for body in ([b"a", b"b"], io.BytesIO(b"ab")):
        backend.behavior = 200
        caller.send("GET", URL)
        backend.behavior, backend.received = "drop", []
        with pytest.raises(aiohttp.ClientConnectionError):
            caller.send("PUT", URL, body)
        assert [each.body for each in backend.received] == [b"ab"]


@every_library
def test_streamed_post_fails_over_if_no_connection_was_made(site: Site, library) -> None:
    site.register("127.0.0.1", port=site.closed_port())
    good = site.add()
    assert site.in_order(library).send("POST", URL, [b"a", b"b"]).status == 200
    assert [each.body for each in good.received] == [b"ab"]


@every_library
def test_returns_the_last_response_and_then_opens_the_circuit(site: Site, library) -> None:
    backend = site.add(503)
    caller = site.open(library)
    assert caller.send("GET", URL) == (503, str(backend.port), URL)
    assert len(backend.received) == 3
    for _ in range(9):
        caller.send("POST", URL)
    with pytest.raises(library.connect_error, match="circuit default/payment is open") as raised:
        caller.send("GET", URL)
    assert isinstance(raised.value.__cause__, CircuitOpenError)
    assert len(backend.received) == 12


@mainly(Requests, AsyncHttpx)
def test_service_without_instances_is_usable_once_one_registers(site: Site, library) -> None:
    caller = site.open(library, retry=RetryPolicy(attempts=1))
    for _ in range(12):
        with pytest.raises(library.connect_error, match="payment has no healthy") as raised:
            caller.send("GET", URL)
        assert isinstance(raised.value.__cause__, NoInstanceError)
    site.add()
    until(lambda: succeeds(caller, library))


@every_library
def test_timeouts(site: Site, clock: Clock, library) -> None:
    slow, good = site.add("hang"), site.add()
    with clock.expiring(1, once=lambda: len(slow.received) == 1):
        reply = site.in_order(library, retry=RetryPolicy(attempt_s=1)).send("GET", URL)
    assert reply.text == str(good.port)
    with clock.expiring(1, once=lambda: len(slow.received) == 2), pytest.raises(library.timed_out):
        site.in_order(library).send("POST", URL, timeout=1)
    with clock.expiring(1, once=lambda: len(slow.received) == 3), pytest.raises(library.timed_out):
        site.in_order(library, timeout=1).send("POST", URL)
    assert [each.method for each in good.received] == ["GET"]


@every_library
def test_timeout_does_not_cover_a_large_response_body(site: Site, clock: Clock, library) -> None:
    backend, balancer, late = site.add("slow body"), LeastRequests(), clock.now + 2

    def pass_the_deadline() -> None:
        until(lambda: not balancer.in_flight("0") and clock.is_waiting(30), "the body is awaited")
        clock.advance(2)

    backend.on_stall = pass_the_deadline
    caller = site.open(library, timeout=1, services={"payment": Service(balancer=balancer)})
    assert len(caller.send("GET", URL).text) == 70_000
    assert clock.now == late


def test_total_timeout_of_aiohttp_ends_the_retries(site: Site, clock: Clock) -> None:
    slow, good = site.add("hang"), site.add()
    caller = site.in_order(Aiohttp)

    async def delay(request, handler):
        clock.advance(0.5)  # the session's timer starts before the service's deadline
        return await handler(request)

    async def get() -> None:
        timeout = aiohttp.ClientTimeout(total=1)
        await caller.session.get(URL, timeout=timeout, middlewares=[delay, caller.middleware])

    slow.on_stall = lambda: clock.advance(0.5)
    with pytest.raises(TimeoutError):
        caller.runner.run(get())
    assert good.connections == 0


def test_requests_accepts_every_form_of_timeout(site: Site, clock: Clock) -> None:
    backend = site.add()
    caller = site.open(Requests)
    for timeout in (None, (30, None), urllib3.Timeout(), urllib3.Timeout(total=30)):
        assert caller.send("GET", URL, timeout=timeout).status == 200
    backend.behavior = "hang"
    for timeout in ((30, 1), urllib3.Timeout(read=1), urllib3.Timeout(total=1)):
        backend.received = []
        with (
            clock.expiring(1, once=lambda: backend.received),
            pytest.raises(requests.Timeout) as raised,
        ):
            caller.send("POST", URL, timeout=timeout)
        assert raised.value.request.url == URL


@every_library
def test_redirects_cookies_credentials_and_proxies(site: Site, library, monkeypatch) -> None:
    payment, order, proxy = site.add(), site.add(service="order"), site.backend()
    monkeypatch.setenv("http_proxy", f"http://user:secret@127.0.0.1:{proxy.port}")
    caller = site.open(library)
    token = {"Authorization": "Bearer t"}
    reply = caller.send("GET", "http://payment/redirect?to=/next", headers=token)
    assert reply.url == "http://payment/next"
    headers = payment.received[-1].headers
    assert (headers["Cookie"], headers["Authorization"]) == ("session=1", "Bearer t")
    assert "Proxy-Authorization" not in headers

    caller.send("GET", "http://payment/redirect?to=http://order/", headers=token)
    headers = order.received[-1].headers
    assert (headers["Host"], headers["Cookie"], headers["Authorization"]) == ("order", None, None)

    assert not proxy.received
    external = site.backend(503)
    url = f"http://127.0.0.1:{external.port}/"
    assert caller.send("GET", url).text == str(proxy.port)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    assert site.open(library).send("GET", url).status == 503
    assert len(external.received) == 1


@every_library
def test_another_site_cannot_redirect_to_a_service(site: Site, library, monkeypatch) -> None:
    payment, external, proxy = site.add(), site.backend(), site.backend()
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy.port}")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    caller = site.open(library)
    url = f"http://127.0.0.1:{external.port}/redirect?to={URL}"
    assert caller.send("GET", url).text == str(proxy.port)
    assert not payment.received
    assert caller.send("GET", URL).text == str(payment.port)


@pytest.mark.parametrize(
    ("library", "auth"), [(Httpx, httpx.DigestAuth), (Requests, requests.auth.HTTPDigestAuth)]
)
def test_digest_authentication_resends_through_the_service(site: Site, library, auth) -> None:
    backend = site.add(401)
    site.open(library).session.get(URL, auth=auth("user", "password"))
    assert 'uri="/charge"' in backend.received[1].headers["Authorization"]


@every_library
def test_https_verifies_the_service_name(site: Site, library, tmp_path) -> None:
    ca = CertificateAuthority(tmp_path, strict=True)  # each library applies its own rules
    names: list[str] = []

    def serving(host: str) -> ssl.SSLContext:
        issued, context = ca.issue(hosts=[host]), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(issued.cert, issued.key)
        context.sni_callback = lambda _, name, __: names.append(name)
        return context

    wrong, right = site.add(tls=serving("127.0.0.1")), site.add(tls=serving("payment"))
    site.register("127.0.0.1", "order", port=right.port)
    listed = {
        "payment": Service(balancer=InOrder()),
        "pay.example": Service("payment", server_name="payment"),
    }
    caller = site.open(library, ca=ca.file, services=listed)
    assert caller.send("POST", "https://payment/").text == str(right.port)
    assert caller.send("POST", "https://pay.example/").text == str(right.port)
    assert set(names) == {"payment"}
    # The open connection to the same address was verified for another name.
    with pytest.raises(library.connect_error, match="order"):
        caller.send("GET", "https://order/")
    assert (len(wrong.received), len(right.received)) == (0, 2)


@mainly(Httpx, Requests, Aiohttp)
def test_named_port_and_hash_header(site: Site, library) -> None:
    site.register("127.0.0.1", port=site.closed_port())  # lacks the named port
    for backend in (site.backend(), site.backend()):
        site.register("127.0.0.1", ports={"main": site.closed_port(), "admin": backend.port})
    service = Service("payment", port="admin", balancer=ConsistentHash(), hash_header="X-User")
    caller = site.open(library, services={"admin:9": service})
    for user in "abc":
        replies = {caller.send("POST", "http://admin:9/", headers={"x-user": user}) for _ in "123"}
        assert [each.status for each in replies] == [200]


@mainly(Httpx, Aiohttp)
def test_mesh_policy_applies(site: Site, library) -> None:
    old, new = site.add(version="v1"), site.add(503, version="v2")
    site.stack.callback(site.client.delete, "/kvstore/mesh/", prefix=True)
    assert site.client.call(mesh.apply({"policy.yaml": POLICY})).accepted
    assert site.open(library, caller="order").send("GET", URL).status == 503
    assert (len(old.received), len(new.received)) == (0, 2)


POLICY = """
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: payment}
spec:
  hosts: [payment]
  http: [{route: [{destination: {host: payment, subset: v2}}], retries: {attempts: 1}}]
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: payment}
spec: {host: payment, subsets: [{name: v2, labels: {version: v2}}]}
"""


@every_library
def test_unreachable_registry(site: Site, clock: Clock, library) -> None:
    backend, fake = site.backend(), FakeRegistry()
    site.stack.callback(fake.stop)
    with Client(fake.endpoint) as client:
        client.registry.register("payment", address=backend.host, port=backend.port)
    caller = site.open(library, fake.endpoint, services={"order": Service(timeout=1)})
    caller.send("GET", URL)
    fake.stop()
    with (
        clock.expiring(1),
        pytest.raises(library.connect_timeout, match="order: no response from the registry"),
    ):
        caller.send("GET", "http://order/")
    assert caller.send("GET", URL).status == 200


@pytest.mark.parametrize("library", [AsyncHttpx, Aiohttp])
def test_cancellation_releases_the_connection_and_the_permit(site: Site, library) -> None:
    backend = site.add("hang")
    caller = site.in_order(library, bulkhead=Bulkhead(1))

    async def cancel() -> None:
        task = asyncio.create_task(caller.asend("GET", URL))
        await asyncio.to_thread(until, lambda: backend.received)
        with pytest.raises(library.connect_error):
            await caller.asend("GET", URL)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await asyncio.to_thread(until, lambda: not backend.open)

    caller.runner.run(cancel())
    backend.behavior = 200
    assert caller.send("GET", URL).status == 200
    assert len(backend.received) == 2


@pytest.mark.parametrize("library", [Httpx, Requests])
def test_threads_share_one_resolver(site: Site, library) -> None:
    backends = site.add(), site.add()
    caller = site.open(library)
    with ThreadPoolExecutor(8) as threads:
        assert set(threads.map(lambda _: caller.send("GET", URL).status, range(16))) == {200}
    assert [len(each.received) for each in backends] == [8, 8]


def test_which_hosts_are_services(site: Site, monkeypatch) -> None:
    def resolve(url: str, **options) -> str | None:
        router = Router(site.client, Client, lambda _: None, options)
        parsed = httpx.URL(url)
        route = router.route(parsed.scheme, parsed.host, parsed.port)
        for resolver in router.detach()[1]:
            resolver.close()
        return route and f"{route.service.namespace}/{route.service.name}"

    assert resolve("https://Payment:443/", namespace="shop") == "shop/payment"
    for host in ("localhost", "payment:8080", "payment.", "a.b", "10.0.0.1", "[::1]", "7", "a_b"):
        assert resolve(f"http://{host}/") is None, host
    assert resolve("ftp://payment/") is None
    listed = {"Pay.Shop": Service("payment", namespace="shop")}
    assert resolve("http://pay.shop/", services=listed, only_listed=True) == "shop/payment"
    assert resolve("http://order/", services=listed, only_listed=True) is None
    monkeypatch.setattr(services, "SERVICES_MAX", 0)
    assert resolve("http://pay.shop/", services=listed) == "shop/payment"
    with pytest.raises(NoInstanceError, match="list 'order' in services="):
        resolve("http://order/")
    assert resolve("http://some_container/") is None


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"timeuot": 1}, "unexpected keyword argument 'timeuot'"),
        ({"services": ["payment"]}, "pass a mapping"),
        ({"services": {"payment": "payment"}}, "pass a mapping"),
        ({"services": {"http://payment": Service()}}, "use 'host' or 'host:port'"),
        ({"services": {"pay.shop": Service()}}, "not a DNS label"),
        ({"services": {"a": Service(balancer=InOrder())}, "caller": ""}, "mesh policies"),
        ({"client": "127.0.0.1:1"}, "pass a kvstore.client.Client"),
    ],
)
def test_invalid_options_are_rejected(options, message) -> None:
    options = {"client": Client, **options}
    with pytest.raises((TypeError, ValueError), match=message):
        ServiceTransport(verify=False, **options)


def test_adapter_cannot_be_pickled() -> None:
    with pytest.raises(TypeError, match="create one in each process"):
        pickle.dumps(ServiceAdapter(Client))


@pytest.mark.parametrize("name", ["aiohttp", "httpx", "requests"])
def test_missing_library_names_the_package(name: str, monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, name, None)
    monkeypatch.delitem(sys.modules, f"kvstore.integrations.{name}")
    with pytest.raises(ImportError, match=f"pip install {name}$"):
        importlib.import_module(f"kvstore.integrations.{name}")
