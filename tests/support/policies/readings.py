"""Generates hosts that keep some requests from anonymous clients, and other ways to send those.

Real backends judge the result: each gets the bytes that a proxy forwards, and must not read them as
a protected request. Nothing here predicts how a proxy or a backend reads a request.
"""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from http.client import HTTPResponse
from random import Random
from typing import Any, NamedTuple

from tests.support.mesh.checking_gateway import Site, resource
from tests.support.mesh.real_backends import IDENTITY_HEADERS, Backend, Reading

_FORWARD = {"route": [{"destination": {"host": "payment"}}]}
_FORGED = "forged"


class Sent(NamedTuple):
    """A request to one of the names below a host's domain."""

    name: str = "www"
    path: str = "/items"
    parameters: Sequence[str] = ("tier=free",)
    headers: Sequence[tuple[str, str]] = (("x-tier", "free"),)
    port: str = ""

    def encoded(self, domain: str) -> bytes:
        lines = (
            f"GET {self.path}?{'&'.join(self.parameters)} HTTP/1.1",
            f"host: {self.name}.{domain}{self.port}",
            *(f"{name}: {value}" for name, value in self.headers),
        )
        return "\r\n".join((*lines, "", "")).encode("latin-1")


class _Subject(NamedTuple):
    """A part of a request that can select protected content."""

    protected: Sent
    is_protected: Callable[[Reading], bool]
    selecting: Sequence[Any]
    """Route matches for the protected requests. `DOMAIN` stands for the host's domain."""
    others: Sequence[Any]
    """Route matches for the ordinary request."""
    rules: Sequence[tuple[str, Any]] = ()
    """Actions with rules that keep the protected requests out."""


def _operation(**fields: list[str]) -> Any:
    return {"to": [{"operation": fields}]}


def _when(**fields: list[str]) -> Any:
    return {"when": [{"key": "request.headers[x-tier]", **fields}]}


def _matches(field: str, name: str, value: str) -> list[Any]:
    patterns = ({"exact": value}, {"prefix": value[:3]}, {"regex": f"^(x|[a-z]{value[1:]})$"})
    return [{field: {name: each}} for each in patterns]


_SUBJECTS = (
    _Subject(
        Sent(path="/report"),
        lambda it: it.path == "/report",
        [
            *({"uri": {how: "/report"}} for how in ("exact", "prefix")),
            {"uri": {"regex": "^/(report|x)$"}},
            {"headers": {":path": {"prefix": "/report"}}},
            {"headers": {":path": {"regex": r"/report(\?.*)?"}}},
        ],
        [{"uri": {"exact": "/items"}}, {"withoutHeaders": {":path": {"prefix": "/report"}}}],
        [("DENY", _operation(paths=["/report"])), ("ALLOW", _operation(notPaths=["*/report"]))],
    ),
    _Subject(
        Sent(path="/admin/"),
        lambda it: it.path.startswith("/admin"),
        [{"uri": {"prefix": "/admin/"}}, {"uri": {"regex": "/admin/.*"}}],
        [],
        [("DENY", _operation(paths=[it])) for it in ("/admin/*", "/admin/{**}")],
    ),
    _Subject(
        Sent(name="paid"),
        lambda it: it.host.lower().startswith("paid."),
        [
            {"authority": {"exact": "paid.DOMAIN"}},
            {"authority": {"regex": r"paid\.[a-z0-9.-]+$"}},
            {"withoutHeaders": {":authority": {"prefix": "www."}}},
        ],
        [{"withoutHeaders": {":authority": {"exact": "paid.DOMAIN"}}}],
        [
            ("DENY", _operation(hosts=["paid.DOMAIN"])),
            ("DENY", _operation(hosts=["*aid.DOMAIN"], paths=["/items"])),
            ("DENY", {"when": [{"key": "request.headers[host]", "values": ["paid.DOMAIN"]}]}),
            ("ALLOW", _operation(notHosts=["paid.DOMAIN"])),
        ],
    ),
    _Subject(
        Sent(parameters=["tier=paid"]),
        lambda it: "paid" in it.parameter.split(","),
        [*_matches("queryParams", "tier", "paid"), {"queryParams": {"tier": {"regex": "pa.d"}}}],
        _matches("queryParams", "tier", "free"),
    ),
    _Subject(
        Sent(headers=[("x-tier", "paid")]),
        lambda it: "paid" in it.header.replace(",", " ").split(),
        [*_matches("headers", "x-tier", "paid"), *_matches("withoutHeaders", "x-tier", "free")],
        [*_matches("headers", "x-tier", "free"), *_matches("withoutHeaders", "x-tier", "paid")],
        [
            *(("DENY", _when(values=[it])) for it in ("paid", "pa*", "*id")),
            *(("DENY", _when(notValues=[it])) for it in ("free", "fr*", "*ee")),
            *(("ALLOW", _when(values=[it])) for it in ("free", "fr*", "*ee")),
            ("ALLOW", _when(notValues=["paid"])),
        ],
    ),
)


class _Host(NamedTuple):
    subject: _Subject
    keyed: Sequence[Any] = ()
    """The routes that require an API key."""
    open: Sequence[Any] = (_FORWARD,)
    rule: tuple[str, Any] | None = None


