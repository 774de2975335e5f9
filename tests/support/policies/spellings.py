"""Generates hosts that keep some paths from anonymous clients, and other spellings of those paths.

What a host may expose is stated in terms of its backend's paths. Nothing here predicts how a proxy
or a backend reads a spelling.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from random import Random
from typing import Any, NamedTuple
from urllib.parse import unquote

from tests.support.mesh.checking_gateway import resource

_FORWARD = {"route": [{"destination": {"host": "payment"}}]}
_SLASHES = (
    *("//", "%2F", "%2f", "%5C", "\\", "/%2F", "%252F", "/./", "/%2e/", "/x/../", "/x/..%2F"),
    *(";/", ";x/", "/;/", "/;x/", ";x%2F", ";x%2Fy/", "%3Bx/", "/x/..;/", "/.;x/", "/;x/../"),
    *("../", "./", "%2e%2E/", "..%2F", "..;x/", "..\\", ""),
    *("%u002f", "/x/%2>%2>/", "%u002e%u002e/"),
)
_ENDINGS = (
    *("/", "//", ";", ";x", "/;x", "/.", "/x/..", "%2F", "%2F.", "%2F..", ".", ".."),
    *(";.css", ";x/", "%3F", "%20", "?a=/../;", "%FF"),
)


class _Area(NamedTuple):
    """A set of paths."""

    regex: str
    uri: dict[str, str]
    """The route match that selects it."""
    pattern: str
    """The same for a policy, if there is one."""
    inside: str
    outside: str
    known: Sequence[str]
    """Spellings that cross its border at some backend."""


_AREAS = (
    _Area(
        *("/v1/admin.*", {"prefix": "/v1/admin"}, "/v1/admin*", "/v1/admin/a;b", "/v1;x/items"),
        (
            "/v1;x/admin",
            "/v1%2Fadmin",
            "//v1/admin",
            "/v1/admin/..%2Fa",
            "/v1/ad%6=in",
            "/V1/Admin",
        ),
    ),
    _Area(
        "/login",
        {"exact": "/login"},
        "/login",
        "/login",
        "/;jsessionid=1",
        ("/login;x", "/Login", "/login/"),
    ),
    _Area("/a:b.*", {"prefix": "/a:b"}, "/a:b*", "/a:b/c", "/a/b%3Ac", ("/a%3Ab",)),
    _Area(
        *("/büro", {"exact": "/b%C3%BCro"}, "/b%C3%BCro", "/b%C3%BCro", "/b%C3%A4ro"),
        ("/b%FCro", "/b%c3%bcro", "/%u0062%C3%BCro"),
    ),
    _Area(
        *("/users/[^/]+", {"regex": "/users/[^/]+"}, "/users/{*}", "/users/1;2", "/users/1/secret"),
        ("/users/1%2Fsecret", "/users/;x", "/users//1", "/Users/1/"),
    ),
    _Area(
        *(r".*\.css", {"regex": r".*\.css"}, "*.css", "/a;x/b.css", "/admin/a;x"),
        ("/a.css;x", "/admin;.css"),
    ),
    _Area(
        *("/v[0-9]+/a:b", {"regex": "/v[0-9]+/(a:b)"}, "", "/v1/a:b", "/v1/a"),
        ("/v1/a%3ab", "/v1;x/a:b"),
    ),
)
_HIDING: dict[str, dict[str, Any]] = {
    "redirect": {"redirect": {"uri": "/"}},
    "unavailable": {"directResponse": {"status": 503}},
    "not found": {"directResponse": {"status": 404}},
    "abort": {"fault": {"abort": {"httpStatus": 418, "percentage": {"value": 100}}}, **_FORWARD},
}
_REWRITES: tuple[tuple[str, dict[str, Any]], ...] = (
    ("/static", {"uri": "/public/"}),
    ("/static/", {"uri": "/public/"}),
    ("/static", {"uriRegexRewrite": {"match": "^/static(.*)$", "rewrite": r"/public/\1"}}),
    ("/static", {"uriRegexRewrite": {"match": "^/static/?|x", "rewrite": "/public/"}}),
    (
        "/static",
        {"uriRegexRewrite": {"match": "^/static/?(.*?)x?/(.*)", "rewrite": r"/public/\1/\2"}},
    ),
    ("/static", {"uriRegexRewrite": {"match": "/.*", "rewrite": "/public/index"}}),
)


class Host(NamedTuple):
    """A host and what it may expose."""

    title: str
    exposed: str
    """A regular expression for the backend's paths that a client may reach without a key."""
    legitimate: Sequence[str]
    """Paths that must be forwarded."""
    known: Sequence[str]
    """Paths to send in addition to random spellings of all these."""
    routes: Sequence[dict[str, Any]] = ({"name": "open", **_FORWARD},)
    """Those named `keyed` require an API key."""
    action: str = ""
    rule: dict[str, Any] = {}
    """Fields of the policy's operation."""
    rewritten: str = ""
    """The regex of a rewrite of `/static`. Envoy leaves the paths that it does not match alone."""

    @property
    def name(self) -> str:
        return re.sub("[^a-z0-9]+", "-", self.title.lower()) + ".test"

    def exposes(self, served: str, forwarded: str) -> bool:
        readings = {served, unquote(served)}  # Express reports its route's parameters escaped
        folded = forwarded.split("?")[0].lower().rstrip("/")
        is_respelled = folded in {each.lower().rstrip("/") for each in readings}
        if "redirect" in self.title and is_respelled and forwarded not in readings:
            return True  # a redirect is no protection, and often leads to such a spelling
        if served.startswith("/static") and not re.search(self.rewritten, forwarded.split("?")[0]):
            return True
        return re.fullmatch(self.exposed, served, re.DOTALL) is not None


