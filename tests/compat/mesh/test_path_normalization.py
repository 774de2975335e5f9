"""Tests which paths real proxies forward, and that no spelling of a path avoids a check."""

from __future__ import annotations

import json
import re
import socket
import threading
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPResponse
from itertools import chain, product
from pathlib import Path
from random import Random
from typing import Any
from urllib.parse import unquote

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.extensions.mesh.envoy.push_context import PushContext
from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.explain.explanation import explain
from kvstore.extensions.mesh.explain.request import Request
from kvstore.model.instances import Instance
from tests.support.mesh.checking_gateway import (
    STAFF,
    Edited,
    Site,
    activate,
    custom,
    resource,
    route,
)
from tests.support.mesh.envoys import Envoy, XdsServer
from tests.support.mesh.gateways import Gateway
from tests.support.mesh.real_backends import Backend, express, flask, nginx, servlet_containers
from tests.support.mesh.samples import services
from tests.support.mesh.streams import EchoCalls
from tests.support.policies.readings import check_readings
from tests.support.policies.spellings import protected_hosts, resources_of, spelling
from tests.support.ports import free_ports
from tests.support.sizes import nightly
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.compat]

MODES = ("DEFAULT", "NONE", "BASE", "MERGE_SLASHES", "DECODE_AND_MERGE_SLASHES")
ODD = "/projects/a%2Fb//c%5Cd?next=%2F//x"
DECODED = "/projects/a/b/c/d?next=%2F//x"
EVERYTHING = {"uri": {"prefix": "/"}}
GATEWAY = Instance(
    *("shop", "gateway", "1", "127.0.0.1", {"http": 8080}),
    metadata={"istio": "ingressgateway", "open": "true"},
)
SEPARATORS = ("/", "//", "%2F", "%2f", "%5C", "\\", "/%2F")
SPELLINGS = (
    *(f"/{first}v1{second}admin" for first, second in product(("", *SEPARATORS), SEPARATORS)),
    *(
        f"/public{first}{dots}{second}v1/admin"
        for first, second in product(("/", "%2F", "%5c", "\\"), repeat=2)
        for dots in ("..", "%2e%2E", "..;x", "%2e.;x")
    ),
    *(f"/v1{first}.{second}admin" for first, second in product(("/", "%2F"), repeat=2)),
    *("/v1/%61dmin", "/%761/admin", "/v1%%32%46admin", "/public/a%2F..%2F..%2Fv1/admin"),
    *("//v1/admin/%FF", "//v1/admin/\xff", "//v1/admin?a=b"),
)
"""Paths that some applications resolve to `/v1/admin`."""
SAMPLE = (*SPELLINGS[:-7:5], *SPELLINGS[-7:])
"""Every separator in both positions and every kind of dot segment, but not all combinations."""


def deny(name: str = "admin", **operation: list[str]) -> str:
    rule = {"to": [{"operation": {"paths": ["/v1/admin*"], **operation}}]}
    return resource("AuthorizationPolicy", name, {"action": "DENY", "rules": [rule]})


def split(host: str, **annotations: str) -> tuple[str, str]:
    """Returns routes for a host on which only `/v1/admin` has these annotations."""
    name = host.replace("*", "any")
    admin = route(f"{name}-admin", {"uri": {"prefix": "/v1/admin"}}, host, **annotations)
    return admin, route(name, EVERYTHING, host)


def exchange(connection: socket.socket, path: str, host: str) -> tuple[str | int, bool]:
    """Returns the path that the application received, or else the status, and whether the proxy
    closes the connection."""
    connection.sendall(f"GET {path} HTTP/1.1\r\nhost: {host}\r\n\r\n".encode("latin-1"))
    with closing(HTTPResponse(connection)) as response:
        response.begin()
        body = response.read()
    result = json.loads(body)["path"] if response.status == 200 else response.status
    return result, response.will_close


def received(port: int, path: str, host: str = "shop.test") -> str | int:
    return all_received(port, [path], host)[0]


def is_admin(path: str | int) -> bool:
    """Resolves a path like the most tolerant application."""
    segments: list[str] = []
    for each in re.split(r"[/\\]", unquote(str(path).partition("?")[0])):
        if each.partition(";")[0] == "..":
            del segments[-1:]
        elif each not in ("", "."):
            segments.append(each)
    return segments[:2] == ["v1", "admin"]


