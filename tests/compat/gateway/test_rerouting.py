"""Tests that the security filters of a real gateway apply to a request's final route."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from typing import Any

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)

from kvstore.extensions.mesh.envoy.resources import ResourceType
from tests.support.mesh.checking_gateway import (
    PROVIDERS,
    STAFF,
    Edited,
    Site,
    custom,
    resource,
    route,
    status,
)

pytestmark = [pytest.mark.integration, pytest.mark.compat]


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(tmp_path_factory.mktemp("gateway"), stack)


@pytest.fixture
def site(shared: Site) -> Site:
    for each in shared.programs.values():
        each.reset()
    return shared


def test_a_claim_route_calls_the_authorizer(site: Site) -> None:
    site.apply(site.tokens, route("staff", STAFF), custom("a"))
    assert (site.status(site.staff), site.called()) == (200, ["payment", "a"])
    assert site.status() == 404
    site.programs["a"].status = 403
    site.called()
    assert (site.status(site.staff), site.called()) == (403, ["a"])


@pytest.mark.parametrize("kind", ["request", "body", "websocket"])
def test_each_provider_can_deny(site: Site, kind: str) -> None:
    options = {"includeRequestBodyInCheck": {"maxRequestBytes": 99}} if kind == "body" else {}
    headers = {"connection": "upgrade", "upgrade": "websocket"} if kind == "websocket" else {}
    body = b"text" if kind == "body" else None
    site.apply(route("all", {"uri": {"prefix": "/"}}), *map(custom, PROVIDERS), **options)
    for at, name in enumerate(PROVIDERS):
        site.programs[name].status = 418
        assert (site.status(headers, body=body), site.called()) == (418, [*PROVIDERS[: at + 1]])
        site.programs[name].status = 200
    site.status(headers, body=body)
    assert site.called() == ["payment", *PROVIDERS]


def test_a_header_from_one_provider_does_not_skip_the_next(site: Site) -> None:
    """Between the provider's response and the token check, the request matches neither route."""
    guests = route("guests", {"withoutHeaders": {"x-role": {}}})
    policies = (custom("a"), custom("b"))
    site.apply(site.tokens, guests, route("staff", STAFF), *policies, clearRouteCache=True)
    site.programs["a"].headers = {"x-role": "admin"}
    site.programs["b"].status = 418
    assert (site.status(site.staff), site.called()) == (418, ["a", "b"])


@pytest.mark.parametrize("cause", ["claim", "authorizer"])
def test_final_route_determines_keys_and_limits(site: Site, cause: str) -> None:
    match = STAFF if cause == "claim" else {"headers": {"x-role": {"exact": "admin"}}}
    reroutes = site.tokens if cause == "claim" else custom("a")
    site.programs["a"].headers = {"x-role": "admin"}
    others = route("others", {"uri": {"prefix": "/"}})

    def apply(**annotations: str) -> None:
        site.apply(reroutes, route("final", match, **annotations), others, clearRouteCache=True)

    apply(open="false")
    assert site.status(site.staff) == 401
    assert site.status({**site.staff, "x-api-key": "good"}) == 200
    site.programs["a"].headers = {}
    assert site.status() == 200
    site.programs["a"].headers = {"x-role": "admin"}
    apply(max_body="10")
    assert [site.status(site.staff, body=iter([b"x" * size])) for size in (11, 10)] == [413, 200]
    apply(limit="2/hour")
    assert [site.status(site.staff) for _ in range(3)] == [200, 200, 429]


def test_token_rules_apply_to_open_connections(site: Site) -> None:
    everything = route("all", {"uri": {"prefix": "/"}})
    staff = [{"when": [{"key": "request.auth.claims[group]", "values": ["staff"]}]}]
    site.apply(everything)
    with closing(site.connect()) as connection:
        deny = resource("AuthorizationPolicy", "staff", {"action": "DENY", "rules": staff})
        site.apply(everything, site.tokens, deny)
        assert status(connection, site.staff) == 403
    allow = resource("AuthorizationPolicy", "staff", {"rules": staff})
    site.apply(everything, site.tokens, allow)
    assert site.status(site.staff) == 200
    with closing(site.connect()) as connection:
        site.apply(everything, allow)
        assert status(connection, site.staff) == 403


def test_tokens_are_verified_with_the_table_of_an_older_member(site: Site) -> None:
    def without_tokens(table: Any) -> None:
        del table.typed_per_filter_config["tokens"]

    translation = site.translation(site.tokens, route("staff", STAFF))
    site.publish(Edited(translation, ResourceType.ROUTES, without_tokens))
    assert site.status(site.staff) == 200
    assert site.status({"authorization": site.staff["authorization"][:-4] + "AAAA"}) == 401


