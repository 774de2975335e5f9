"""Tests that the security filters of a real gateway apply to a request's final route."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any
from urllib.parse import quote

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


@pytest.mark.parametrize("setter", ["claim", "provider", "pattern"])
def test_a_client_cannot_send_a_header_that_a_policy_sets(site: Site, setter: str) -> None:
    rule = {"issuer": site.issuer.name, "jwksUri": f"{site.issuer.origin}/keys"}
    rule["outputClaimToHeaders"] = [{"header": "x-role", "claim": "group"}]
    policy = resource("RequestAuthentication", "login", {"jwtRules": [rule]})
    if setter != "claim":
        policy = custom("a", {"to": [{"operation": {"paths": ["/checked"]}}]})
    options = {"headersToUpstreamOnAllow": ["x-r*"]} if setter == "pattern" else {}
    routes = (
        route("admins", {"headers": {"x-role": {"exact": "staff"}}}, to="b"),
        route("underscores", {"headers": {"x_role": {"exact": "staff"}}}, to="b"),
        route("others", {"uri": {"prefix": "/"}}),
    )
    site.apply(*routes)
    with closing(site.connect()) as connection:
        site.called()
        assert (status(connection, {"x-role": "staff"}), site.called()) == (200, ["b"])
        site.apply(*routes, policy, **options)
        assert (status(connection, {"x-role": "staff"}), site.called()) == (200, ["payment"])
    for name in ("X-Role", "x_role"):
        assert (site.status({name: "staff"}), site.called()) == (200, ["payment"])
    if setter == "claim":
        assert (site.status(site.staff), site.called()) == (200, ["b"])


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


def test_a_listener_without_a_filter_for_a_provider_denies(site: Site) -> None:
    """An open connection can keep a listener with fewer filters than there are providers."""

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
ONE = {"exact": "1"}
LONG = "\N{GRINNING FACE}" * 1_023
SPELLINGS: dict[str, tuple[Any, list[str], list[str]]] = {
    # the match, the hosts or paths that it accepts only with a key check, and some it rejects
    "host": (
        {"authority": ADMIN},
        ["ADMIN.shop.test", "admin.shop.test:80"],
        ["WWW.shop.test:80", "xadmin.shop.test", "admin.shop.test.shop.test"],
    ),
    "host header": ({"headers": {":authority": ADMIN}}, ["Admin.shop.test:1"], ["a.shop.test"]),
    "host prefix": ({"authority": {"prefix": "adm"}}, ["ADMIN.shop.test:80"], ["ad.shop.test"]),
    "host with a port": (
        {"authority": {"exact": "a.shop.test:80"}},
        ["A.shop.test:80"],
        ["a.shop.test", "a.shop.test:8080"],
    ),
    "query": (
        {"queryParams": {"admin": ONE}},
        ["/?admin=%31", "/?%61dmin=1", "/?q&ad%6Din=%31&b=0"],
        ["/?admin=10", "/?next=/a?%61dmin=1", "/?x%61dmin=1", "/?%61dmin=10"],
    ),
    "repeated parameter": ({"queryParams": {"a": ONE}}, [], ["/?a=0&a=2&b%5B%5D=%20"]),
    "two parameters": (
        {"queryParams": {"a": ONE, "b": {"prefix": "x y"}, "c": {"regex": "[0-9]"}}},
        ["/?b=x+yz&a=1&c=1", "/?c=1&%62=x%20y&a=1"],
        ["/?%61=1&c=1", "/?%61=1&b=x+y&c=x", "/?a=1&b=x%2By&c=1"],
    ),
    "escapes in the match": (
        {"queryParams": {"a%5B%5D": {"exact": "%C3%A9%26b"}}},
        ["/?a[]=%c3%a9%26b", "/?a%5b%5d=%C3%A9%26%62"],
        ["/?a[]=%C3%A9&b"],
    ),
    "present parameter": ({"queryParams": {"a": {}}}, ["/?%61", "/?%61=x"], ["/?%61b=1"]),
    "empty value": ({"queryParams": {"a": {"exact": ""}}}, ["/?%61", "/?%61="], ["/?%61=1"]),
    "longest value": ({"queryParams": {"a": {"exact": LONG}}}, [f"/?a={quote(LONG)}"], ["/?a=1"]),
    "too long a value": ({"queryParams": {"a": {"exact": LONG * 3}}}, [], ["/", "/?a=1"]),
    "long expression": ({"queryParams": {"q": {"regex": ".{600,}"}}}, [], ["/", "/?q=shoes"]),
}


@pytest.mark.parametrize("case", SPELLINGS)
def test_a_route_with_a_key_matches_equivalent_spellings(site: Site, case: str) -> None:
    match, equivalent, different = SPELLINGS[case]

    def send(texts: list[str], **headers: str) -> list[tuple[int, list[str]]]:
        requests = [("www.shop.test", it) if it[0] == "/" else (it, "/") for it in texts]
        return [
            (site.status({"host": it, **headers}, path), site.called()) for it, path in requests
        ]

    others = route("others", {"uri": {"prefix": "/"}}, "*.shop.test")
    site.apply(route("first", match, "*.shop.test", "a", open="false"), others)
    assert send(equivalent) == [(401, [])] * len(equivalent)
    assert send(equivalent, **{"x-api-key": "good"}) == [(200, ["a"])] * len(equivalent)
    assert send(different) == [(200, ["payment"])] * len(different)
    site.apply(route("first", match, "*.shop.test", "a"), others)
    assert send(equivalent) == [(200, ["payment"])] * len(equivalent)


def test_another_spelling_keeps_the_limit_and_the_key_parameter(site: Site) -> None:
    annotations = {"open": "false", "key_parameter": "key", "max_body": "10"}
    keyed = route("keyed", {"queryParams": {"a": ONE}}, "shop.test", "a", **annotations)
    site.apply(keyed, route("others", {"uri": {"prefix": "/"}}))
    for path in ("/?a=1", "/?a=%31", "/?%61=1"):
        assert site.status(path=path) == 401
        assert (site.status(path=f"{path}&key=good"), site.called()) == (200, ["a"])
        assert site.status(path=f"{path}&key=good", body=b"x" * 11) == 413