def all_received(port: int, paths: Iterable[str], host: str = "shop.test") -> list[str | int]:
    """Sends the requests on one connection, for as long as the proxy keeps it open."""
    found: list[str | int] = []
    remaining = iter(paths)
    for first in remaining:
        with socket.create_connection(("127.0.0.1", port), timeout=20) as connection:
            for path in chain([first], remaining):
                result, will_close = exchange(connection, path, host)
                found.append(result)
                if will_close:
                    break
    return found


def bypasses(port: int, host: str = "shop.test", paths: Sequence[str] = SPELLINGS) -> list[str]:
    results = zip(paths, all_received(port, paths, host), strict=True)
    return [path for path, result in results if is_admin(result)]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(tmp_path_factory.mktemp("gateway"), stack)


def test_the_spellings_reach_an_unprotected_application(site: Site) -> None:
    site.apply(route("all", EVERYTHING), paths="BASE")
    assert len(bypasses(site.gateway.port)) > 0.9 * len(SPELLINGS)


@pytest.mark.parametrize(
    ("mode", "paths"),
    [
        pytest.param("DEFAULT", SPELLINGS, id="DEFAULT"),
        *(pytest.param(mode, SAMPLE, id=f"{mode}-sample") for mode in MODES[1:]),
        *(pytest.param(mode, SPELLINGS, id=mode, marks=pytest.mark.nightly) for mode in MODES[1:]),
    ],
)
def test_no_spelling_avoids_a_check(site: Site, mode: str, paths: Sequence[str]) -> None:
    site.programs["a"].status = 403
    checked = {"to": [{"operation": {"hosts": ["custom.test"], "paths": ["/v1/admin*"]}}]}
    allowed = [
        {"to": [{"operation": {"hosts": ["allow.test"], "paths": ["/public/*"]}}]},
        {"to": [{"operation": {"hosts": ["except.test"], "notPaths": ["/v1/admin*"]}}]},
        {"to": [{"operation": {"notHosts": ["allow.test", "except.test"]}}]},
    ]
    site.apply(
        route("others", EVERYTHING, "*"),
        deny(hosts=["deny.test"]),
        deny("template", hosts=["template.test"], paths=["/{*}/admin", "/{*}/admin/{**}"]),
        custom("a", checked),
        resource("AuthorizationPolicy", "allow", {"rules": allowed}),
        *split("key.test", open="false"),
        *split("limit.test", limit="1/hour"),
        route("only", {"uri": {"prefix": "/public"}}, "only.test", open="true"),
        paths=mode,
    )
    port = site.gateway.port
    until(lambda: received(port, "/v1/admin", "limit.test") == 429, "the limit is reached")
    names = ("deny", "template", "custom", "allow", "except", "key", "limit", "only")
    hosts = [f"{name}.test" for name in names]
    assert {host: found for host in hosts if (found := bypasses(port, host, paths))} == {}
    assert {received(port, "/public/a", host) for host in hosts} == {"/public/a"}


def test_a_policy_decodes_only_the_hosts_that_it_matches(site: Site) -> None:
    hosts = ["shop.test", "shop.test:*", "*.shop.test"]
    site.apply(route("all", EVERYTHING, "*"), deny(hosts=hosts, notHosts=["git.shop.test"]))
    port = site.gateway.port
    for host in ("shop.test", "SHOP.Test", "shop.test:80", "shop.test.", "a.b.Shop.test"):
        assert received(port, ODD, host) == DECODED, host
        assert received(port, "/public/..%2Fv1//admin", host) == 403, host
    for host in ("git.test", "GIT.shop.test", "myshop.test", "payment.lb.kvstore.local"):
        assert received(port, ODD, host) == ODD, host


def test_a_condition_on_the_host_header_leaves_other_hosts_alone(site: Site) -> None:
    policy = json.loads(deny())
    policy["spec"]["rules"][0]["when"] = [{"key": "request.headers[Host]", "values": ["shop*"]}]
    expected = {("shop.test", "/v1;x/admin"): 403, ("git.test", "/v1;x/admin"): 200}
    check_statuses(site, [route("all", EVERYTHING, "*"), json.dumps(policy)], expected)
    assert received(site.gateway.port, ODD, "shop.test") == DECODED
    assert received(site.gateway.port, ODD, "git.test") == ODD


def test_malformed_escapes_pass_only_where_nothing_depends_on_the_path(site: Site) -> None:
    resources = (
        *split("key.test", open="false"),
        deny(hosts=["deny.test"]),
        rewriting("rewrite.test", "/public/"),
        route("all", EVERYTHING, "*"),
    )
    expected = {
        (f"{name}.test", path): 200 if name == "free" or "%25" in path else 403
        for name in ("key", "deny", "rewrite", "free")
        for path in ("/v1/%u0061dmin", "/v1/ad%6=in", "/%2>%2>/a", "/v1/%25u0061dmin")
    }
    check_statuses(site, resources, expected)