def test_a_listener_without_a_filter_for_a_provider_denies(site: Site) -> None:
    """The listeners of commit 96ce8cac have one such filter, and open connections keep them."""

    def with_one_slot(listener: Any) -> None:
        config = listener.default_filter_chain.filters[0].typed_config
        manager = http.HttpConnectionManager.FromString(config.value)
        remaining = [
            each for each in manager.http_filters if not each.name.startswith("authorizers.")
        ]
        del manager.http_filters[:]
        manager.http_filters.extend(remaining)
        config.value = manager.SerializeToString(deterministic=True)

    second = custom("b", {"to": [{"operation": {"paths": ["/both"]}}]})
    translation = site.translation(route("all", {"uri": {"prefix": "/"}}), custom("a"), second)
    site.publish(Edited(translation, ResourceType.LISTENER, with_one_slot))
    assert (site.status(path="/one"), site.status(path="/both")) == (200, 403)


def test_a_key_is_checked_for_the_selected_destination(site: Site) -> None:
    def checked_and_called(**weights: int) -> set[tuple[str, str]]:
        targets = [{"destination": {"host": to}, "weight": it} for to, it in weights.items()]
        spec = {"hosts": ["shop.test"], "gateways": ["shop"], "http": [{"route": targets}]}
        site.apply(resource("VirtualService", "split", spec, open="false"))
        found = set()
        for _ in range(40):
            assert site.status({"x-api-key": "good"}) == 200
            service = site.gateway.keys.requests[-1].context_extensions["service"]
            found.add((service, *site.called()))
        return found

    assert checked_and_called(a=0, b=100) == {("shop/b", "b")}
    assert checked_and_called(a=50, b=50) == {("shop/a", "a"), ("shop/b", "b")}


ADMIN = {"exact": "admin.shop.test"}
SPELLINGS: dict[str, tuple[Any, str, dict[str, int]]] = {
    # the match, whether its route is open, and the status for each host, path or `x-role` lines
    "host": (
        {"authority": ADMIN},
        "false",
        {"admin.shop.test": 401, "ADMIN.shop.test": 401, "admin.shop.test:80": 401}
        | {"www.shop.test": 200, "WWW.shop.test:80": 200, "xadmin.shop.test": 200},
    ),
    "host expression": (
        {"authority": {"regex": r"^admin[0-9]\.shop\.test$"}},
        "false",
        {"admin1.shop.test": 401, "Admin1.shop.test:80": 401, "admin.shop.test:80": 200},
    ),
    "open host": (
        {"authority": ADMIN},
        "true",
        {"admin.shop.test": 200, "ADMIN.shop.test:80": 401},
    ),
    "negated host": (
        {"withoutHeaders": {":authority": ADMIN}},
        "true",
        {"admin.shop.test": 401, "ADMIN.shop.test": 401, "WWW.shop.test:80": 200},
    ),
    "query": (
        {"queryParams": {"admin": {"exact": "1"}}},
        "false",
        {"/?admin=1": 401, "/?admin=%31": 401, "/?%61dmin=1": 401, "/?admin=0&admin=1": 401}
        | {"/?admin=0&admin=10": 200, "/?admin=a%20b&q=%31": 200, "/?xadmin=1": 200},
    ),
    "query expression": (
        {"queryParams": {"admin": {"regex": "^(1|yes)$"}}},
        "false",
        {"/?admin=yes": 401, "/?admin=%79es": 401, "/?admin&admin=1": 401, "/?admin=0&q=%31": 200},
    ),
    "escapes in an expression": (
        {"queryParams": {"user": {"regex": r"(?i)admin\b.*|\pL{2}\x40[0-9]+|a%2Fb"}}},
        "false",
        {"/?user=%41dmin%40x": 401, "/?user=%C3%A9a%40%31": 401, "/?user=a/b": 401}
        | {"/?user=bob%40example.com": 200, "/?user=red+shoes": 200, "/?user=ab%40x": 200},
    ),
    "end of a value": (
        {"queryParams": {"user": {"regex": ".{1,200}admin"}}},
        "false",
        {"/?user=a%26%61dmin": 401, "/?user=bob&role=admin": 200},
    ),
    "query in :path": (
        {"headers": {":path": {"regex": ".*[?&]admin=1.*"}}},
        "false",
        {"/?admin=1": 401, "/?admin=%31": 401, "/?admin=%32": 200, "/?next=%3Fadmin%3D1": 200},
    ),
    "port in an expression": (
        {"authority": {"regex": r"(a\.shop\.test:8080|b\.shop\.test:(?:80|443))"}},
        "false",
        {"a.shop.test": 401, "a.shop.test:1": 401, "b.shop.test": 401, "c.shop.test:8080": 200},
    ),
    **{
        f"open header by {how}": (
            {"headers": {"x-role": {how: "demo"}}},
            "true",
            {"demo": 200, "demo demo": 200, "corp demo": 401, "demo corp": 401, "demo dem": 401},
        )
        for how in ("exact", "prefix", "regex")
    },
    "negated header": (
        {"withoutHeaders": {"x-role": {"exact": "demo"}}},
        "false",
        {"demo": 200, "corp": 401, "corp demo": 401, "demo demos": 401},
    ),
    "present parameter": (
        {"queryParams": {"admin": {}}},
        "false",
        {"/?admin": 401, "/?%61dmin": 401, "/?%61dmin=x": 401, "/?administrator=1": 200},
    ),
    "open query": (
        {"queryParams": {"view": {"exact": "all"}}},
        "true",
        {"/?view=all&a=1&a=2&viewer=1": 200, "/?view=all&%76iew=x": 401, "/?view=%61ll": 401},
    ),
    "header": (
        {"headers": {"x-role": {"exact": "admin"}}},
        "false",
        {"admin": 401, "user,admin": 401, "user,administrator": 200},
    ),
}


