"""What Istio does with one request, given its resources as parsed YAML.

Written from Istio's reference and source (`pilot/pkg/security`). It imports nothing from kvstore,
so that it cannot share a bug with the code under test. A proxy evaluates in this order:

    PeerAuthentication, path normalization, CUSTOM, RequestAuthentication, DENY, ALLOW, routes

The model follows docs/reference/mesh-security.md instead of Istio in these places:

- Where a policy matches on paths, normalization is Istio's strictest, DECODE_AND_MERGE_SLASHES.
  The application must receive exactly the path that was authorized. A gateway does this after the
  basic normalization, and only for the hosts that such a rule covers or whose routes differ in the
  claims that they need.
- A path is rejected if a rule or a gateway's route would match it differently once an application
  has decoded it and removed its parameters, or if it has dot segments before or after a rewrite.
- A condition that restricts a request holds if any reading of its path, host or headers matches,
  and one that admits it needs every value of a repeated header to match.
- A pattern in `trustDomains` that matches `cluster.local` means the mesh's domain and its aliases.
- Without a PeerAuthentication, a DENY or CUSTOM rule on identities also matches plaintext callers.
- Where the oldest PeerAuthentication of a scope sets no mode, a newer one can set STRICT. Istio
  ignores the newer one.
- `targetRefs` to a Service is enforced by the service's sidecars; Istio needs a waypoint.
- A provider that cannot be consulted (undefined, or HTTP on a TCP port) turns its policy into a
  DENY. Istio also denies for an undefined provider, but skips an HTTP provider on a TCP port.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple

__all__ = ("Decision", "Listener", "Mesh", "Outcome", "Request", "Resource", "Route", "Token")

Resource = dict[str, Any]
ROOT_NAMESPACE = "istio-system"
TRUST_DOMAIN = "cluster.local"


class Outcome(StrEnum):
    ALLOWED = "allowed"
    CLOSED = "closed by PeerAuthentication"
    CUSTOM_DENIED = "denied by CUSTOM"
    CUSTOM_FAILED = "provider failed"
    UNAUTHENTICATED = "invalid token"
    WRONG_AUDIENCE = "wrong audience"
    DENIED = "denied by DENY"
    NOT_ALLOWED = "no ALLOW matched"
    NO_ROUTE = "no route"
    AMBIGUOUS = "ambiguous for the routes"


class Listener(NamedTuple):
    """One port of a sidecar or a gateway."""

    namespace: str
    service: str
    labels: Mapping[str, str]
    port: int
    is_http: bool = True
    is_gateway: bool = False
    gateway: str = ""
    """The Gateway of the Gateway API that the listener belongs to, if any."""


class Token(NamedTuple):
    claims: Mapping[str, Any]
    location: str = "authorization"
    """`authorization`, `access_token`, or `header:NAME`, `param:NAME`, `cookie:NAME`."""
    defect: str = ""
    """`expired`, `premature`, `forged` or `malformed`."""


@dataclass(frozen=True)
class Request:
    """An HTTP request, or a TCP connection, which has only the first fields."""

    identity: str = ""
    """`DOMAIN/ns/NAMESPACE/sa/NAME` of the client certificate. Empty means plaintext."""
    source_ip: str = "127.0.0.1"
    sni: str = ""
    providers: Mapping[str, str] = field(default_factory=dict)
    """How each provider responds if it is consulted: `allow`, `deny` or `fail`."""
    method: str = "GET"
    host: str = ""
    path: str = "/"
    headers: Mapping[str, str] = field(default_factory=dict)
    token: Token | None = None
    is_disguised: bool = False
    """Whether it is sent so that protocol detection takes it for something other than HTTP."""


class Decision(NamedTuple):
    outcome: Outcome
    consulted: tuple[str, ...]
    """The providers that are consulted, in order. If one rejects the request, it is the last."""
    request: Request
    """The request as the proxy forwards it."""
    claims: Mapping[str, Any]


class Route(NamedTuple):
    name: str
    destination: str
    """Empty for a direct response."""
    path: str
    uses_claims: bool
    uses_regex: bool


# ---- matching -----------------------------------------------------------------------------------


def _wildcard(pattern: str, value: str) -> bool:
    if pattern == "*":
        return value != ""
    if pattern.startswith("*"):
        return value.endswith(pattern[1:])
    return value.startswith(pattern[:-1]) if pattern.endswith("*") else value == pattern


def _path_matches(pattern: str, path: str) -> bool:
    if "{" not in pattern:
        return _wildcard(pattern, path)
    operators = {"{*}": "[^/]+", "{**}": ".*"}
    parts = (operators.get(part, re.escape(part)) for part in pattern.split("/"))
    return re.fullmatch("/".join(parts), path) is not None


def _claim(claims: Any, names: Sequence[str]) -> list[str]:
    """Only strings and lists of strings can match."""
    for name in names:
        claims = claims.get(name) if isinstance(claims, dict) else None
    values = claims if isinstance(claims, list) else [claims]
    return [each for each in values if isinstance(each, str)]


def _normalize(path: str, *, strictly: bool) -> str:
    """RFC 3986 normalization, plus escaped and repeated slashes if `strictly`."""

    def unreserved(found: re.Match[str]) -> str:
        character = chr(int(found[1], 16))
        return character if re.fullmatch(r"[A-Za-z0-9._~-]", character) else found[0]

    if strictly:
        path = re.sub("(?i)%2f|%5c", "/", path)
    segments = re.sub("%([0-9A-Fa-f]{2})", unreserved, path).replace("\\", "/").split("/")[1:]
    kept: list[str] = []
    for segment in segments:
        if segment == "..":
            kept = kept[:-1]
        elif segment != ".":
            kept.append(segment)
    path = "/" + "/".join(kept + [""] * (segments[-1] in (".", "..")))
    return re.sub("/+", "/", path) if strictly else path


def _is_ambiguous(pattern: str, path: str) -> bool:
    """Whether a pattern matches a path differently as a servlet container reads it."""
    read = _normalize(re.sub(";[^/]*", "", path), strictly=True)
    start = pattern.partition("{")[0].removesuffix("*")
    patterns = [pattern, start[:-1] if start[1:].endswith("/") else pattern]
    return any(_path_matches(it, path) != _path_matches(it, read) for it in patterns)


def _may_match(key: str, pattern: str, request: Request) -> bool:
    """Whether a pattern matches a request as some backend reads it."""
    if key == "request.path":
        path = request.path.lower()
        paths = (path, path.removesuffix("/"), f"{path}/")
        return any(_path_matches(pattern.lower(), each) for each in paths)
    if key == "request.host":
        return _wildcard(pattern.lower(), request.host.lower().partition(":")[0])
    if key.startswith("request.headers["):
        return any(_wildcard(pattern, it) for it in _values(key, request))
    return False


def _values(key: str, request: Request) -> list[str]:
    """Returns the values of the header in a condition's key. Commas separate repeated ones."""
    return request.headers.get(key.partition("[")[2][:-1].lower(), "").split(",")