def test_a_policy_for_one_gateway_leaves_the_others_alone(site: Site) -> None:
    def api(kind: str, name: str, spec: Any) -> str:
        version = "gateway.networking.k8s.io/v1"
        fields = {"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}
        return json.dumps(fields)

    resources = []
    for name in ("bank", "git"):
        listener = {"name": "a", "port": 80, "protocol": "HTTP", "hostname": f"*.{name}.test"}
        rules = [{"backendRefs": [{"name": "payment", "port": 80}]}]
        resources += (
            api("Gateway", name, {"gatewayClassName": "kvstore", "listeners": [listener]}),
            api("HTTPRoute", name, {"parentRefs": [{"name": name}], "rules": rules}),
        )
    policy = json.loads(deny())
    target = {"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "bank"}
    policy["spec"]["targetRefs"] = [target]
    site.apply(*resources, json.dumps(policy))
    port = site.gateway.port
    assert received(port, ODD, "a.git.test") == ODD
    assert received(port, ODD, "A.Bank.test:8080") == DECODED
    assert bypasses(port, "A.Bank.test:8080") == []


def test_routes_decode_only_their_own_host(site: Site) -> None:
    projects = route("projects", {"uri": {"prefix": "/projects"}}, "git.shop.test", open="true")
    site.apply(*split("*.shop.test", open="false"), projects, route("all", EVERYTHING, "*"))
    port = site.gateway.port
    for host in ("a.shop.test", "A.SHOP.test:8080", "a.shop.test."):
        assert received(port, ODD, host) == DECODED, host
        assert received(port, "/public/..%2Fv1//admin", host) == 401, host
    for host in ("git.shop.test", "GIT.shop.test:80", "shop.test"):
        assert received(port, ODD, host) == ODD, host
    assert received(port, "/projects/..%2Fadmin", "git.shop.test") == 403


@pytest.mark.parametrize(
    ("rewrite", "expected"),
    [
        ({"uri": "/public/"}, ["/public/a%2Fb", 403]),
        ({"uriRegexRewrite": {"match": "^/", "rewrite": "/public/"}}, ["/public/a%2Fb", 403]),
        ({"authority": "other.test"}, ["/a%2Fb", "/..%2Fadmin"]),
    ],
)
def test_a_path_cannot_escape_from_a_rewritten_prefix(
    site: Site, rewrite: Any, expected: list[str | int]
) -> None:
    http = [{"rewrite": rewrite, "route": [{"destination": {"host": "payment"}}]}]
    spec = {"hosts": ["shop.test"], "gateways": ["shop"], "http": http}
    site.apply(resource("VirtualService", "public", spec, open="true"))
    assert [received(site.gateway.port, each) for each in ("/a%2Fb", "/..%2Fadmin")] == expected


def test_the_decoded_path_selects_the_route_and_its_checks(site: Site) -> None:
    port = site.gateway.port
    site.apply(*split("shop.test", open="false", key_parameter="key"))
    assert received(port, "//v1%2Fadmin?key=good&a=%2F") == "/v1/admin?a=%2F"
    site.apply(*split("shop.test", max_body="1"))
    assert site.status(path="/v1%2Fadmin", body=b"xx") == 413
    assert site.status(path="/v1%2Fadmin", body=iter([b"xx"])) == 413
    admin = {"uri": {"prefix": "/v1/admin"}}
    forward = [{"destination": {"host": "payment"}}]
    http = [
        {"match": [admin | STAFF], "route": forward},
        {"match": [admin], "directResponse": {"status": 403}},
        {"route": forward},
    ]
    spec = {"hosts": ["shop.test"], "gateways": ["shop"], "http": http}
    site.apply(site.tokens, resource("VirtualService", "staff", spec))
    assert bypasses(port) == []
    assert site.status(site.staff, "/v1%2Fadmin") == 200


def test_grpc_web_is_translated_after_decoding(tmp_path: Path) -> None:
    server = {"port": {"number": 80, "name": "web", "protocol": "GRPC-WEB"}, "hosts": ["*"]}
    resources = (
        resource("Gateway", "shop", {"servers": [server]}),
        *split("shop.test", open="false"),
    )
    message, headers = (
        b"\0\0\0\0\2hi",
        {"host": "shop.test", "content-type": "application/grpc-web"},
    )
    with ExitStack() as stack:
        calls = EchoCalls()
        stack.callback(calls.stop)
        gateway = Gateway(tmp_path, {"payment": calls.port}, "\n---\n".join(resources), open=True)
        stack.callback(gateway.stop)
        connection = stack.enter_context(
            closing(HTTPConnection("127.0.0.1", gateway.port, timeout=20))
        )
        connection.request("POST", "//tests.Echo/Call", message, headers)
        body = connection.getresponse().read()
    assert body.startswith(message) and b"grpc-status:0" in body


def test_the_script_decodes_like_envoy(site: Site) -> None:
    parts = ("/a", "/", "%2f", "%5C", ".", "%2E.")
    paths = [f"/{''.join(each)}?b=/..%2F" for each in product(parts, repeat=3)]
    port, everything = site.gateway.port, route("all", EVERYTHING)
    site.apply(everything, paths="BASE")
    normalized = list(map(str, all_received(port, paths)))
    site.apply(everything, paths="DECODE_AND_MERGE_SLASHES")
    distinct = sorted(set(normalized))
    # Envoy merges a path that has only slashes into two, and the script into one.
    merged = (re.sub(r"^//\?", "/?", str(each)) for each in all_received(port, distinct))
    decoded = dict(zip(distinct, merged, strict=True))
    site.apply(everything, deny())
    assert list(map(str, all_received(port, paths))) == [decoded[each] for each in normalized]


def test_a_listener_without_the_script_denies(site: Site) -> None:
    """Open connections keep the listener of an older member."""

    def without_script(listener: Any) -> None:
        config = listener.default_filter_chain.filters[0].typed_config
        config.value = config.value.replace(b"normalize_path", b"something_else")

    resources = (*split("key.test", open="false"), route("all", EVERYTHING), deny(hosts=["shop*"]))
    site.publish(Edited(site.translation(*resources), ResourceType.LISTENER, without_script))
    port = site.gateway.port
    assert [received(port, "//v1/admin", host) for host in ("key.test", "shop.test")] == [403, 403]


class Sidecar:
    """A sidecar of `payment` that also calls it."""

    def __init__(self, site: Site, directory: Path, stack: ExitStack) -> None:
        self.ports = self.inbound, outbound, proxy = free_ports(3)
        application = f"127.0.0.1:{site.programs['payment'].server_port}"
        node = {
            "inbound": {"8080": {"listen": f"127.0.0.1:{self.inbound}", "to": application}},
            "calls": {"payment": f"127.0.0.1:{outbound}"},
            "proxy": f"127.0.0.1:{proxy}",
        }
        self._discovery = XdsServer(site.translation())
        stack.callback(self._discovery.stop)
        self._envoy = Envoy(directory, self._discovery, node)
        stack.callback(self._envoy.stop)

    def publish(self, translation: Any) -> None:
        """Returns when the worker thread uses the new listeners."""
        activate(self._discovery, self._envoy, translation)
        received(self.inbound, "/settled")


@pytest.fixture(scope="module")
def sidecar(site: Site, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sidecar]:
    with ExitStack() as stack:
        yield Sidecar(site, tmp_path_factory.mktemp("sidecar"), stack)


@pytest.mark.parametrize(
    ("mode", "expected"),
    [
        ("DEFAULT", "/files/a%2Fb//c"),
        ("NONE", "/files/./%61%2Fb//c"),
        ("BASE", "/files/a%2Fb//c"),
        ("MERGE_SLASHES", "/files/a%2Fb/c"),
        ("DECODE_AND_MERGE_SLASHES", "/files/a/b/c"),
    ],
)
def test_all_proxies_apply_the_mesh_setting(
    site: Site, sidecar: Sidecar, mode: str, expected: str
) -> None:
    sent, everything = "/files/./%61%2Fb//c", route("all", EVERYTHING)
    inbound = sidecar.inbound
    site.apply(everything, paths=mode)
    sidecar.publish(site.translation(everything, paths=mode))
    assert received(site.gateway.port, sent) == expected
    assert [received(port, sent, "payment") for port in sidecar.ports] == [expected] * 3

    # An explicit setting also holds where checks depend on the path, unless it is ambiguous.
    site.apply(*split("shop.test", open="false"), deny(), paths=mode)
    sidecar.publish(site.translation(deny(), paths=mode))
    kept = "/files/a/b" if mode in ("DEFAULT", "DECODE_AND_MERGE_SLASHES") else "/files/a%2Fb"
    until(lambda: received(inbound, "/v1/admin") == 403, "the policy applies")
    until(lambda: received(inbound, "/files/a%2Fb") == kept, "the new listener is active")
    assert received(site.gateway.port, "/files/a%2Fb") == kept
    assert bypasses(inbound) == []


@pytest.fixture(scope="module")
def backends(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Backend]]:
    with ExitStack() as stack:
        yield {
            "Express": express(tmp_path_factory.mktemp("express"), stack),
            "Flask": flask(stack),
            "nginx": nginx(tmp_path_factory.mktemp("nginx"), stack),
        }


def check_backends(
    site: Site,
    sidecar: Sidecar,
    backends: dict[str, Backend],
    seed: int,
    count: int,
    *,
    explains_alone: bool = False,
) -> None:
    """Sends `count` spellings to each kind of host, and has the backends read what is forwarded.

    With `explains_alone`, `mesh explain` gets only the requested host's resources, which is faster.
    """
    rng, mode = Random(seed), MODES[seed % len(MODES)]
    hosts = protected_hosts(rng)
    translation = site.translation(*resources_of(hosts), paths=mode)
    site.publish(translation)
    sidecar.publish(translation)
    wrong, outcomes = [], Counter[str]()
    for host in hosts:
        if explains_alone:
            translation = site.translation(*resources_of([host]), paths=mode)
        push = PushContext(translation._push.policies, services(GATEWAY))
        paths = [*host.legitimate, *host.known, *(spelling(rng, host) for _ in range(count))]
        for port in (site.gateway.port, sidecar.inbound)[: 1 + bool(host.action)]:
            results = dict(zip(paths, all_received(port, paths, host.name), strict=True))
            wrong += (
                f"{host.title}: {path} got {results[path]}"
                for path in host.legitimate
                if isinstance(results[path], int)
            )
            for path, result in results.items():
                outcomes[str(result) if isinstance(result, int) else "forwarded"] += 1
                wrong += (
                    f"{host.title}: {path} is forwarded as {result}, and {name} serves {served}"
                    for name, backend in backends.items()
                    if isinstance(result, str)
                    and (served := backend.served(result))
                    and not host.exposes(served, result)
                )
                if port == site.gateway.port and result not in (400, 401):
                    request = Request(host=host.name, path=path)
                    (verdict,) = explain(push, "gateway:80", "shop", request=request).verdicts
                    if (verdict.status == 403) != (result == 403):
                        wrong.append(f"{host.title}: {path} got {result}, explain: {verdict}")
    assert not wrong, f"seed {seed}, {mode}:\n" + "\n".join(wrong)
    assert min(outcomes["forwarded"], outcomes["403"]) > outcomes.total() / 10, outcomes


@pytest.mark.parametrize(
    ("seed", "count", "alone"), [(0, 6, True), *(nightly(it, 50, False) for it in range(10))]
)
def test_backends_serve_only_what_was_authorized(
    site: Site, sidecar: Sidecar, backends: dict[str, Backend], seed: int, count: int, alone: bool
) -> None:
    assert backends["Express"].served("/V1/Admin/") == "/v1/admin"
    assert backends["Flask"].served("/a%2Fb%3Ac") == "/a/b:c"
    assert backends["nginx"].served("/a/..%2Fb//c") == "/b/c"
    check_backends(site, sidecar, backends, seed, count, explains_alone=alone)


@pytest.mark.parametrize(("seed", "count"), [(0, 4), *(nightly(it, 100) for it in range(1, 6))])
def test_backends_read_only_what_was_authorized(
    site: Site, sidecar: Sidecar, backends: dict[str, Backend], seed: int, count: int
) -> None:
    check_readings(site, sidecar, backends, seed, count)


@pytest.fixture(scope="module")
def containers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Backend]]:
    with ExitStack() as stack:
        yield servlet_containers(tmp_path_factory.mktemp("servlets"), stack)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", range(len(MODES)))
