"""Generates policies and requests from a seed.

Both draw from the same small pools of values, so that rules match often and miss narrowly.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from random import Random
from typing import Any

from tests.support.policies.layout import (
    DETECTING,
    GATEWAY_API_HOSTS,
    ISTIO_HOST,
    PROVIDERS,
    UNREACHABLE,
    Layout,
    host_of,
    name_of,
    resource,
)
from tests.support.policies.model import ROOT_NAMESPACE, Request, Resource, Token
from tests.support.policies.tokens import HEADER_PREFIX, jwks

__all__ = ("IDENTITIES", "Generator")


IDENTITIES = (
    "cluster.local/ns/shop/sa/order",
    "cluster.local/ns/shop/sa/order-batch",
    "cluster.local/ns/shop-test/sa/order",
    "cluster.local/ns/bank/sa/audit",
    "old.example/ns/shop/sa/order",
)
_ISSUERS = ("https://login.example.com/realm", "staff@example.com")
_FOREIGN_ISSUER = "https://login.example.com"
_LOCATIONS: dict[str, Resource] = {
    "header:x-token": {"fromHeaders": [{"name": "x-token", "prefix": HEADER_PREFIX}]},
    "param:jwt": {"fromParams": ["jwt"]},
    "cookie:session": {"fromCookies": ["session"]},
}
_CLAIMS: dict[str, Sequence[Any]] = {
    "sub": ("alice", "bob", "team/alice"),
    "aud": ("shop", ["bank", "shop"], "bank"),
    "azp": ("web", "mobile"),
    "group": ("admin", ["dev", "admin"], "dev", "dev admin", 7),
    "scope": ("read", "read write"),
    "realm": ({"role": "owner"}, {"role": ["guest"]}, "owner"),
}
_PATHS = (
    "/",
    "/admin",
    "/admin/users",
    "/administrator",
    "/api/v1/items",
    "/api/admin",
    "/public/a",
)
_ODD_PATHS = (
    *("//admin", "/admin//users", "/./admin", "/public/../admin", "/public/%2e%2e/admin"),
    *("/public/..%2Fadmin", "/%2fadmin", "/admin%5Cusers", "/admin\\users", "/%61dmin", "/ADMIN"),
    *("/admin/", "/admin/users/..", "/admin/../public/a", "/api//admin", "/public//../admin"),
)
_SPELLINGS = (
    *("/admin;x", "/admin;x/users", "/admin/users;x", "/public;x/a", "/public/a;x"),
    *("/api/v1;x/items", "/api../admin", "/api%2e%2E/admin", "/api./admin"),
    *("/public%2Fa", "/public/a%2Fb", "//api/admin"),
)
"""Paths with parameters, and paths that are ambiguous for the routes or their rewrites."""
_REGEX_REWRITES = (("/.*", "/admin"), ("^/(api|public)/?([^;]*)$", r"/public/\2"))
_BLOCKS = ("127.0.0.1", "127.0.0.2", "127.0.1.0/24", "127.0.0.0/8", "10.0.0.0/8", "10.1.2.3", "::1")
_VALUES: dict[str, Sequence[str]] = {
    "principals": (
        *(*IDENTITIES, "*", "cluster.local/ns/shop/*", "cluster.local/ns/shop/sa/order*"),
        *("*/sa/order", "*/ns/shop/sa/order", "cluster.local/ns/edge/sa/gateway"),
        *("*.local/ns/shop/sa/order", "cluster.local/*"),
    ),
    "requestPrincipals": (
        *("*", "*", "*/alice", "*lice", "staff*", "*example.com/bob"),
        *(f"{issuer}/{rest}" for issuer in _ISSUERS for rest in ("*", "alice", "b*")),
    ),
    "namespaces": ("shop", "bank", "edge", "shop*", "*test", "*"),
    "serviceAccounts": ("order", "audit", "shop/order", "bank/audit", "edge/gateway"),
    "trustDomains": ("cluster.local", "old.example", "old*", "*.local", "*"),
    "ipBlocks": _BLOCKS,
    "remoteIpBlocks": _BLOCKS,
    "hosts": (ISTIO_HOST, "*.example.com", "SHOP.*", "api.example.com:*", "payment", "*"),
    "methods": ("GET", "POST", "DELETE", "P*", "*T", "OPTIONS", "*"),
    "paths": (
        *("/admin", "/admin*", "/admin/*", "*/users", "/api/*", "/public/*", "/", "*"),
        *("/api/{*}", "/{*}/{*}/items", "/admin/{**}", "/{**}/admin"),
    ),
}
_SOURCE_FIELDS = [*_VALUES][:7]
_OPERATION_FIELDS = ("hosts", "methods", "paths", "paths", "ports")
_CONDITIONS: dict[str, Sequence[str]] = {
    "request.headers[x-user]": ("alice", "a*", "*ob", "*"),
    "request.headers[X-Env]": ("prod", "test", "*"),
    "source.ip": _BLOCKS,
    "remote.ip": _BLOCKS,
    "destination.ip": ("127.0.0.1", "10.0.0.0/8"),
    "source.namespace": _VALUES["namespaces"],
    "source.principal": _VALUES["principals"],
    "source.serviceAccount": _VALUES["serviceAccounts"],
    "source.trustDomain": _VALUES["trustDomains"],
    "connection.sni": ("payment.internal", "*.internal", "pay*", "*"),
    "request.auth.principal": _VALUES["requestPrincipals"],
    "request.auth.audiences": ("shop", "ba*", "*"),
    "request.auth.presenter": ("web", "*ile"),
    "request.auth.claims[iss]": _ISSUERS,
    "request.auth.claims[group]": ("admin", "dev*", "7", "*"),
    "request.auth.claims[scope]": ("write", "read write", "read"),
    "request.auth.claims[realm][role]": ("owner", "guest", "*"),
}


def _targets(kind: str, name: str) -> Resource:
    group = "gateway.networking.k8s.io" if kind == "Gateway" else ""
    return {"targetRefs": [{"group": group, "kind": kind, "name": name}]}


def _selects(**labels: str) -> Resource:
    return {"selector": {"matchLabels": labels}}


_SIDECAR_SCOPES: Sequence[tuple[str, Resource]] = (
    (ROOT_NAMESPACE, {}),
    (ROOT_NAMESPACE, _selects(version="v1")),
    ("shop", {}),
    ("shop", _selects(app="payment")),
    ("shop", _selects(app="payment", version="v1")),
    ("shop", _selects(app="payment", version="v2")),
    ("bank", {}),
    ("bank", _selects(version="v1")),
    ("bank", _selects(app="payment")),
)
_SCOPES = (
    *_SIDECAR_SCOPES,
    (ROOT_NAMESPACE, {}),
    (ROOT_NAMESPACE, _selects(istio="ingressgateway")),
    ("shop", _targets("Service", "payment")),
    ("shop", _targets("Gateway", "public")),
    ("edge", {}),
    ("edge", _selects(istio="ingressgateway")),
    ("edge", _selects(app="gateway")),
    *(("edge", _targets("Gateway", name)) for name in GATEWAY_API_HOSTS),
)
_ROUTE_HEADERS = (
    {"x-env": {"exact": "test"}},
    {"x-env": {"prefix": "p"}},
    {"@request.auth.claims.group": {"exact": "admin"}},
    {"@request.auth.claims.sub": {"prefix": "a"}},
    *({"@request.auth.claims.iss": {"exact": each}} for each in _ISSUERS),
    {"@request.auth.claims.realm.role": {"exact": "owner"}},
)


def _with(resources: Sequence[Resource], new: Resource) -> list[Resource]:
    """A resource that replaces another keeps its age."""
    found = [new if name_of(each) == name_of(new) else each for each in resources]
    return found if new in found else [*found, new]


class Generator:
    """The resources of one seed, and any number of requests for them."""

    def __init__(self, seed: int, layout: Layout) -> None:
        self._rng = rng = Random(seed)
        self._paths_rng = Random(f"paths {seed}")
        self._readings_rng = Random(f"readings {seed}")
        self._layout = layout
        ports = (layout.http, layout.tcp, layout.gateway_http, layout.gateway_tcp)
        ports += (layout.gateway_api,)
        self._values = {**_VALUES, "ports": [str(each) for each in ports]}
        self._conditions = {**_CONDITIONS, "destination.port": self._values["ports"]}
        self._issuers = {issuer: self._issuer(issuer) for issuer in _ISSUERS}
        self._locations = ["authorization"] * 4 + ["access_token", "header:x-token"]
        # With few scopes, policies pile up on the same proxies.
        self._scopes = rng.sample(_SCOPES, rng.randint(2, 6))
        # Some seeds favor CUSTOM at every proxy; otherwise providers would seldom meet each other.
        self._favors_custom = self._chance(0.4)
        self.resources = [
            self._mesh_config(),
            self._virtual_service(),
            *(self._peer_authentication(at) for at in range(rng.choice((0, 0, 1, 2, 3, 5)))),
            *(self._request_authentication(at) for at in range(rng.choice((0, 1, 2, 2, 3)))),
            *(self._authorization_policy(at) for at in range(rng.randint(3, 8))),
        ]
        # Few clients, so that most requests reuse a connection.
        self._clients = [self._client(rng.choice(IDENTITIES)) for _ in range(3)]
        self._clients += [self._client(""), self._client("")]

    def changed(self, resources: Sequence[Resource]) -> list[Resource]:
        """Returns the resources after one of them, other than the mesh configuration, has been
        added, replaced or removed."""
        rng, number = self._rng, self._rng.randrange(10)
        if len(resources) > 2 and self._chance(0.2):
            removed = rng.choice(resources[2:])
            return [each for each in resources if each is not removed]
        if self._chance(0.2):
            return self.with_mode(resources, rng.choice(("DISABLE", "PERMISSIVE", "STRICT")))
        candidates = (
            self._peer_authentication(number),
            self._request_authentication(number),
            self._authorization_policy(number),
            self._virtual_service(),
        )
        return _with(resources, rng.choices(candidates, (1, 2, 4, 1))[0])

    def with_mode(self, resources: Sequence[Resource], mode: str) -> list[Resource]:
        """Returns the resources with a mutual TLS mode for `payment`."""
        spec = {**_selects(app="payment"), "mtls": {"mode": mode}}
        return _with(resources, resource("PeerAuthentication", "shop", "mode", spec))

    def _chance(self, probability: float) -> bool:
        return self._rng.random() < probability

    def _some[T](self, pool: Sequence[T]) -> list[T]:
        return self._rng.sample(pool, self._rng.choice((1, 1, 2)))

    def _maybe(self, probability: float, **fields: Any) -> Resource:
        return fields if self._chance(probability) else {}

    # ---- resources -----------------------------------------------------------------------------

    def _mesh_config(self) -> Resource:
        providers = [
            {
                "name": name,
                f"envoyExtAuthz{protocol}": {
                    "service": host_of(name),
                    "port": 9000,
                    **self._maybe(0.3, failOpen=True),
                    **self._maybe(0.3, statusOnError="502"),
                    **self._maybe(0.5, clearRouteCache=True),
                    **self._maybe(protocol == "Http", headersToUpstreamOnAllow=["x-checked-by"]),
                },
            }
            for name, protocol in (*PROVIDERS.items(), (UNREACHABLE, "Grpc"))
        ]
        topology = {"gatewayTopology": {"numTrustedProxies": self._rng.randint(1, 2)}}
        config = {
            "extensionProviders": providers,
            **self._maybe(0.5, trustDomainAliases=["old.example"]),
            **self._maybe(0.4, defaultConfig=topology),
        }
        return resource("IstioOperator", ROOT_NAMESPACE, "istio", {"meshConfig": config})

    def _virtual_service(self) -> Resource:
        count = self._rng.randint(1, 4)
        routes = [{"match": [self._route_match()], **self._route(at)} for at in range(count)]
        if self._chance(0.5):
            routes.append(self._route(count))
        spec = {"hosts": [ISTIO_HOST], "gateways": ["web"], "http": routes}
        return resource("VirtualService", "edge", "shop", spec)

    def _route_match(self) -> Resource:
        rng = self._rng
        uri = rng.choice(({"prefix": "/api"}, {"prefix": "/public/"}, {"exact": "/admin"}))
        headers = {rng.choice(("headers",) * 3 + ("withoutHeaders",)): rng.choice(_ROUTE_HEADERS)}
        return rng.choice(({"uri": uri}, headers, headers, {"uri": uri, **headers}))

    def _route(self, number: int) -> Resource:
        name = f"route-{number}"
        if self._chance(0.1):
            return {"name": name, "directResponse": {"status": 200, "body": {"string": name}}}
        host = host_of(self._rng.choice(("payment", "payment", "ledger", "catalog")))
        return {
            "name": name,
            "route": [{"destination": {"host": host, "port": {"number": self._layout.http}}}],
            "headers": {"request": {"set": {"x-route": name}}},
            **self._maybe(0.4, rewrite=self._rewrite()),
        }

    def _rewrite(self) -> Resource:
        prefix = {"uri": self._rng.choice(("/", "/admin/", "/public/"))}
        match, rewrite = self._paths_rng.choice(_REGEX_REWRITES)
        regex = {"uriRegexRewrite": {"match": match, "rewrite": rewrite}}
        return self._paths_rng.choice((prefix, regex))

    def _peer_authentication(self, number: int) -> Resource:
        def mode() -> Resource:
            return {
                "mode": self._rng.choice(("STRICT", "STRICT", "PERMISSIVE", "DISABLE", "UNSET"))
            }

        namespace, scope = self._rng.choice(_SIDECAR_SCOPES)
        spec = {**scope, **self._maybe(0.8, mtls=mode())}
        if scope and self._chance(0.5):
            ports = self._some((self._layout.http, self._layout.tcp))
            spec["portLevelMtls"] = {str(port): mode() for port in ports}
        return resource("PeerAuthentication", namespace, f"peer-{number}", spec)

    def _issuer(self, issuer: str) -> Resource:
        """The fields that all rules of an issuer share: Istio leaves open which rule wins."""
        return {
            "issuer": issuer,
            "jwks": jwks(issuer),
            **self._maybe(0.5, forwardOriginalToken=True),
            **self._maybe(0.3, spaceDelimitedClaims=["group"]),
            **self._maybe(0.2, outputClaimToHeaders=[{"header": "x-user", "claim": "sub"}]),
        }

    def _request_authentication(self, number: int) -> Resource:
        rules = []
        for issuer in self._rng.sample(_ISSUERS, self._rng.randint(1, 2)):
            rule = {**self._issuers[issuer], **self._maybe(0.3, audiences=["shop"])}
            for location in self._some([*_LOCATIONS]) if self._chance(0.25) else ():
                rule |= _LOCATIONS[location]
                self._locations.append(location)
            rules.append(rule)
        namespace, scope = self._rng.choice((*self._scopes, (ROOT_NAMESPACE, {}), ("edge", {})))
        spec = {**scope, "jwtRules": rules}
        return resource("RequestAuthentication", namespace, f"jwt-{number}", spec)

    def _authorization_policy(self, number: int) -> Resource:
        rng = self._rng
        action = rng.choice(("ALLOW",) * 3 + ("DENY",) * 3 + ("CUSTOM",) * 3 + ("AUDIT",))
        namespace, scope = rng.choice(self._scopes)
        if self._favors_custom and number < 2:
            action, namespace, scope = "CUSTOM", ROOT_NAMESPACE, {}
        spec = {**scope, "action": action}
        if action != "ALLOW" or self._chance(0.95):
            count = rng.randint(1, 3 if action == "ALLOW" else 2)
            spec["rules"] = [self._rule(sees_tokens=action != "CUSTOM") for _ in range(count)]
        if action == "CUSTOM":
            spec["provider"] = {"name": rng.choice((*PROVIDERS,) * 3 + (UNREACHABLE, "undefined"))}
        made = resource("AuthorizationPolicy", namespace, f"policy-{number}", spec)
        made["metadata"] |= self._maybe(0.12, annotations={"istio.io/dry-run": "true"})
        return made

    def _rule(self, *, sees_tokens: bool) -> Resource:
        sources = [it for it in _SOURCE_FIELDS if sees_tokens or it != "requestPrincipals"]
        keys = [it for it in self._conditions if sees_tokens or not it.startswith("request.auth")]
        rule: Resource = {}
        for part in self._some(("from", "to", "when")) if self._chance(0.95) else ():
            count = self._rng.choice((1, 1, 1, 2))
            if part == "from":
                rule[part] = [{"source": self._fields(sources)} for _ in range(count)]
            elif part == "to":
                rule[part] = [{"operation": self._fields(_OPERATION_FIELDS)} for _ in range(count)]
            else:
                rule[part] = [
                    {"key": key, **self._with_negation("values", self._conditions[key])}
                    for key in self._rng.sample(keys, count)
                ]
        return rule

    def _fields(self, names: Sequence[str]) -> Resource:
        chosen = self._some(names)
        if "serviceAccounts" in chosen:  # Istio rejects it together with these
            chosen = [each for each in chosen if each not in ("principals", "namespaces")]
        found: Resource = {}
        for name in chosen:
            found |= self._with_negation(name, self._values[name])
        return found

    def _with_negation(self, name: str, pool: Sequence[str]) -> Resource:
        negated = f"not{name[0].upper()}{name[1:]}"
        names = self._rng.choice(([name], [name], [name], [negated], [negated], [name, negated]))
        return {each: self._some(pool) for each in names}

    # ---- requests ------------------------------------------------------------------------------

    def _client(self, identity: str) -> Request:
        sni = self._rng.choice(("", "payment.internal", "ledger.internal")) if identity else ""
        # Not 127.0.0.1, which a gateway replaces with the host's address in X-Forwarded-For.
        return Request(identity, self._rng.choice(("127.0.0.2", "127.0.1.5", "127.0.2.9")), sni)

    def request(self) -> tuple[str, Request]:
        """Returns the name of a listener, and a request for it."""
        rng = self._rng
        weights = {"payment": 5, "ledger": 3, "gateway": 8, "gateway-tcp": 2, "payment-tcp": 2}
        listeners = self._layout.listeners
        (name,) = rng.choices([*listeners], [weights.get(each, 1) for each in listeners])
        responses = {
            each: rng.choice(("allow",) * 5 + ("deny", "deny", "fail")) for each in PROVIDERS
        }
        client = rng.choice(self._clients[3:] if listeners[name].is_gateway else self._clients)
        request = replace(client, providers={**responses, UNREACHABLE: "fail"})
        if not listeners[name].is_http:
            return name, request
        host = GATEWAY_API_HOSTS.get(name, ISTIO_HOST)
        hosts = [host, host, host.upper(), f"{host}:8080"]
        method = rng.choice(("GET", "GET", "POST", "PUT", "DELETE", "OPTIONS"))
        request = replace(
            request,
            method=method,
            host=rng.choice(hosts if listeners[name].is_gateway else [*hosts, "payment"]),
            path=rng.choice(_ODD_PATHS if self._chance(0.35) else _PATHS),
            headers=self._headers(method),
            token=self._token() if self._chance(0.7) else None,
        )
        if self._paths_rng.random() < (0.4 if name == "gateway" else 0.15):
            request = replace(request, path=self._paths_rng.choice(_SPELLINGS))
        if name == DETECTING and self._chance(0.3):
            request = replace(request, is_disguised=True)
        return name, self._respelled(request)

    def _respelled(self, request: Request) -> Request:
        """Sometimes changes a request in a way that some backends ignore."""
        rng, path = self._readings_rng, request.path
        paths = (path.title(), f"{path.rstrip('/')}/") if path in _PATHS else (path,)
        repeated = {"x-user": rng.choice(("alice,bob", "eve,alice"))}
        variants = (
            replace(request, path=rng.choice(paths)),
            replace(request, host=f"{request.host.partition(':')[0]}:1"),
            replace(request, headers={**request.headers, **repeated}),
        )
        return rng.choice(variants) if rng.random() < 0.3 else request

    def _headers(self, method: str) -> dict[str, str]:
        rng = self._rng
        optional = {
            "x-user": rng.choice(("alice", "bob", "Alice", "")),
            "x-env": rng.choice(("prod", "test")),
            "x-forwarded-for": rng.choice(("10.1.2.3", "10.9.9.9,192.0.2.1", "192.0.2.1,10.1.2.3")),
            "x-forwarded-client-cert": f"URI=spiffe://{IDENTITIES[0]}",
        }
        headers = {name: value for name, value in optional.items() if self._chance(0.4)}
        if method == "OPTIONS" and self._chance(0.5):
            headers |= {"origin": "https://app.example.com", "access-control-request-method": "GET"}
        return headers

    def _token(self) -> Token:
        rng = self._rng
        claims = {name: rng.choice(pool) for name, pool in _CLAIMS.items() if self._chance(0.85)}
        issuer = _FOREIGN_ISSUER if self._chance(0.07) else rng.choice(_ISSUERS)
        defects = ("expired", "premature", "forged", "malformed")
        defect = rng.choice(defects) if self._chance(0.15) else ""
        if defect == "forged":  # with a wrong audience too, the order of the rules picks the status
            claims["aud"] = "shop"
        return Token({"iss": issuer, **claims}, rng.choice(self._locations), defect)