def protected_hosts(rng: Random) -> list[Host]:
    """Returns hosts for every area, kind of protection and rewrite."""
    return [
        *(host for at, area in enumerate(_AREAS) for host in _protecting(rng, f"area {at}", area)),
        *(host for at, each in enumerate(_REWRITES) for host in _rewriting(f"rewrite {at}", *each)),
    ]


def _protecting(rng: Random, title: str, area: _Area) -> Iterator[Host]:
    hides = f"(?!{area.regex}$).*", [area.outside], [area.inside, *area.known]
    shows = area.regex, [area.inside], [area.outside, *area.known]
    match = {"match": [{"uri": area.uri}]}
    keyed, public = {"name": "keyed", **_FORWARD}, {"name": "open", **_FORWARD}
    how = rng.choice([*_HIDING])
    yield Host(f"{title} {how}", *hides, [{"name": "open", **match, **_HIDING[how]}, public])
    yield Host(f"{title} keyed", *hides, [keyed | match, public])
    yield Host(f"{title} open", *shows, [public | match, keyed][: rng.randint(1, 2)])
    if area.pattern:
        denying = [("DENY", {"paths": [area.pattern]}), ("ALLOW", {"notPaths": [area.pattern]})]
        action, rule = rng.choice(denying)
        yield Host(f"{title} hidden by {action}", *hides, action=action, rule=rule)
        yield Host(f"{title} allowed", *shows, action="ALLOW", rule={"paths": [area.pattern]})


def _rewriting(title: str, prefix: str, rewrite: dict[str, Any]) -> Iterator[Host]:
    def route(name: str, prefix: str) -> dict[str, Any]:
        return {"name": name, "match": [{"uri": {"prefix": prefix}}], **_FORWARD}

    routes = [route("open", prefix) | {"rewrite": rewrite}, route("keyed", "/")]
    legitimate = ["/static/a/logo.png", "/static/a..b/.c;d"]
    known = ["/static../a", "/static/..x/a", "/static/admin/a", "/staticadmin/a"]
    regex = rewrite.get("uriRegexRewrite", {}).get("match", "")
    yield Host(title, "/public(/.*)?", legitimate, known, routes, rewritten=regex)
    if "uri" in rewrite or rewrite["uriRegexRewrite"]["match"].endswith("$"):
        routes = [route("keyed", "/static/admin"), *routes]
        yield Host(f"{title} keyed below", "/public(?!/+admin)(/.*)?", legitimate, known, routes)


def resources_of(hosts: Sequence[Host]) -> Iterator[str]:
    """Yields the hosts' VirtualServices and AuthorizationPolicies."""
    for at, host in enumerate(hosts):
        for name in dict.fromkeys(each["name"] for each in host.routes):
            routes = [each for each in host.routes if each["name"] == name]
            spec = {"hosts": [host.name], "gateways": ["shop"], "http": routes}
            is_open = str(name == "open").lower()
            yield resource("VirtualService", f"host-{at}-{name}", spec, open=is_open)
        if host.action:
            operation = {"hosts": [host.name], **host.rule}
            spec = {"action": host.action, "rules": [{"to": [{"operation": operation}]}]}
            yield resource("AuthorizationPolicy", f"host-{at}", spec)
    if restricted := [each.name for each in hosts if each.action == "ALLOW"]:
        rule = {"to": [{"operation": {"notHosts": restricted}}]}
        yield resource("AuthorizationPolicy", "others", {"rules": [rule]})


def spelling(rng: Random, host: Host) -> str:
    """Returns one of the host's paths with up to three random changes."""
    path = rng.choice([*host.legitimate, *host.known])
    for _ in range(rng.randint(1, 3)):
        at = rng.randrange(len(path))
        slash = rng.choice([each.start() for each in re.finditer("/", path)])
        path = rng.choice(
            (
                *[path[:slash] + rng.choice(_SLASHES) + path[slash + 1 :]] * 3,
                f"{path[:at]}%{ord(path[at]):02{rng.choice('xX')}}{path[at + 1 :]}",
                path + rng.choice(_ENDINGS),
                path[:at] + path[at:].swapcase(),
                path.removesuffix("/") if path.endswith("/") else f"{path}/",
                host.legitimate[0] + rng.choice(("/..", "%2F..", "/..;", ";")) * 2 + path,
            )
        )
        path = path if path.startswith("/") else f"/{path}"
    return path