def test_servlet_containers_serve_only_what_was_authorized(
    site: Site,
    sidecar: Sidecar,
    backends: dict[str, Backend],
    containers: dict[str, Backend],
    seed: int,
) -> None:
    assert {each.served("/a;x/b;y") for each in containers.values()} == {"/a/b"}
    check_backends(site, sidecar, backends | containers, seed, 15)
    check_readings(site, sidecar, backends | containers, seed, 30)


def test_harmless_spellings_are_forwarded_unchanged(site: Site) -> None:
    def service(name: str, *http: Any) -> str:
        spec = {"hosts": [f"{name}.test"], "gateways": ["shop"], "http": http}
        return resource("VirtualService", name, spec)

    forward = {"route": [{"destination": {"host": "payment"}}]}
    hidden = [{"uri": {"prefix": "/v1/admin"}}, {"uri": {"regex": "/users/[^/]+/secret"}}]
    site.apply(
        service("all", forward),
        service(
            "slow", {"match": [{"uri": {"regex": "/.+/x.*"}}], "timeout": "9s", **forward}, forward
        ),
        service("hides", {"match": hidden, "redirect": {"uri": "/"}}, forward),
    )
    harmless = [ODD, "/;jsessionid=1", "/v1;x/items", "/v1%2Fitems", "/users/1;2", "/a%3Ab?c=/../;"]
    port, anything = site.gateway.port, [*harmless, "//v1;x/admin", "/a/..%2Fb"]
    assert all_received(port, harmless, "hides.test") == harmless
    assert [all_received(port, anything, it) for it in ("all.test", "slow.test")] == [anything] * 2