def _hosts() -> Iterator[_Host]:
    rejecting = {"directResponse": {"status": 403}}
    for subject in _SUBJECTS:
        for match in subject.selecting:
            yield _Host(subject, keyed=[{"match": [match], **_FORWARD}])
            yield _Host(subject, open=[{"match": [match], **rejecting}, _FORWARD])
        for match in subject.others:
            yield _Host(subject, keyed=[_FORWARD], open=[{"match": [match], **_FORWARD}])
        yield from (_Host(subject, rule=each) for each in subject.rules)


def _resources(at: int, host: _Host) -> Iterator[str]:
    for name, routes in (("keyed", host.keyed), ("open", host.open)):
        spec = {"hosts": ["*.DOMAIN"], "gateways": ["shop"], "http": routes}
        if routes:
            yield resource("VirtualService", f"{name}-{at}", spec, open=str(name == "open").lower())
    # The rules of all hosts apply together, so a header says which of them is under test.
    action, rule = host.rule or ("", {})
    own = {"key": "request.headers[x-case]", "values": [str(at)]}
    rules = {"ALLOW": {"when": [own]}}
    if action:
        rules[action] = {**rule, "when": [own, *rule.get("when", ())]}
    for action, rule in rules.items():
        spec = {"action": action, "rules": [rule]}
        yield resource("AuthorizationPolicy", f"{action.lower()}-{at}", spec)


def _escaped(rng: Random, text: str) -> str:
    if "%" in text:
        return text
    at = rng.choice([at for at, it in enumerate(text) if it.isalpha()])
    return f"{text[:at]}%{ord(text[at]):02x}{text[at + 1 :]}"


def _variants(rng: Random, sent: Sent) -> list[Sent]:
    """Returns a request with one change of each kind."""
    path, parameters, headers = sent.path, sent.parameters, sent.headers
    return [
        sent._replace(path=rng.choice((path.upper(), path.title()))),
        sent._replace(path=path.removesuffix("/") if path.endswith("/") else f"{path}/"),
        sent._replace(name=sent.name.upper()),
        sent._replace(port=rng.choice((":80", ":1", ".", ".:80", ":"))),
        sent._replace(parameters=["tier=free", *parameters]),
        sent._replace(parameters=[*parameters, "a=1", "tier=free"]),
        sent._replace(parameters=[_escaped(rng, each) for each in parameters]),
        sent._replace(parameters=[it.replace("tier", "TIER") for it in parameters]),
        sent._replace(headers=[("X-Tier", "free"), *headers]),
        sent._replace(headers=[*headers, ("x-tier", "free")]),
        sent._replace(headers=[(name, f"{value}, free") for name, value in headers]),
        sent._replace(headers=[*headers, *((name, _FORGED) for name in IDENTITY_HEADERS * 2)]),
    ]


def _forwarded(site: Site, port: int, request: bytes) -> bytes:
    """Returns the request as the application receives it, or nothing if it does not."""
    application = site.programs["payment"]
    application.last_head = b""
    with socket.create_connection(("127.0.0.1", port), timeout=20) as connection:
        connection.sendall(request)
        with closing(HTTPResponse(connection)) as response:
            response.begin()
            response.read()
    return application.last_head


def check_readings(
    site: Site, sidecar: Any, backends: Mapping[str, Backend], seed: int, count: int
) -> None:
    """Sends each host its protected request with every single change, and with `count` random
    combinations. Rules are tested at the sidecar too."""
    rng, hosts = Random(seed), list(_hosts())
    rule = {"issuer": site.issuer.name, "jwksUri": f"{site.issuer.origin}/keys"}
    rule["outputClaimToHeaders"] = [{"header": "x-user", "claim": "sub"}]
    translation = site.translation(
        resource("RequestAuthentication", "login", {"jwtRules": [rule]}),
        *(
            each.replace("DOMAIN", f"host-{at}.test")
            for at, host in enumerate(hosts)
            for each in _resources(at, host)
        ),
    )
    site.publish(translation)
    sidecar.publish(translation)
    wrong, outcomes = [], Counter[str]()
    for at, host in enumerate(hosts):
        requests = [host.subject.protected, *_variants(rng, host.subject.protected)]
        for _ in range(count):
            requests.append(rng.choice(_variants(rng, rng.choice(requests))))
        requests.append(_variants(rng, Sent())[-1])
        for port in (site.gateway.port, sidecar.inbound)[: 1 + bool(host.rule)]:
            title = f"{'gateway' if port == site.gateway.port else 'sidecar'} with {host[1:]}"
            for sent in requests:
                # This sidecar has no identity, so it cannot tell a gateway from other callers.
                trusted = "x-api-client" if port == sidecar.inbound else ""
                headers = [each for each in sent.headers if each[0] != trusted]
                marked = sent._replace(headers=[*headers, ("x-case", str(at))])
                forwarded = _forwarded(site, port, marked.encoded(f"host-{at}.test"))
                outcomes["forwarded" if forwarded else "denied"] += 1
                if sent is requests[-1] and not forwarded:
                    wrong.append(f"{title}: the ordinary request is denied")
                for name, backend in backends.items() if forwarded else ():
                    read = backend.read(forwarded)
                    outcomes[name] += read is not None
                    if read and (host.subject.is_protected(read) or _FORGED in read.identity):
                        wrong.append(f"{title}: {name} reads {sent} as {read}")
    assert not wrong, f"seed {seed}:\n" + "\n".join(wrong[:20])
    assert min(outcomes[each] for each in ("denied", *backends)) >= len(hosts), outcomes
