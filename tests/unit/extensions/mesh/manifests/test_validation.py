"""Tests of validation errors and warnings."""

from __future__ import annotations

import pytest

from kvstore.extensions.mesh.manifests.parser import read
from tests.unit.extensions.mesh.builders import reading, route

TO = "route: [{destination: {host: payment}}]"


def balancer(fields: str) -> str:
    return f"host: payment\ntrafficPolicy: {{loadBalancer: {{{fields}}}}}"


def https(tls: str) -> str:
    port = "{number: 443, name: a, protocol: HTTPS}"
    return f"servers: [{{port: {port}, hosts: [a.b], tls: {{{tls}}}}}]"


def provider(fields: str) -> str:
    return f"meshConfig: {{extensionProviders: [{{name: a, {fields}}}]}}"


CUSTOM = "action: CUSTOM\nprovider: {name: x}\n"
ERRORS = [
    # Scalars
    ("vs", route("timeOut: 5s"), "http[0].timeOut: unknown field; did you mean timeout?"),
    ("vs", route("perTryTimeout: 5s"), "it belongs under http.retries"),
    ("vs", route("timeout: 0s"), "must be at least 1ms; omit the field"),
    ("vs", route("timeout: 5"), "5 has no unit; did you mean 5s?"),
    ("vs", route("timeout: 1500us"), "1500us is not a whole number of milliseconds"),
    (
        "vs",
        route("timeout: soon"),
        "'soon' is not a duration; use a value such as 100ms, 5s or 1h30m",
    ),
    ("vs", route("match: [{uri: {regex: '/a(?=b)'}}]"), "RE2 does not support lookahead"),
    ("vs", route(r"match: [{uri: {regex: '/\x{100}'}}]"), "invalid escape sequence"),
    ("vs", route("match: [{uri: {regex: '(a)\\1'}}]"), "RE2 does not support backreferences"),
    ("vs", route("match: [{headers: {x-user: {prefix: ''}}}]"), "prefix must not be empty"),
    (
        "vs",
        route("match: [{uri: {exact: /a, prefix: /b}}]"),
        "exact and prefix are mutually exclusive",
    ),
    ("vs", route("match: [{headers: {'x user': {}}}]"), "invalid header name x user"),
    ("vs", route("match: [{port: 70000}]"), "must be between 1 and 65535"),
    (
        "vs",
        route("headers: {request: {set: {x: 100%}}}"),
        "use %% for a literal percent sign",
    ),
    ("vs", route("headers: {request: {set: {x: '%ENVIRONMENT(HOME)%'}}}"), "unsupported variable"),
    ("vs", route("headers: {request: {set: {':path': /x}}}"), ":path cannot be modified"),
    ("vs", route("headers: {request: {remove: [host]}}"), "the host header cannot be removed"),
    # Routes
    (
        "vs",
        "hosts: [payment]\nhttp: [{timeout: 5s}]",
        "route, redirect, directResponse or delegate is required",
    ),
    (
        "vs",
        route("redirect: {uri: /new}"),
        "route and redirect are mutually exclusive",
    ),
    (
        "vs",
        "hosts: [payment]\nhttp: [{redirect: {redirectCode: 302}}]",
        "scheme, port or derivePort is required",
    ),
    (
        "vs",
        "hosts: [payment]\nhttp: [{redirect: {uri: /a, redirectCode: 304}}]",
        "304 is not a redirect status; valid values: 301, 302, 303, 307, 308",
    ),
    (
        "vs",
        "hosts: [payment]\nhttp: [{directResponse: {status: 600}}]",
        "600 is out of range; must be between 200 and 599",
    ),
    (
        "vs",
        "hosts: [payment]\nhttp: [{directResponse: {status: 200, body: {string: "
        + "🐌" * 262_145
        + "}}}]",
        "1048580 bytes (maximum 1048576)",
    ),
    ("vs", route("fault: {abort: {httpStatus: 600}}"), "600 is out of range"),
    ("vs", route("fault: {abort: {grpcStatus: UNAVAILBLE}}"), "did you mean UNAVAILABLE?"),
    ("vs", route("fault: {delay: {exponentialDelay: 5s}}"), "in Istio either; use fixedDelay"),
    (
        "vs",
        route("retries: {attempts: 0, perTryTimeout: 2s}"),
        "attempts is 0, which disables retries",
    ),
    ("vs", route("retries: {perTryTimeout: 2s}"), "attempts defaults to 0"),
    ("vs", route("retries: {attempts: 2, retryOn: '599'}"), "unknown HTTP status 599"),
    ("vs", route("retries: {attempts: 2, retryOn: 5x}"), "did you mean 5xx?"),
    (
        "vs",
        route("rewrite: {uri: /, uriRegexRewrite: {match: a, rewrite: b}}"),
        "uri and uriRegexRewrite are mutually exclusive",
    ),
    (
        "vs",
        route("rewrite: {uriRegexRewrite: {match: (a), rewrite: '\\2'}}"),
        "no group \\2; the expression has 1 group",
    ),
    (
        "vs",
        route("rewrite: {authority: a.b.c}, headers: {request: {set: {host: b.c.d}}}"),
        "the host header and rewrite.authority are mutually exclusive",
    ),
    ("vs", route("mirrorPercentage: {value: 5}"), "a mirror percentage is set, but mirror is not"),
    (
        "vs",
        "hosts: [a]\nhttp: [{route: [{destination: {host: a}}, {destination: {host: b}}]}]",
        "all weights are 0",
    ),
    (
        "vs",
        "hosts: [payment]\nhttp: [{route: [{destination: {host: a}, weight: -1}]}]",
        "-1 is out of range; must be at least 0",
    ),
    ("vs", "hosts: ['*']\nhttp: [{" + TO + "}]", "* is allowed only for gateways"),
    (
        "vs",
        "hosts: [a.example.com, '*.example.com']\nhttp: [{" + TO + "}]",
        "*.example.com overlaps a.example.com",
    ),
    ("vs", "hosts: [payment, payment.shop.svc]\nhttp: [{" + TO + "}]", "remove one of them"),
    ("vs", "hosts: [payment]", "http, tls or tcp is required"),
    (
        "vs",
        "hosts: [payment]\ntls: [{match: [{sniHosts: [a.b.c]}], " + TO + "}]",
        "does not match any of the hosts",
    ),
    (
        "vs",
        "hosts: [payment]\ntcp: [{match: [{destinationSubnets: [10.0.0.0/8]}], " + TO + "}]",
        "the original destination address is not available",
    ),
    ("vs", "gateways: [edge]\nhttp: [{" + TO + "}]", "may only have http routes; set hosts"),
    (
        "vs",
        route("match: [{headers: {'@request.auth.claims[sub]': {exact: x}}}]"),
        "supported only at gateways",
    ),
    ("vs", "hosts: [pay_ment]\nhttp: [{" + TO + "}]", "invalid host 'pay_ment'"),
    # DestinationRules
    (
        "dr",
        "host: payment\ntrafficPolicy: {}",
        "loadBalancer, connectionPool, outlierDetection, tls",
    ),
    (
        "dr",
        "host: payment\ntrafficPolicy: {maxConnections: 5}",
        "it belongs under trafficPolicy.connectionPool.tcp",
    ),
    ("dr", "host: payment\ntrafficPolicy: {connectionPool: {}}", "tcp or http is required"),
    (
        "dr",
        balancer("consistentHash: {httpHeaderName: x, maglev: {tableSize: 100}}"),
        "100 is not a prime number below 5000011, such as 65537",
    ),
    (
        "dr",
        "host: payment\ntrafficPolicy: {loadBalancer: {simple: PASSTHROUGH}}",
        "PASSTHROUGH: the original destination address is not available",
    ),
    (
        "dr",
        "host: payment\ntrafficPolicy: {loadBalancer: {simple: ROUNDROBIN}}",
        "did you mean ROUND_ROBIN?",
    ),
    (
        "dr",
        balancer("localityLbSetting: {distribute: [{from: eu/*, to: {eu/*: 80, us: 10}}]}"),
        "percentages must add up to 100, not 90",
    ),
    (
        "dr",
        balancer("localityLbSetting: {failover: [{from: eu, to: eu}]}"),
        "eu cannot fail over to itself",
    ),
    (
        "dr",
        "host: payment\ntrafficPolicy: {outlierDetection: {consecutiveLocalOriginFailures: 5}}",
        "requires splitExternalLocalOriginErrors",
    ),
    (
        "dr",
        "host: payment\ntrafficPolicy: {tls: {mode: MUTUAL}}",
        "MUTUAL requires clientCertificate and privateKey, or credentialName",
    ),
    (
        "dr",
        "host: payment\ntrafficPolicy: {tls: {mode: ISTIO_MUTUAL, clientCertificate: /a}}",
        "cannot be used with ISTIO_MUTUAL",
    ),
    (
        "dr",
        "host: payment\ntrafficPolicy: {tunnel: {targetHost: a}}",
        "add a ServiceEntry for the HTTP proxy",
    ),
    ("dr", "host: payment\nsubsets: [{name: v1}, {name: v1}]", "duplicate subset name v1"),
    (
        "dr",
        "host: payment\nexportTo: ['*']\nworkloadSelector: {matchLabels: {app: a}}",
        "applies only in shop; set exportTo: [.]",
    ),
    ("dr", "host: payment\nexportTo: ['*', shop]", "* (all namespaces) cannot be combined"),
    # ServiceEntries
    (
        "se",
        "hosts: [a.b.c, d.e.f]\nports: [{number: 1, name: t, protocol: TCP}]\nresolution: DNS",
        "multiple hosts cannot be distinguished on a TCP port",
    ),
    ("se", "hosts: ['*']", "* is not allowed"),
    ("se", "hosts: [a.b.c]\naddresses: [here/32]", "'here/32' does not appear to be"),
    (
        "se",
        "hosts: [a.b.c]\nresolution: STATIC\nendpoints: [{address: d.e.f}]",
        "endpoints[0] is d.e.f, but STATIC requires IP addresses",
    ),
    (
        "se",
        "hosts: [a.b.c]\nresolution: STATIC\nendpoints: [{address: 1.1.1.1, ports: {http: 1}}]",
        "uses port http, which is not defined",
    ),
    ("se", "hosts: ['*.b.c']\nresolution: DNS", "a wildcard host cannot be resolved"),
    (
        "se",
        "hosts: [a.b.c]\nports: [{number: 1, name: a}, {number: 1, name: b}]",
        "duplicate port number 1",
    ),
    # Security policies and mesh settings
    (
        "pa",
        "portLevelMtls: {8080: {mode: STRICT}}",
        "port-level settings require a selector",
    ),
    ("pa", "mtls: {mode: strict}", "unknown value strict; did you mean STRICT?"),
    ("ap", "action: DENY", "DENY requires rules"),
    ("ap", CUSTOM, "CUSTOM requires rules"),
    ("ap", "action: CUSTOM\nrules: [{}]", "CUSTOM requires provider.name"),
    ("ap", "provider: {name: x}\nrules: [{}]", "with ALLOW; set action: CUSTOM"),
    (
        "ap",
        CUSTOM + "rules: [{from: [{source: {requestPrincipals: [a/b]}}]}]",
        "CUSTOM rules cannot match on JWT attributes",
    ),
    ("iop", "meshConfig: {connectTimeout: 1s}", "use a DestinationRule for the host"),
    ("iop", "meshConfig: {meshMTLS: {minProtocolVersion: TLSV1_3}}", "TLS 1.2 or later"),
    ("iop", "meshConfig: {enableAutoMtls: false}", "use a PeerAuthentication with DISABLE"),
    ("iop", "meshConfig: {rootNamespace: mesh}", "root namespace is always istio-system"),
    ("iop", "meshConfig: {trustDomainAliases: [spiffe://a]}", "invalid trust domain spiffe://a"),
    ("iop", "meshConfig: {numTrustedProxies: 1}", "belongs under meshConfig.defaultConfig.gateway"),
    ("iop", provider("envoyExtAuthzGrpc: {service: a}"), "port is required"),
    ("iop", provider("envoyExtAuthzGrpc: {service: a, port: 0}"), "invalid port number 0"),
    ("iop", provider("envoyExtAuthzGrpc: {service: '*.a', port: 1}"), "must be a single host"),
    (
        "iop",
        provider("envoyExtAuthzHttp: {service: a, port: 1, statusOnError: 200}"),
        "not an HTTP error status",
    ),
    ("iop", provider("envoyExtAuthzHttp: {service: a, port: 1, pathPrefix: a}"), "with a slash"),
    (
        "iop",
        provider("envoyExtAuthzHttp: {service: a, port: 1, headersToUpstreamOnAllow: ['*']}"),
        "* alone is not allowed",
    ),
    (
        "iop",
        provider(
            "envoyExtAuthzHttp: {service: a, port: 1, includeAdditionalHeadersInCheck: "
            "{a: '%ENVIRONMENT(HOME)%'}}"
        ),
        "unsupported variable %ENVIRONMENT(HOME)%",
    ),
    (
        "iop",
        "meshConfig: {extensionProviders: [{name: a}, {name: a}]}",
        "duplicate provider name a",
    ),
    ("ap", "targetRefs: []", "expected exactly one target"),
    ("ap", "rules: [{from: []}]", "rules[0].from: must not be empty"),
    ("ap", "rules: [{from: [{source: {}}]}]", "principals, notPrincipals"),
    (
        "ap",
        "rules: [{from: [{source: {principals: ['spiffe://a/ns/b/sa/c']}}]}]",
        "omit the spiffe:// prefix: a/ns/b/sa/c",
    ),
    ("ap", "rules: [{to: [{operation: {paths: [admin]}}]}]", "admin: must start with a slash"),
    ("ap", "rules: [{to: [{operation: {paths: ['/a*b']}}]}]", "only one * is allowed"),
    (
        "ap",
        "rules: [{when: [{key: source.name, values: [a]}]}]",
        "unknown key source.name; valid keys: request.headers[name]",
    ),
    ("ap", "rules: [{when: [{key: source.ip, values: [here]}]}]", "'here' does not appear to be"),
    ("ra", "jwtRules: [{audiences: [a]}]", "issuer or jwksUri is required"),
    ("ra", "jwtRules: [{issuer: a, jwks: '{}'}]", "not a JSON Web Key Set"),
    # Gateways and Kubernetes Services
    (
        "gw",
        "servers: [{port: {number: 443, name: a, protocol: HTTPS}, hosts: [a.b]}]",
        "HTTPS requires tls",
    ),
    (
        "gw",
        "servers: [{port: {number: 80, name: a, protocol: HTTP}, hosts: [shop]}]",
        "shop is not a fully qualified host name",
    ),
    (
        "gw",
        https("mode: SIMPLE"),
        "SIMPLE requires serverCertificate and privateKey, or credentialName",
    ),
    (
        "gw",
        https("mode: SIMPLE, credentialName: c, verifyCertificateSpki: [a]"),
        "not a base64-encoded SHA-256",
    ),
    (
        "gw",
        https("mode: SIMPLE, credentialName: c, verifyCertificateHash: [a]"),
        "not a hex-encoded SHA-256",
    ),
    ("svc", "type: ExternalName\nexternalName: a.b", "use a ServiceEntry with resolution DNS"),
]