def test_a_regex_rewrite_is_checked_with_other_limits(site: Site) -> None:
    rewrite = {"uriRegexRewrite": {"match": "^/static(.*)", "rewrite": r"/public/\1"}}
    http = [{"rewrite": rewrite, "route": [{"destination": {"host": "payment"}}]}]
    spec = {"hosts": ["shop.test"], "gateways": ["shop"], "http": http}
    site.apply(resource("VirtualService", "public", spec, max_body="1"))
    assert site.status(path="/statica", body=iter([b"x"])) == 200
    assert site.status(path="/statica", body=iter([b"xx"])) == 413
    assert site.status(path="/static../a", body=iter([b"x"])) == 403
    assert site.status({"x-kvstore-path": "/a"}, "/static../a") == 403
    assert site.status(path="/static../" + "a" * 9_000) == 403
    assert site.status(path="/static" + "a" * 9_000) == 200
    echo = site.gateway.request("shop.test", "/statica..b?c=/../").payload
    assert echo["path"] == "/public/a..b?c=/../"
    assert "x-kvstore-path" not in echo["headers"]


def rewriting(host: str, rewrite: Any, match: Any = EVERYTHING, *first: Any) -> str:
    """Returns an open route after `first`. `rewrite` is a prefix, or a regex and a substitution."""
    fields = {"uri": rewrite}
    if not isinstance(rewrite, str):
        fields = {"uriRegexRewrite": dict(zip(("match", "rewrite"), rewrite, strict=True))}
    http = [{"match": [match], "rewrite": fields, "route": [{"destination": {"host": "payment"}}]}]
    spec = {"hosts": [host], "gateways": ["shop"], "http": [*first, *http]}
    return resource("VirtualService", f"open-{host}", spec, open="true")


