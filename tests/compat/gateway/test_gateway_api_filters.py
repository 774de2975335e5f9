"""Tests of Gateway API route filters with a real Envoy."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.mesh.gateway_api import GatewayFixture, gateway, path, route, rule
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.compat, pytest.mark.timeout(120)]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")


@pytest.fixture(scope="module")
def shared_env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GatewayFixture]:
    front = GatewayFixture(tmp_path_factory.mktemp("gateway"))
    yield front
    front.stop()


@pytest.fixture
def env(shared_env: GatewayFixture) -> GatewayFixture:
    shared_env.reset()
    return shared_env


def redirect_filter(**fields: Any) -> dict[str, Any]:
    return {"filters": [{"type": "RequestRedirect", "requestRedirect": fields}]}


REDIRECTS = {
    "/plain": ({}, 302, "http://a.example.com/plain"),
    "/host": ({"hostname": "example.org"}, 302, "http://example.org/host"),
    "/moved": ({"hostname": "example.org", "statusCode": 301}, 301, "http://example.org/moved"),
    "/see": ({"statusCode": 303, "port": 8083}, 303, "http://a.example.com:8083/see"),
    "/usual": ({"port": 80}, 302, "http://a.example.com/usual"),
    "/again": ({"statusCode": 308, "scheme": "https"}, 308, "https://a.example.com/again"),
    "/secure": ({"scheme": "https", "port": 443}, 302, "https://a.example.com/secure"),
    "/odd": ({"scheme": "https", "port": 8443}, 302, "https://a.example.com:8443/odd"),
    "/old/x": (
        {"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/new"}},
        302,
        "http://a.example.com/new/x",
    ),
    "/cut/x": (
        {"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/"}},
        302,
        "http://a.example.com/x",
    ),
    "/whole/x": (
        {"path": {"type": "ReplaceFullPath", "replaceFullPath": "/all"}, "hostname": "b.org"},
        302,
        "http://b.org/all",
    ),
}


def test_redirects(env: GatewayFixture) -> None:
    rules = [
        {"matches": [path("/" + url.split("/")[1])], **redirect_filter(**fields)}
        for url, (fields, _, _) in REDIRECTS.items()
    ]
    env.publish(gateway(), route("a", *rules))
    for url, (_, status, location) in REDIRECTS.items():
        response = env.request(f"GET a.example.com{url}")
        assert (response.status, response.headers["location"]) == (status, location)


def rewrite_filter(**fields: Any) -> dict[str, Any]:
    return {"filters": [{"type": "URLRewrite", "urlRewrite": fields}]}


def prefix(text: str) -> dict[str, Any]:
    return {"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": text}}


def test_paths_and_hosts_are_rewritten(env: GatewayFixture) -> None:
    full = {"path": {"type": "ReplaceFullPath", "replaceFullPath": r"/one\1"}}
    env.publish(
        gateway(),
        route(
            "a",
            rule("one", path("/prefix/one"), **rewrite_filter(**prefix("/one"))),
            rule("one", path("/strip"), **rewrite_filter(**prefix("/"))),
            rule("one", path("/full"), **rewrite_filter(**full, hostname="other.org")),
            rule("one", **rewrite_filter(**prefix("/v1/"))),
        ),
    )
    for url, expected in {
        "/prefix/one/two?x=1": "/one/two?x=1",
        "/prefix/one": "/one",
        "/strip/three": "/three",
        "/strip": "/",
        "/strip?x=1": "/?x=1",
        "/full/one/two?x=1": r"/one\1?x=1",
        "/": "/v1/",
        "/more": "/v1/more",
    }.items():
        assert env.request(f"GET a.example.com{url}").payload["path"] == expected, url
    assert env.request("GET a.example.com/full").payload["headers"]["host"] == "other.org"
    assert env.request("GET a.example.com/strip").payload["headers"]["host"] == "a.example.com"


def header_filter(where: str, **fields: Any) -> dict[str, Any]:
    named = {
        what: [{"name": name, "value": value} for name, value in values.items()]
        if isinstance(values, dict)
        else values
        for what, values in fields.items()
    }
    return {"type": f"{where}HeaderModifier", f"{where.lower()}HeaderModifier": named}


def test_header_modifiers(env: GatewayFixture) -> None:
    both = {"set": {"X-Set": "new 100%"}, "add": {"X-Add": "more"}, "remove": ["X-Gone"]}
    inner = {
        "backendRefs": [
            {
                "name": "one",
                "port": 8080,
                "filters": [header_filter("Request", set={"x-to": "one"})],
            },
            {
                "name": "two",
                "port": 8080,
                "filters": [header_filter("Request", set={"x-to": "two"})],
            },
        ]
    }
    env.applications["one"].headers = {"x-set": "old", "x-add": "old", "x-gone": "old"}
    env.publish(
        gateway(),
        route(
            "a",
            rule(
                "one",
                path("/x"),
                filters=[header_filter("Request", **both), header_filter("Response", **both)],
            ),
            {"matches": [path("/to")], **inner},
        ),
    )
    response = env.request("GET a.example.com/x x-set=old x-add=old x-gone=old")
    for headers in (response.payload["headers"], response.headers):
        assert headers["x-set"] == "new 100%"
        assert "x-gone" not in headers
    assert response.payload["headers"]["x-add"] == "old,more"
    for _ in range(10):
        fields = env.request("GET a.example.com/to").payload
        assert fields["headers"]["x-to"] == fields["program"]


def test_mirroring_timeouts_and_retries(env: GatewayFixture) -> None:
    copies = [
        {"type": "RequestMirror", "requestMirror": {"backendRef": {"name": name, "port": 8080}}}
        for name in ("two", "three")
    ]
    env.publish(
        gateway(),
        route(
            "a",
            rule("one", path("/copied"), filters=copies),
            rule("one", path("/hurried"), timeouts={"request": "200ms"}),
            rule("one", path("/tried"), timeouts={"request": "5s", "backendRequest": "200ms"}),
            rule("one", path("/again"), retry={"codes": [503], "attempts": 2, "backoff": "10ms"}),
        ),
    )
    assert env.request("GET a.example.com/copied").program == "one"
    for name in ("two", "three"):
        until(
            lambda name=name: env.applications[name].requests == ["/copied"],
            f"{name} receives the mirrored request",
        )
    one = env.applications["one"]
    one.wait_s = 30
    assert env.request("GET a.example.com/hurried").status == 504
    assert env.request("GET a.example.com/tried").status == 504
    one.reset()
    one.status = 503
    assert env.request("GET a.example.com/again").status == 503
    assert one.requests.count("/again") == 3


def test_retries_after_a_connection_error_and_a_backend_timeout(env: GatewayFixture) -> None:
    retry = {"attempts": 1}
    env.publish(
        gateway(),
        route(
            "a",
            rule("two", path("/broken"), retry=retry),
            rule("three", path("/slow"), retry=retry, timeouts={"backendRequest": "200ms"}),
        ),
    )
    broken, slow = env.applications["two"], env.applications["three"]
    broken.hang_ups = 1
    assert env.request("GET a.example.com/broken").status == 200
    assert broken.requests == ["/broken"] * 2
    slow.wait_s = 30
    assert env.request("GET a.example.com/slow").status == 504
    until(lambda: slow.requests == ["/slow"] * 2, "the second attempt")


def test_cors(env: GatewayFixture) -> None:
    allowed = {
        "allowOrigins": ["https://www.foo.com", "https://*.bar.com"],
        "allowMethods": ["GET", "OPTIONS"],
        "allowHeaders": ["x-one", "x-two"],
        "exposeHeaders": ["x-three"],
        "allowCredentials": True,
        "maxAge": 3600,
    }
    allow_all: dict[str, Any] = {
        name: ["*"] for name in ("allowOrigins", "allowMethods", "allowHeaders")
    }
    allow_all["allowCredentials"] = True
    env.publish(
        gateway(),
        route(
            "a",
            rule("one", path("/some"), filters=[{"type": "CORS", "cors": allowed}]),
            rule("one", path("/any"), filters=[{"type": "CORS", "cors": allow_all}]),
        ),
    )
    preflight = "access-control-request-method=GET"
    for origin in ("https://www.foo.com", "https://a.b.bar.com"):
        response = env.request(f"OPTIONS a.example.com/some origin={origin} {preflight}")
        headers = {name: text.replace(",", ", ") for name, text in response.headers.items()}
        assert {name: text for name, text in headers.items() if "access" in name} == {
            "access-control-allow-origin": origin,
            "access-control-allow-methods": "GET, OPTIONS",
            "access-control-allow-headers": "x-one, x-two",
            "access-control-expose-headers": "x-three",
            "access-control-max-age": "3600",
            "access-control-allow-credentials": "true",
        }
        response = env.request(f"GET a.example.com/some origin={origin}")
        assert response.headers["access-control-allow-origin"] == origin
    for method in ("OPTIONS", "GET"):
        response = env.request(f"{method} a.example.com/some origin=https://bar.org {preflight}")
        assert "access-control-allow-origin" not in response.headers
    names = "access-control-request-headers=x-one,x-two"
    response = env.request(f"OPTIONS a.example.com/any origin=https://x.org:81 {preflight} {names}")
    assert response.headers["access-control-allow-methods"] == "GET"
    assert response.headers["access-control-allow-headers"] == "x-one,x-two"
    assert response.headers["access-control-allow-origin"] == "https://x.org:81"
    assert response.headers["access-control-allow-credentials"] == "true"


def test_404_has_json_content_type_only_with_body(env: GatewayFixture) -> None:
    env.publish(gateway(), route("a", rule("one", {"method": "POST"})))
    get, head = env.request("GET a.example.com/"), env.request("HEAD a.example.com/")
    assert (get.status, get.headers["content-type"]) == (404, "application/json")
    assert get.payload["error"] == "no_route"
    assert (head.status, head.headers.get("content-type")) == (404, None)