def send(site: Site, text: str, key: str = "") -> int:
    """Sends a path, a host, or one `x-role` line for each word."""
    is_path = text.startswith("/")
    is_host = not is_path and "." in text
    with closing(HTTPConnection("127.0.0.1", site.gateway.port, timeout=20)) as connection:
        connection.putrequest("GET", text if is_path else "/", skip_host=True)
        connection.putheader("host", text if is_host else "www.shop.test")
        for each in () if is_path or is_host else text.split():
            connection.putheader("x-role", each)
        if key:
            connection.putheader("x-api-key", key)
        connection.endheaders()
        return connection.getresponse().status


@pytest.mark.parametrize("case", SPELLINGS)
def test_another_spelling_does_not_skip_the_key_check(site: Site, case: str) -> None:
    match, is_open, expected = SPELLINGS[case]

    def apply(others_are_open: str) -> None:
        first = route("first", match, "*.shop.test", "a", open=is_open)
        others = route("others", {"uri": {"prefix": "/"}}, "*.shop.test", open=others_are_open)
        site.apply(first, others)

    def with_key() -> list[tuple[int, list[str]]]:
        site.called()
        return [(send(site, each, "good"), site.called()) for each in expected]

    apply("true" if is_open == "false" else "false")
    assert {each: send(site, each) for each in expected} == expected
    served = with_key()
    apply(is_open)
    assert {send(site, each) for each in expected} == {200 if is_open == "true" else 401}
    assert served == with_key()
    assert {code for code, _ in served} == {200}


def test_only_a_route_that_could_match_makes_a_request_ambiguous(site: Site) -> None:
    def at(prefix: str, action: Any = None, **query: str) -> Any:
        params = {name: {"exact": value} for name, value in query.items()}
        match = {"uri": {"prefix": prefix}, "queryParams": params}
        return {"match": [match], **(action or {"route": [{"destination": {"host": "a"}}]})}

    hidden = {"directResponse": {"status": 404}}
    routes = [
        at("/shop/cart", hidden, debug="1"),
        at("/shop", tag="sale"),
        at("/shop/internal", hidden),
        at("/shop", hidden, tag="secret"),
        at("/shop"),
        at("/", hidden),
    ]
    spec = {"hosts": ["*.shop.test"], "gateways": ["shop"], "http": routes}
    site.apply(resource("VirtualService", "shop", spec))
    expected = {
        "/shop?tag=sale&tag=new": 200,
        "/shop?debug=%31": 200,
        "/shop/internal?tag=sale": 200,
        "/shop/internal?tag=sale&tag=new": 401,
        "/shop?tag=sale&tag=secret": 401,
        "/shop/cart?debug=%31": 401,
    }
    assert {each: send(site, each) for each in expected} == expected


def test_another_spelling_keeps_the_limits_and_the_key_parameter(site: Site) -> None:
    def by(name: str, **annotations: str) -> str:
        return route(name, {"queryParams": {name: {"exact": "1"}}}, **annotations)

    site.apply(
        by("small", max_body="10"),
        by("rare", limit="1/hour"),
        by("keyed", open="false", key_parameter="key"),
        route("others", {"uri": {"prefix": "/"}}),
    )
    assert [site.status(path="/?small=%31", body=b"x" * it) for it in (10, 11)] == [200, 413]
    assert site.status(path="/?small=%32", body=b"x" * 11) == 200
    assert [site.status(path=f"/?rare={it}") for it in ("%31", "1", "2")] == [200, 429, 200]
    assert site.status(path="/?small=%31&keyed=%31") == 401
    assert site.status(path="/?keyed=%31&key=good") == 200