def check_statuses(site: Site, resources: Sequence[str], expected: dict[Any, int]) -> None:
    """Compares Envoy and `mesh explain` with the statuses for pairs of a host and a path."""
    translation = site.translation(*resources)
    site.publish(translation)
    results = {(host, path): received(site.gateway.port, path, host) for host, path in expected}
    assert {at: it if isinstance(it, int) else 200 for at, it in results.items()} == expected
    push = PushContext(translation._push.policies, services(GATEWAY))
    for (host, path), status in expected.items():
        request = Request(host=host, path=path)
        (verdict,) = explain(push, "gateway:80", "shop", request=request).verdicts
        assert (verdict.status == 403) == (status == 403), (host, path)


def test_only_readings_with_more_protection_are_denied(site: Site) -> None:
    def uri(how: str, text: str) -> Any:
        return {"uri": {how: text}}

    redirect = {"match": [uri("exact", "/docs")], "redirect": {"uri": "/docs/"}}
    spec = {"hosts": ["shop.test"], "gateways": ["shop"], "http": [redirect]}
    resources = (
        resource("VirtualService", "docs", spec),
        route("files", uri("prefix", "/files"), open="false"),
        route("other-files", uri("exact", "/Files")),
        route("users", uri("exact", "/users"), open="false"),
        route("user", uri("prefix", "/users/")),
        route("login", uri("exact", "/login"), limit="100/second"),
        route("upload", uri("exact", "/upload"), max_body="1"),
        route("paid", {"queryParams": {"tier": {"exact": "paid"}}}, open="false"),
        route("all", EVERYTHING),
        route("canary", uri("exact", "/new"), "open.test", to="a"),
        route("rest", EVERYTHING, "open.test"),
    )
    denied = ("/FILES", "/users/", "/Login", "/upload/", "/?tier=a&tier=paid", "/?tier%5B%5D=paid")
    passed = ("/Files", "/users/1", "/docs/", "/Items/", "/?tier=a&tier=b", "/?a=paid&a=%20")
    expected = {("shop.test", it): 403 if it in denied else 200 for it in (*denied, *passed)}
    check_statuses(site, resources, expected | {("open.test", "/New/"): 200})