def has_dot_segments(path: str) -> bool:
    return any(each in (".", "..") for each in re.split("(?i)/|%2f|%5c", path))


_FIELDS = {
    "principals": "source.principal",
    "requestPrincipals": "request.auth.principal",
    "namespaces": "source.namespace",
    "serviceAccounts": "source.serviceAccount",
    "trustDomains": "source.trustDomain",
    "ipBlocks": "source.ip",
    "remoteIpBlocks": "remote.ip",
    "ports": "destination.port",
    "hosts": "request.host",
    "methods": "request.method",
    "paths": "request.path",
}
"""Fields of `from` and `to` as condition keys. Keys that start with `request.` need HTTP."""


_IDENTITY_KEYS = (
    "source.principal",
    "source.namespace",
    "source.serviceAccount",
    "source.trustDomain",
)


class _Condition(NamedTuple):
    key: str
    values: Sequence[str]
    not_values: Sequence[str]


def _conditions(fields: Mapping[str, Sequence[str]]) -> Iterator[_Condition]:
    for name, key in _FIELDS.items():
        negated = f"not{name[0].upper()}{name[1:]}"
        if name in fields or negated in fields:
            yield _Condition(key, fields.get(name, ()), fields.get(negated, ()))


def _alternatives(rule: Resource) -> list[list[_Condition]]:
    """Expands a rule: it matches if all conditions of any one alternative hold."""
    when = [
        _Condition(each["key"], each.get("values", ()), each.get("notValues", ()))
        for each in rule.get("when", ())
    ]
    return [
        [*_conditions(source.get("source", {})), *_conditions(to.get("operation", {})), *when]
        for source in rule.get("from", [{}])
        for to in rule.get("to", [{}])
    ]


def _is_dry_run(policy: Resource) -> bool:
    return bool(policy["metadata"].get("annotations", {}).get("istio.io/dry-run") == "true")