@pytest.mark.parametrize(
    ("kind", "spec", "expected"), ERRORS, ids=[expected[:40] for *_, expected in ERRORS]
)
def test_validation_errors(kind: str, spec: str, expected: str) -> None:
    found = reading(kind, spec)
    assert not found.resources
    assert expected in "\n".join(map(str, found.errors))
    assert all(str(each).startswith("f.yaml:") for each in found.errors)


WARNINGS = [
    (
        "vs",
        route("timeout: 5s, fault: {delay: {fixedDelay: 2s, percentage: {value: 100}}}"),
        "timeout and retries do not apply to injected faults",
    ),
    (
        "vs",
        route("fault: {abort: {httpStatus: 503}}"),
        "never injected; set percentage: {value: 100}",
    ),
    (
        "vs",
        route("fault: {abort: {percentage: {value: 5}}}"),
        "abort has no effect without httpStatus or grpcStatus",
    ),
    (
        "vs",
        route("match: [{uri: {prefix: /api}}], rewrite: {uri: /}"),
        "/api/x is rewritten to //x; use the prefix /api/",
    ),
    ("vs", route("match: [{uri: {regex: /api/gi}}]"), "are matched literally"),
    ("vs", route("match: [{uri: {exact: '/a?b=1'}}]"), "use queryParams"),
    ("vs", route("match: [{method: {exact: get}}]"), "get never matches; use GET"),
    ("vs", route("retries: {}"), "attempts defaults to 0, which disables retries"),
    ("vs", route("timeout: "), "empty field is ignored"),
    (
        "vs",
        route("mirror: {host: order}, mirrorPercent: 5"),
        "deprecated field; use mirrorPercentage",
    ),
    (
        "vs",
        "hosts: [a]\nhttp: [{" + TO + "}, {match: [{uri: {prefix: /x}}], " + TO + "}]",
        "http[0] matches every request",
    ),
    ("dr", "host: a\ntrafficPolicy: {tls: {sni: a}}", "defaults to DISABLE"),
    (
        "dr",
        "host: a\ntrafficPolicy: {tls: {mode: SIMPLE, credentialName: a}}",
        "select the callers with workloadSelector",
    ),
    (
        "dr",
        "host: a\ntrafficPolicy: {outlierDetection: {consecutiveErrors: 7}}",
        "use consecutive5xxErrors",
    ),
    (
        "dr",
        "host: a\ntrafficPolicy: {outlierDetection: {consecutiveGatewayErrors: 7}}",
        "consecutive5xxErrors (5)",
    ),
    (
        "dr",
        "host: a\ntrafficPolicy: {outlierDetection: {maxEjectionPercent: 100}}",
        "every request gets a 503",
    ),
    (
        "dr",
        balancer("localityLbSetting: {failover: [{from: eu, to: us}]}"),
        "add outlierDetection",
    ),
    ("pa", "selector: {matchLabels: {}}\nmtls: {mode: STRICT}", "matches all workloads"),
    (
        "ap",
        "rules: [{from: [{source: {namespaces: [a]}}]}, {to: [{operation: {methods: [GET]}}]}]",
        "rules[1] allows every caller",
    ),
    (
        "gw",
        https("credentialName: c"),
        "defaults to PASSTHROUGH",
    ),
    ("gw", https("mode: SIMPLE, credentialName: c, cipherSuites: [x]"), "suite x is not supported"),
    (
        "gw",
        "servers: [{port: {number: 1, name: a, protocol: TCP}, hosts: ['*'], tls: {}}]",
        "set protocol: TLS",
    ),
    ("svc", "ports: [{port: 80}]\nclusterIP: None", "field is ignored"),
]