def test_a_rule_for_get_covers_head(site: Site) -> None:
    site.apply(route("all", EVERYTHING), deny(methods=["GET"]))
    with closing(site.connect()) as connection:
        connection.request("HEAD", "/v1/admin", headers={"host": "shop.test"})
        assert connection.getresponse().status == 403
    assert site.status(path="/v1/admin", body=b"x") == 200


VERSIONED = (r"^/api/v[0-9]+(.*)", r"/\1")
SPLITTING = (
    (VERSIONED, "/api/v1admin"),
    (VERSIONED, "/api/v1admin;x"),
    (VERSIONED, "/api/v1;x/admin"),
    ((r"^/api/v\d+/?", "/"), "/api/v1admin"),
    ((r"(?i)^/(?P<a>API|[(]|\Q)\E)/V1/*(.*N|.*S)$", r"/public/\2"), "/api/v1admin"),
    ((r"^/old/(.*)|^/api/v\d+(?:[/-]?(.+))?", r"/\1\2"), "/api/v1-admin"),
    ((r"^/api/v\d+/([a-z]+)[0-9]*$", r"/\1"), "/api/v1/admin7"),
    ((r"^/api/v1(?:x/|)(.*)", r"/\1"), "/api/v1admin"),
    ((r"^/api/v1(/|$)?(.*)", r"/\2"), "/api/v1admin"),
    ("/", "/api/v1admin"),
)
"""Rewrites, each with a path that it gives the meaning of `/api/v1/admin`."""


@pytest.mark.parametrize("guard", ["/api/v1/admin", "*/admin", "/api/{*}/admin", "key", "regex"])
def test_a_rewrite_cannot_split_off_a_protected_segment(site: Site, guard: str) -> None:
    is_rule, admin = "/" in guard, {"uri": {"prefix": "/api/v1/admin"}}
    hidden = {"uri": {"regex": "/api/v[0-9]+/(admin|root)"}}
    first = [{"match": [hidden], "directResponse": {"status": 401}}] * (guard == "regex")
    resources, expected = [deny(paths=[guard])] if is_rule else [], {}
    for at, (rewrite, path) in enumerate(SPLITTING):
        host = f"split-{at}.test"
        match = {"uri": {"prefix": "/API/v1" if rewrite == "/" else "/api"}, "ignoreUriCase": True}
        resources.append(rewriting(host, rewrite, match, *first))
        if guard == "key":
            resources.append(route(f"key-{at}", admin, host, open="false"))
        expected[host, path] = 401 if guard == "key" and "/v1/" in path else 403
        expected[host, "/api/v1/admin"] = 403 if is_rule else 401
        expected |= {(host, it): 200 for it in ("/api/v1/items", "/api/v1/sysadmin", "/api/v1")}
    expected |= {("split-0.test", "/api/v12/items"): 200, ("split-0.test", "//api/v1admin"): 403}
    check_statuses(site, resources, expected)
    assert received(site.gateway.port, "/api/v1admin;" + "a" * 9_000, "split-0.test") == 403


def test_no_valid_pattern_makes_envoy_reject_the_routes(site: Site) -> None:
    def hiding(regex: str) -> Any:
        return {"match": [{"uri": {"regex": regex}}], "directResponse": {"status": 401}}

    huge, long = "a{1000}" * 32, "/" + "a" * 33_000
    words = [f"*/{at}-{'x' * 300}" for at in range(120)]
    resources = (
        rewriting("route.test", VERSIONED, EVERYTHING, hiding(f"/api/v1/admin|/{huge}a{{745}}")),
        rewriting("anchor.test", VERSIONED, EVERYTHING, hiding("$?/api/v1/admin")),
        rewriting("own.test", (f"/api|{huge}a{{759}}", "/"), EVERYTHING, hiding("/api/admin")),
        rewriting("long.test", "/", {"uri": {"prefix": long}}),
        rewriting("words.test", "/", {"uri": {"prefix": "/api"}}),
        deny(hosts=["words.test"], paths=words),
    )
    expected = {
        (f"{name}.test", path): status
        for name in ("route", "anchor")
        for path, status in (("/api/v1admin", 403), ("/api/v1/admin", 401), ("/api/v1/a", 200))
    }
    expected |= {("words.test", f"/api{it[2:]}"): 403 for it in (min(words), max(words))}
    expected |= {("words.test", "/apiother"): 200, ("own.test", "/apiadmin"): 403}
    expected |= {("long.test", f"{long}../a"): 403, ("long.test", f"{long}/a"): 200}
    check_statuses(site, resources, expected)