def _locations(rule: Resource) -> list[str]:
    return [
        *(f"header:{each['name']}" for each in rule.get("fromHeaders", ())),
        *(f"param:{name}" for name in rule.get("fromParams", ())),
        *(f"cookie:{name}" for name in rule.get("fromCookies", ())),
    ] or ["authorization", "access_token"]


# ---- the mesh -----------------------------------------------------------------------------------


class Mesh:
    """A set of resources, the oldest first."""

    def __init__(self, resources: Sequence[Resource]) -> None:
        self._resources = resources
        config = self._of_kind("IstioOperator")[0]["spec"]["meshConfig"]
        self.providers = {each["name"]: each for each in config["extensionProviders"]}
        self._domains = [TRUST_DOMAIN, *config.get("trustDomainAliases", ())]
        topology = config.get("defaultConfig", {}).get("gatewayTopology", {})
        self._trusted_proxies = topology.get("numTrustedProxies", 0)

    def _of_kind(self, kind: str) -> list[Resource]:
        return [each for each in self._resources if each["kind"] == kind]

    def _attached(self, kind: str, at: Listener) -> list[Resource]:
        def applies(namespace: str, spec: Resource) -> bool:
            if "targetRefs" in spec:
                names = {"Service": at.service, "Gateway": at.gateway}
                targets = spec["targetRefs"]
                is_target = any(names[each["kind"]] == each["name"] for each in targets)
                return is_target and namespace == at.namespace
            labels = spec.get("selector", {}).get("matchLabels", {})
            return (
                namespace in (at.namespace, ROOT_NAMESPACE) and labels.items() <= at.labels.items()
            )

        return [
            it for it in self._of_kind(kind) if applies(it["metadata"]["namespace"], it["spec"])
        ]

    def mtls_mode(self, at: Listener) -> str:
        return self._explicit_mode(at) or "PERMISSIVE"

    def _explicit_mode(self, at: Listener) -> str:
        """The oldest policy of the narrowest scope applies; UNSET inherits from the wider scope."""
        scopes: dict[str, list[str]] = {"workload": [], "namespace": [], "mesh": []}
        for each in self._attached("PeerAuthentication", at):
            is_root = each["metadata"]["namespace"] == ROOT_NAMESPACE
            spec = each["spec"]
            mode = spec.get("portLevelMtls", {}).get(str(at.port), {}).get("mode", "UNSET")
            if mode == "UNSET":
                mode = spec.get("mtls", {}).get("mode", "UNSET")
            if "selector" not in spec:
                scopes["mesh" if is_root else "namespace"].append(mode)
            elif not is_root:
                scopes["workload"].append(mode)
        for modes in filter(None, scopes.values()):
            if modes[0] != "UNSET":
                return modes[0]
            if "STRICT" in modes:
                return "STRICT"
        return ""

    def decide(self, at: Listener, request: Request) -> Decision:
        """Evaluates the security policies of one proxy."""
        consulted: list[str] = []
        claims: Mapping[str, Any] = {}

        def result(outcome: Outcome) -> Decision:
            return Decision(outcome, tuple(consulted), request, claims)

        def any_matches(policies: Sequence[Resource]) -> bool:
            return any(self._matches(each, at, request, claims) for each in policies)

        if not self._connects(at, request):
            return result(Outcome.CLOSED)
        request = self._without_forged_headers(at, request)
        path = _normalize(request.path, strictly=False) if at.is_gateway else request.path
        is_strict = bool(self._path_patterns(at, request)) or self._routes_differ(at, request)
        request = replace(request, path=_normalize(path, strictly=is_strict))
        by_action: dict[str, list[Resource]] = {"ALLOW": [], "DENY": [], "AUDIT": []}
        by_provider: dict[str, list[Resource]] = {}
        for policy in self._attached("AuthorizationPolicy", at):
            if _is_dry_run(policy):
                continue
            action = policy["spec"].get("action", "ALLOW")
            if action != "CUSTOM":
                by_action[action].append(policy)
            elif self.authorizer(name := policy["spec"]["provider"]["name"], at):
                by_provider.setdefault(name, []).append(policy)
            else:
                by_action["DENY"].append(policy)
        for name in sorted(by_provider):
            if any_matches(by_provider[name]):
                consulted.append(name)
                response = request.providers.get(name, "allow")
                if response == "deny":
                    return result(Outcome.CUSTOM_DENIED)
                if response == "fail" and not self.authorizer(name, at).get("failOpen"):
                    return result(Outcome.CUSTOM_FAILED)
        if at.is_http:
            authenticated = self._authenticate(at, request)
            if isinstance(authenticated, Outcome):
                return result(authenticated)
            request, claims = authenticated
        patterns = self._path_patterns(at, request, enforced=True) if at.is_http else []
        if any(_is_ambiguous(it, request.path) for it in patterns) or any_matches(
            by_action["DENY"]
        ):
            return result(Outcome.DENIED)
        if by_action["ALLOW"] and not any_matches(by_action["ALLOW"]):
            return result(Outcome.NOT_ALLOWED)
        return result(Outcome.ALLOWED)

    def authorizer(self, name: str, at: Listener) -> Resource:
        """Returns a provider's settings; empty if it cannot be consulted on this listener."""
        provider = self.providers.get(name, {})
        by_http = provider.get("envoyExtAuthzHttp", {}) if at.is_http else {}
        return dict(provider.get("envoyExtAuthzGrpc", by_http))

    def _connects(self, at: Listener, request: Request) -> bool:
        if at.is_gateway:
            return True
        if not request.identity:
            return self.mtls_mode(at) != "STRICT"
        return self.mtls_mode(at) != "DISABLE" and request.identity.split("/")[0] in self._domains

    def _path_patterns(self, at: Listener, request: Request, enforced: bool = False) -> list[str]:
        """Returns the patterns of the rules that can match this port and host. A sidecar normalizes
        paths for other rules too."""

        def applies(condition: _Condition, action: str) -> bool:
            is_scoped = at.is_gateway or enforced
            if not is_scoped or condition.key not in ("request.host", "destination.port"):
                return True
            test = self._test(condition.key, "", at, request, {})
            is_listed = not condition.values or any(map(test, condition.values))
            if action in ("DENY", "CUSTOM"):
                is_listed |= any(_may_match(condition.key, it, request) for it in condition.values)
            is_excluded = condition.key == "request.host" and any(map(test, condition.not_values))
            return is_listed and not is_excluded

        operations = (
            (to["operation"], policy["spec"].get("action", "ALLOW"))
            for policy in self._attached("AuthorizationPolicy", at)
            if not enforced or not (_is_dry_run(policy) or policy["spec"].get("action") == "AUDIT")
            for rule in policy["spec"].get("rules", ())
            for to in rule.get("to", ())
        )
        return [
            pattern
            for each, action in operations
            if all(applies(it, action) for it in _conditions(each))
            for pattern in (*each.get("paths", ()), *each.get("notPaths", ()))
        ]

    def _routes(self, request: Request) -> list[Resource]:
        host = request.host.lower().partition(":")[0]
        services = (it["spec"] for it in self._of_kind("VirtualService"))
        return [route for it in services if host in it["hosts"] for route in it["http"]]

    def _routes_differ(self, at: Listener, request: Request) -> bool:
        """Whether the path selects among routes that need different claims."""
        routes = self._routes(request) if at.is_gateway and at.is_http and not at.gateway else []
        matches = [match for route in routes for match in route.get("match", [{}])]
        claims = [
            [
                (kind, name, value)
                for kind in ("headers", "withoutHeaders")
                for name, value in match.get(kind, {}).items()
                if name.startswith("@")
            ]
            for match in matches
        ]
        return any("uri" in it for it in matches) and any(it != claims[0] for it in claims)

    def is_ambiguous_for_routes(self, request: Request) -> bool:
        """Whether an application could resolve the path to one outside its route."""
        routes = self._routes(request)
        uris = (it["uri"] for each in routes for it in each.get("match", ()) if "uri" in it)
        patterns = [each.get("exact") or f"{each['prefix']}*" for each in uris]
        if has_dot_segments(request.path):
            return bool(patterns) or any("rewrite" in each for each in routes)
        return any(_is_ambiguous(each, request.path) for each in patterns)

    # ---- tokens --------------------------------------------------------------------------------

    def _jwt_rules(self, at: Listener) -> list[Resource]:
        policies = self._attached("RequestAuthentication", at)
        return [rule for each in policies for rule in each["spec"].get("jwtRules", ())]

    def _without_forged_headers(self, at: Listener, request: Request) -> Request:
        rules = self._jwt_rules(at)
        outputs = {it["header"] for rule in rules for it in rule.get("outputClaimToHeaders", ())}
        headers = {name: value for name, value in request.headers.items() if name not in outputs}
        return replace(request, headers=headers)

    def _authenticate(self, at: Listener, request: Request) -> tuple[Request, Resource] | Outcome:
        """Returns the request as later filters see it and its claims, or why it is rejected."""
        rules, headers = self._jwt_rules(at), dict(request.headers)
        token = request.token
        candidates = [rule for rule in rules if token and token.location in _locations(rule)]
        is_preflight = request.method == "OPTIONS" and {
            "origin",
            "access-control-request-method",
        } <= set(request.headers)
        if token is None or not candidates or is_preflight:
            return replace(request, headers=headers), {}
        audiences = set(_claim(token.claims, ["aud"]))
        candidates = [rule for rule in candidates if rule["issuer"] == token.claims["iss"]]
        if token.defect or not candidates:
            return Outcome.UNAUTHENTICATED
        for rule in candidates:
            if "audiences" in rule and audiences.isdisjoint(rule["audiences"]):
                continue
            claims = dict(token.claims)
            for output in rule.get("outputClaimToHeaders", ()):
                if output["claim"] in claims:
                    headers[output["header"]] = claims[output["claim"]]
            for name in ("scope", "permission", *rule.get("spaceDelimitedClaims", ())):
                if isinstance(claims.get(name), str):
                    claims[name] = claims[name].split()
            stays = rule.get("forwardOriginalToken") or token.location.startswith("cookie:")
            return replace(request, headers=headers, token=token if stays else None), claims
        return Outcome.WRONG_AUDIENCE

    # ---- rules ---------------------------------------------------------------------------------

    def _matches(
        self, policy: Resource, at: Listener, request: Request, claims: Mapping[str, Any]
    ) -> bool:
        def holds(condition: _Condition) -> bool:
            if condition.key.startswith("request.") and not at.is_http:
                return True
            if condition.key in _IDENTITY_KEYS and could_be_anyone:
                return True
            if condition.key == "remote.ip" and not (at.is_gateway or is_from_gateway):
                both = (compare(condition), compare(condition._replace(key="source.ip")))
                return all(both) if is_allow else any(both)
            return compare(condition)

        def compare(condition: _Condition) -> bool:
            key = condition.key
            test = self._test(key, policy["metadata"]["namespace"], at, request, claims)

            def matches(pattern: str, admits: bool) -> bool:
                if not admits:
                    return test(pattern) or _may_match(key, pattern, request)
                is_repeated = key.startswith("request.headers[") and len(_values(key, request)) > 1
                return test(pattern) and (pattern == "*" or not is_repeated)

            is_listed = any(matches(it, is_allow) for it in condition.values)
            is_excluded = any(matches(it, not is_allow) for it in condition.not_values)
            return (is_listed or not condition.values) and not is_excluded

        is_allow = policy["spec"].get("action", "ALLOW") == "ALLOW"
        is_from_gateway = self._is_trusted_gateway(request.identity, at)
        is_anonymous = not (request.identity or at.is_gateway or self._explicit_mode(at))
        could_be_anyone = is_anonymous and policy["spec"].get("action") in ("DENY", "CUSTOM")
        for rule in policy["spec"].get("rules", ()):
            alternatives = _alternatives(rule)
            needs_http = any(it.key.startswith("request.") for each in alternatives for it in each)
            if is_allow and needs_http and not at.is_http:
                continue  # the whole rule is dropped; other actions drop only the condition
            if any(all(map(holds, each)) for each in alternatives):
                return True
        return False

    def _is_trusted_gateway(self, identity: str, at: Listener) -> bool:
        """A sidecar trusts the gateways of three namespaces, and those that ALLOW rules name."""
        _, _, namespace, _, account = (identity or "////").split("/")
        if account != "gateway":
            return False
        sources = [
            each["source"]
            for policy in self._attached("AuthorizationPolicy", at)
            if policy["spec"].get("action", "ALLOW") == "ALLOW"
            and "istio.io/dry-run" not in policy["metadata"].get("annotations", {})
            for rule in policy["spec"].get("rules", ())
            for each in rule.get("from", ())
        ]
        return namespace in (at.namespace, "default", "istio-system") or any(
            f"{namespace}/gateway" in source.get("serviceAccounts", ())
            or any(
                it.endswith(f"/ns/{namespace}/sa/gateway") for it in source.get("principals", ())
            )
            for source in sources
        )

    def _test(
        self, key: str, namespace: str, at: Listener, request: Request, claims: Mapping[str, Any]
    ) -> Callable[[str], bool]:
        """Returns the function that compares a policy's value with the attribute `key`."""
        domain, _, peer_namespace, _, account = (request.identity or "////").split("/")
        names = re.findall(r"\[(.*?)\]", key)

        def among(*values: str) -> Callable[[str], bool]:
            return lambda pattern: any(_wildcard(pattern, each) for each in values)

        def contains(address: str) -> Callable[[str], bool]:
            return lambda block: ip_address(address) in ip_network(block)

        match key.partition("[")[0]:
            case "source.principal":
                return lambda it: any(
                    _wildcard(each, request.identity) for each in self._aliases(it)
                )
            case "source.namespace":
                return among(peer_namespace)
            case "source.serviceAccount":
                own = f"{peer_namespace}/{account}"
                return lambda it: own == (it if "/" in it else f"{namespace}/{it}")
            case "source.trustDomain":
                return lambda it: (
                    _wildcard(it, domain)
                    or (
                        domain in self._domains
                        and (it in self._domains or _wildcard(it, TRUST_DOMAIN))
                    )
                )
            case "source.ip":
                return contains(request.source_ip)
            case "remote.ip":
                return contains(self.remote_ip(at, request))
            case "destination.ip":
                return contains("127.0.0.1")
            case "destination.port":
                return lambda it: int(it) == at.port
            case "connection.sni":
                return among(request.sni)
            case "request.host":
                return lambda it: _wildcard(it.lower(), request.host.lower())
            case "request.method":
                return among(request.method)
            case "request.path":
                return lambda it: _path_matches(it, request.path)
            case "request.headers":
                value = request.headers.get(names[0].lower())
                return lambda it: value is not None and (it == "*" or _wildcard(it, value))
            case "request.auth.principal":
                return among(f"{claims['iss']}/{claims['sub']}" if "sub" in claims else "")
            case "request.auth.audiences":
                return among(*_claim(claims, ["aud"]))
            case "request.auth.presenter":
                return among(*_claim(claims, ["azp"]))
            case "request.auth.claims":
                return among(*_claim(claims, names))
        raise AssertionError(f"the model does not know the key {key}")

    def _aliases(self, principal: str) -> list[str]:
        """Istio's reference says that identities of aliased domains are treated the same. Its
        source misses short prefixes such as `cluster.local/ns/shop/*`; the reference wins here."""
        domain, *rest = principal.split("/")
        if not rest or domain == "*":
            return [principal]
        if not any(_wildcard(domain, each) for each in self._domains):
            return [principal]
        return ["/".join((each, *rest)) for each in self._domains]

    def remote_ip(self, at: Listener, request: Request) -> str:
        """A sidecar reads the last entry of X-Forwarded-For, a gateway `numTrustedProxies`."""
        forwarded = request.headers.get("x-forwarded-for", "") if at.is_http else ""
        addresses = forwarded.replace(",", " ").split()
        hops = self._trusted_proxies if at.is_gateway else 1
        return addresses[-hops] if 0 < hops <= len(addresses) else request.source_ip

    # ---- routes --------------------------------------------------------------------------------

    def route(self, decision: Decision) -> Route | None:
        """Returns the first route of the gateway's VirtualService that matches the request."""
        request = decision.request

        def compare(condition: Resource, values: Sequence[str]) -> bool:
            ((how, text),) = condition.items()
            return any(it == text if how == "exact" else it.startswith(text) for it in values)

        def has(name: str, condition: Resource) -> bool:
            if name.startswith("@request.auth.claims."):
                return compare(condition, _claim(decision.claims, name.split(".")[3:]))
            return name in request.headers and compare(condition, [request.headers[name]])

        def matches(match: Resource) -> bool:
            return (
                compare(match.get("uri", {"prefix": "/"}), [request.path])
                and all(has(*each) for each in match.get("headers", {}).items())
                and not any(has(*each) for each in match.get("withoutHeaders", {}).items())
            )

        for route in self._routes(request):
            for match in filter(matches, route.get("match", [{}])):
                path = request.path
                if regex := route.get("rewrite", {}).get("uriRegexRewrite"):
                    path = re.sub(regex["match"], regex["rewrite"], path)
                elif "rewrite" in route:
                    (matched,) = match.get("uri", {"prefix": "/"}).values()
                    path = route["rewrite"]["uri"] + path.removeprefix(matched)
                destination = route["route"][0]["destination"]["host"] if "route" in route else ""
                uses_claims = any(name.startswith("@") for name in match.get("headers", ()))
                return Route(
                    route["name"], destination.partition(".")[0], path, uses_claims, bool(regex)
                )
        return None