@pytest.mark.parametrize(
    ("kind", "spec", "expected"), WARNINGS, ids=[expected[:40] for *_, expected in WARNINGS]
)
def test_validation_warnings(kind: str, spec: str, expected: str) -> None:
    found = reading(kind, spec)
    assert found.resources, "\n".join(map(str, found.errors))
    assert expected in "\n".join(map(str, found.problems))
    assert any(expected in each.text for each in found.resources[0].remarks)


@pytest.mark.parametrize("nothing", ["", "[]"])
def test_empty_from_is_rejected(nothing: str) -> None:
    rule = f"rules:\n- from: {nothing}\n  to: [{{operation: {{methods: [GET]}}}}]"
    (problem,) = reading("ap", rule).errors
    assert problem.field == "spec.rules[0].from"


def test_many_warnings_do_not_invalidate_a_resource() -> None:
    rules = ["- from: [{source: {namespaces: [a]}}]", *["- to: [{operation: {ports: [1]}}]"] * 200]
    found = reading("ap", "rules:\n" + "\n".join(rules))
    assert len(found.resources) == 1
    assert len(found.problems) == 100
    assert not found.errors


@pytest.mark.parametrize(
    ("kind", "note", "value", "expected"),
    [
        ("VirtualService", "max-body", "ten", "invalid size ten; expected up to 2 GB"),
        ("VirtualService", "max-body", "3GB", "invalid size 3GB"),
        ("VirtualService", "open", " ", "expected true, false, or a comma-separated"),
        ("VirtualService", "maintenance", "a" * 1001, "1001 characters (maximum 1000)"),
        ("VirtualService", "maintenence", "a", "did you mean kvstore/maintenance?"),
        ("VirtualService", "x", "a", "valid names: open, key-parameter, key-header"),
        ("VirtualService", "key-parameter", "a key", "invalid query parameter name 'a key'"),
        ("VirtualService", "key-header", "Host", "'host' cannot carry an API key"),
        ("VirtualService", "limit", "5", "invalid rate limit 5"),
        ("VirtualService", "limit-by-address", "0/hour", "invalid rate limit 0/hour"),
        ("DestinationRule", "open", "true", "has no effect on kind DestinationRule"),
    ],
)
def test_annotations_are_validated(kind: str, note: str, value: str, expected: str) -> None:
    spec = (
        "{host: a}" if kind == "DestinationRule" else "{hosts: [a], http: [{redirect: {uri: /}}]}"
    )
    meta = f'{{name: a, annotations: {{kvstore/{note}: "{value}", other/note: b}}}}'
    text = f"apiVersion: networking.istio.io/v1\nkind: {kind}\nmetadata: {meta}\nspec: {spec}\n"
    (problem,) = read(text, "f.yaml").problems
    assert expected in problem.text
    assert problem.field == f"metadata.annotations.kvstore/{note}"