def test_a_sidecar_protects_a_path_under_every_rewrite(site: Site, sidecar: Sidecar) -> None:
    """A gateway's rule is for one URL, although another is rewritten to the same path."""
    site.apply(rewriting("shop.test", (r"^/v[12]/", "/")), deny())
    sidecar.publish(site.translation(deny(paths=["/admin"])))
    assert received(site.gateway.port, "/v1/admin") == 403
    assert received(site.gateway.port, "/v2/admin") == "/admin"
    until(lambda: received(sidecar.inbound, "/admin") == 403, "the policy applies")


def test_a_rewrite_may_split_segments_that_nothing_examines(site: Site) -> None:
    audit = json.loads(deny("audit", paths=["*/items"]))
    audit["spec"]["action"] = "AUDIT"
    resources = (
        json.dumps(audit),
        deny(hosts=["Guarded.test", "numbers.test", "port.test:*"], paths=["*/admin"]),
        *(rewriting(f"{it}.test", VERSIONED) for it in ("free", "guarded", "port")),
        rewriting("prefix.test", "/", {"uri": {"prefix": "/api/v1"}}),
        rewriting("numbers.test", (r"^/api/v([0-9]+)/(.*)", r"/\1/\2")),
        rewriting("own.test", (r"^/api/v(1)/?(.*)", r"/\1/\2"), {"uri": {"regex": "/.+/[^/]*.*"}}),
        route("other", {"uri": {"regex": r"/api/v[0-9]+/orders/.*"}}, "numbers.test", to="b"),
    )
    expected = {
        (f"{name}.test", path): 200
        for name in ("free", "prefix", "guarded", "numbers", "own")
        for path in ("/api/v1admin", "/api/v1items", "/api/v1/items")
    }
    expected["guarded.test", "/api/v1admin"] = expected["port.test:80", "/api/v1admin"] = 403
    check_statuses(site, resources, expected)
    assert received(site.gateway.port, "/api/v1" + "a" * 9_000, "free.test") == "/" + "a" * 9_000
    echo = site.gateway.request("guarded.test", "/api/v1items").payload
    assert (echo["path"], "x-kvstore-path" in echo["headers"]) == ("/items", False)


def test_one_teams_rules_do_not_disturb_another_teams_requests(site: Site) -> None:
    """Counts the outcomes of steady requests, on one connection and on new ones."""
    git = route("git", {"uri": {"prefix": "/projects"}}, "git.test", to="b", open="true")
    changes = [
        (route("all", EVERYTHING), deny(hosts=["shop.test"])),
        split("shop.test", open="false"),
        split("*.test", limit="5/second"),
        split("shop.test", max_body="1kB", key_parameter="key"),
        (route("all", EVERYTHING),),
    ]
    site.apply(git)
    port, done = site.gateway.port, threading.Event()
    outcomes: Counter[tuple[int, str, str]] = Counter()

    def send(connection: HTTPConnection) -> None:
        connection.request("GET", ODD, headers={"host": "git.test"})
        response = connection.getresponse()
        body = response.read()
        echo = json.loads(body) if response.status == 200 else {"program": "", "path": ""}
        outcomes[response.status, echo["program"], echo["path"]] += 1

    def send_steadily() -> None:
        with closing(HTTPConnection("127.0.0.1", port, timeout=20)) as warm:
            warm.connect()
            warm.auto_open = 0
            while not done.wait(0.02):
                send(warm)
                with closing(HTTPConnection("127.0.0.1", port, timeout=20)) as cold:
                    send(cold)

    def listener_updates() -> str:
        return site.gateway.envoy.admin_get("stats?filter=listener_manager.listener_modified")

    before = listener_updates()
    with ThreadPoolExecutor(1) as pool:
        sender = pool.submit(send_steadily)
        try:
            for resources in changes:
                site.publish(site.translation(git, *resources))
                goal = outcomes.total() + 10
                until(lambda goal=goal: outcomes.total() >= goal or sender.done(), "more requests")
        finally:
            done.set()
        sender.result()
    assert outcomes == {(200, "b", ODD): outcomes.total()}
    assert listener_updates() == before, "a new listener drains every team's connections"
