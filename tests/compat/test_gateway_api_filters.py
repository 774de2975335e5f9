"""Tests of Gateway API route filters with a real Envoy."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.gateway_api import Front, gateway, path, route, rule
from tests.support.quiet import until

pytestmark = [pytest.mark.compat, pytest.mark.timeout(120)]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Front]:
    front = Front(tmp_path_factory.mktemp("gateway"))
    yield front
    front.stop()


@pytest.fixture
def world(running: Front) -> Front:
    running.reset()
    return running


def sent_elsewhere(**told: Any) -> dict[str, Any]:
    return {"filters": [{"type": "RequestRedirect", "requestRedirect": told}]}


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


def test_redirects(world: Front) -> None:
    rules = [
        {"matches": [path("/" + url.split("/")[1])], **sent_elsewhere(**told)}
        for url, (told, _, _) in REDIRECTS.items()
    ]
    world.publish(gateway(), route("a", *rules))
    for url, (_, status, place) in REDIRECTS.items():
        answer = world.ask(f"GET a.example.com{url}")
        assert (answer.status, answer.headers["location"]) == (status, place)


def rewritten(**told: Any) -> dict[str, Any]:
    return {"filters": [{"type": "URLRewrite", "urlRewrite": told}]}


def prefix(text: str) -> dict[str, Any]:
    return {"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": text}}


def test_paths_and_hosts_are_rewritten(world: Front) -> None:
    full = {"path": {"type": "ReplaceFullPath", "replaceFullPath": r"/one\1"}}
    world.publish(
        gateway(),
        route(
            "a",
            rule("one", path("/prefix/one"), **rewritten(**prefix("/one"))),
            rule("one", path("/strip"), **rewritten(**prefix("/"))),
            rule("one", path("/full"), **rewritten(**full, hostname="other.org")),
            rule("one", **rewritten(**prefix("/v1/"))),
        ),
    )
    for url, wanted in {
        "/prefix/one/two?x=1": "/one/two?x=1",
        "/prefix/one": "/one",
        "/strip/three": "/three",
        "/strip": "/",
        "/strip?x=1": "/?x=1",
        "/full/one/two?x=1": r"/one\1?x=1",
        "/": "/v1/",
        "/more": "/v1/more",
    }.items():
        assert world.ask(f"GET a.example.com{url}").told["path"] == wanted, url
    assert world.ask("GET a.example.com/full").told["headers"]["host"] == "other.org"
    assert world.ask("GET a.example.com/strip").told["headers"]["host"] == "a.example.com"


def changed(where: str, **told: Any) -> dict[str, Any]:
    named = {
        what: [{"name": name, "value": value} for name, value in given.items()]
        if isinstance(given, dict)
        else given
        for what, given in told.items()
    }
    return {"type": f"{where}HeaderModifier", f"{where.lower()}HeaderModifier": named}


def test_header_modifiers(world: Front) -> None:
    both = {"set": {"X-Set": "new 100%"}, "add": {"X-Add": "more"}, "remove": ["X-Gone"]}
    inner = {
        "backendRefs": [
            {"name": "one", "port": 8080, "filters": [changed("Request", set={"x-to": "one"})]},
            {"name": "two", "port": 8080, "filters": [changed("Request", set={"x-to": "two"})]},
        ]
    }
    world.programs["one"].headers = {"x-set": "old", "x-add": "old", "x-gone": "old"}
    world.publish(
        gateway(),
        route(
            "a",
            rule(
                "one", path("/x"), filters=[changed("Request", **both), changed("Response", **both)]
            ),
            {"matches": [path("/to")], **inner},
        ),
    )
    answer = world.ask("GET a.example.com/x x-set=old x-add=old x-gone=old")
    for headers in (answer.told["headers"], answer.headers):
        assert headers["x-set"] == "new 100%"
        assert "x-gone" not in headers
    assert answer.told["headers"]["x-add"] == "old,more"
    for _ in range(10):
        told = world.ask("GET a.example.com/to").told
        assert told["headers"]["x-to"] == told["program"]


def test_mirroring_timeouts_and_retries(world: Front) -> None:
    copies = [
        {"type": "RequestMirror", "requestMirror": {"backendRef": {"name": name, "port": 8080}}}
        for name in ("two", "three")
    ]
    world.publish(
        gateway(),
        route(
            "a",
            rule("one", path("/copied"), filters=copies),
            rule("one", path("/hurried"), timeouts={"request": "200ms"}),
            rule("one", path("/tried"), timeouts={"request": "5s", "backendRequest": "200ms"}),
            rule("one", path("/again"), retry={"codes": [503], "attempts": 2, "backoff": "10ms"}),
        ),
    )
    assert world.ask("GET a.example.com/copied").program == "one"
    for name in ("two", "three"):
        until(
            lambda name=name: world.programs[name].requests == ["/copied"],
            f"{name} receives the mirrored request",
        )
    one = world.programs["one"]
    one.wait_s = 0.5
    assert world.ask("GET a.example.com/hurried").status == 504
    assert world.ask("GET a.example.com/tried").status == 504
    one.reset()
    one.status = 503
    assert world.ask("GET a.example.com/again").status == 503
    assert len(one.requests) == 3


def test_retries_after_a_connection_error_and_a_backend_timeout(world: Front) -> None:
    retry = {"attempts": 1}
    world.publish(
        gateway(),
        route(
            "a",
            rule("two", path("/broken"), retry=retry),
            rule("three", path("/slow"), retry=retry, timeouts={"backendRequest": "200ms"}),
        ),
    )
    broken, slow = world.programs["two"], world.programs["three"]
    broken.hang_ups = 1
    assert world.ask("GET a.example.com/broken").status == 200
    assert broken.requests == ["/broken"] * 2
    slow.wait_s = 30
    assert world.ask("GET a.example.com/slow").status == 504
    until(lambda: slow.requests == ["/slow"] * 2, "the second attempt")


def test_cors(world: Front) -> None:
    allowed = {
        "allowOrigins": ["https://www.foo.com", "https://*.bar.com"],
        "allowMethods": ["GET", "OPTIONS"],
        "allowHeaders": ["x-one", "x-two"],
        "exposeHeaders": ["x-three"],
        "allowCredentials": True,
        "maxAge": 3600,
    }
    anybody: dict[str, Any] = {
        name: ["*"] for name in ("allowOrigins", "allowMethods", "allowHeaders")
    }
    anybody["allowCredentials"] = True
    world.publish(
        gateway(),
        route(
            "a",
            rule("one", path("/some"), filters=[{"type": "CORS", "cors": allowed}]),
            rule("one", path("/any"), filters=[{"type": "CORS", "cors": anybody}]),
        ),
    )
    wanted = "access-control-request-method=GET"
    for origin in ("https://www.foo.com", "https://a.b.bar.com"):
        answer = world.ask(f"OPTIONS a.example.com/some origin={origin} {wanted}")
        headers = {name: text.replace(",", ", ") for name, text in answer.headers.items()}
        assert {name: text for name, text in headers.items() if "access" in name} == {
            "access-control-allow-origin": origin,
            "access-control-allow-methods": "GET, OPTIONS",
            "access-control-allow-headers": "x-one, x-two",
            "access-control-expose-headers": "x-three",
            "access-control-max-age": "3600",
            "access-control-allow-credentials": "true",
        }
        answer = world.ask(f"GET a.example.com/some origin={origin}")
        assert answer.headers["access-control-allow-origin"] == origin
    for method in ("OPTIONS", "GET"):
        answer = world.ask(f"{method} a.example.com/some origin=https://bar.org {wanted}")
        assert "access-control-allow-origin" not in answer.headers
    names = "access-control-request-headers=x-one,x-two"
    answer = world.ask(f"OPTIONS a.example.com/any origin=https://x.org:81 {wanted} {names}")
    assert answer.headers["access-control-allow-methods"] == "GET"
    assert answer.headers["access-control-allow-headers"] == "x-one,x-two"
    assert answer.headers["access-control-allow-origin"] == "https://x.org:81"
    assert answer.headers["access-control-allow-credentials"] == "true"


def test_404_has_json_content_type_only_with_body(world: Front) -> None:
    world.publish(gateway(), route("a", rule("one", {"method": "POST"})))
    get, head = world.ask("GET a.example.com/"), world.ask("HEAD a.example.com/")
    assert (get.status, get.headers["content-type"]) == (404, "application/json")
    assert get.told["error"] == "no_route"
    assert (head.status, head.headers.get("content-type")) == (404, None)
