"""Fuzz targets for mesh resources, in manifests and in their stored form."""

from __future__ import annotations

import json

from kvstore.extensions.mesh.envoy.push_context import PushContext
from kvstore.extensions.mesh.explain import explain
from kvstore.extensions.mesh.explain.descriptions import describe_subject
from kvstore.extensions.mesh.lint import check
from kvstore.extensions.mesh.manifests.diff import diff
from kvstore.extensions.mesh.manifests.parser import decode, encode, read
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.model.names import ValidationError
from tests.fuzz.registry import RejectedError, Target, stateless
from tests.support.mesh.samples import SHOP

__all__ = ("TARGETS", "WORDS")


def _feed_file(data: bytes) -> None:
    """Checks that accepted resources round-trip through storage and can be linted and explained."""
    found = read(data, "f")
    for each in found.resources:
        again = decode(each.key, encode(each))
        assert again == each, (again, each)
        assert diff(again, each) == ()
    for problem in found.problems:
        str(problem).encode()
    for advice in check(found.resources, ()):
        str(advice).encode()
    world = PushContext(Policies(found.resources), SHOP)
    for each in found.resources:
        describe_subject(each).encode()
        for finding in explain(world, "payment", each.name.namespace, "order.shop").findings:
            finding.text.encode()
    if found.errors or not found.resources:
        raise RejectedError("invalid")


def _feed_stored(data: bytes) -> None:
    found = decode(b"/kvstore/mesh/virtualservice/shop/a", data)
    assert decode(found.key, encode(found)) == found


_KUBERNETES = "gateway.networking.k8s.io"


def _head(kind: str, group: str = "networking.istio.io") -> str:
    return f"apiVersion: {group}/v1\nkind: {kind}\nmetadata: {{name: a, namespace: shop}}\n"


_ROUTES = """\
spec:
  hosts: [payment, '*.example.com']
  http:
  - match: [{uri: {regex: '/u/[a-z]+'}, headers: {x: {}}, sourceLabels: {app: order}}]
    rewrite: {uriRegexRewrite: {match: '^/(.*)$', rewrite: '/\\1'}}
    route: [{destination: {host: payment, subset: v1, port: {number: 80}}, weight: 90}]
    retries: {attempts: 3, perTryTimeout: 2s, retryOn: "5xx,503"}
    headers: {request: {set: {x: '%REQ(y)%'}}}
  - fault: {delay: {fixedDelay: 1.5s, percentage: {value: 12.5}}}
    route: [{destination: {host: order.shop}}]
"""
_RULES = """\
spec:
  host: payment
  trafficPolicy:
    connectionPool: {tcp: {maxConnections: 100}}
    loadBalancer: {consistentHash: {httpCookie: {name: a, ttl: 0s}, maglev: {tableSize: 251}}}
    portLevelSettings: [{port: {number: 80}, tls: {mode: SIMPLE}}]
  subsets: [{name: v1, labels: {version: v1}}]
"""
_ACCESS = """\
spec:
  selector: {matchLabels: {app: a}}
  rules:
  - from: [{source: {principals: ['a/ns/b/*'], ipBlocks: [10.0.0.0/8]}}]
    to: [{operation: {paths: ['/u/{*}/x'], ports: ['80']}}]
    when: [{key: 'request.headers[x]', values: ['a*']}]
"""
_ENTRY = """\
spec:
  hosts: [httpbin.org]
  ports: [{number: 80, name: http}]
  resolution: STATIC
  endpoints: [{address: 10.0.0.1, ports: {http: 8080}, locality: eu/a}]
"""
_EDGE = """\
spec:
  selector: {istio: ingressgateway}
  servers:
  - port: {number: 443, name: a, protocol: HTTPS}
    hosts: [./a.example.com]
    tls: {mode: SIMPLE, credentialName: a}
"""
_ROUTE = """\
spec:
  parentRefs: [{name: a}, {kind: Service, group: '', name: payment, port: 80}]
  hostnames: ['*.example.com']
  rules:
  - matches: [{path: {type: RegularExpression, value: '/u/[a-z]+'}, headers: [{name: x, value: a}]}]
    filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: /}}}]
    backendRefs: [{name: payment, port: 80, weight: 9}, {name: b, namespace: c, port: 1}]
"""
_LISTENERS = """\
spec:
  gatewayClassName: a
  listeners:
  - {name: a, port: 80, protocol: HTTP, hostname: '*.com'}
  - {name: b, port: 1, protocol: TCP}
"""
_FILES = (
    _head("VirtualService") + _ROUTES,
    _head("DestinationRule") + _RULES,
    _head("AuthorizationPolicy", "security.istio.io") + _ACCESS,
    _head("PeerAuthentication", "security.istio.io") + "spec: {mtls: {mode: STRICT}}\n",
    _head("RequestAuthentication", "security.istio.io")
    + "spec: {jwtRules: [{issuer: a, jwks: '{}'}]}\n",
    _head("ServiceEntry") + _ENTRY + "---\n" + _head("Gateway") + _EDGE,
    _head("Gateway", _KUBERNETES) + _LISTENERS + "---\n" + _head("HTTPRoute", _KUBERNETES) + _ROUTE,
    "apiVersion: v1\nkind: Service\nmetadata: {name: a}\nspec: {ports: [{port: 80}]}\n",
)
WORDS = (
    *(
        b"---\n",
        b"\n  - ",
        b": ",
        b"{",
        b"}",
        b"[",
        b"]",
        b"&a ",
        b"*a",
        b"<<: *a",
        b"~",
        b"!!binary ",
    ),
    *(b"'*'", b"%", b"%%", b"(", b")", b"{2,3}", b"\\", b"\xff", b"9" * 40, b"-1", b"0s", b"1e400"),
    *(b"items: [", b"exact: ", b"regex: ", b"@request.auth.claims[a]", b"unix://", b"..", b".shop"),
    *(b"[" * 500, b"{a: " * 200, b'"\\ud800"', b"::1", b"{*}", b"{**}", b"\t", b"null", b"true"),
)

_STORED = tuple(encode(each) for text in _FILES[:1] for each in read(text, "f").resources)

TARGETS = (
    Target(
        "mesh documents",
        stateless(_feed_file),
        (RejectedError,),
        lambda: [text.encode() for text in _FILES],
        WORDS,
        time_s=5.0,  # PyYAML looks ahead 1,000 characters for each open bracket
        memory_mib=64,
        cost=10,
    ),
    Target(
        "stored mesh resources",
        stateless(_feed_stored),
        (ValidationError,),
        lambda: [*_STORED, json.dumps({"kind": "VirtualService"}).encode()],
        (*WORDS, b'"', b'":', b",", b'{"exact":"a"}', b"[]", b"{}"),
        cost=2,
    ),
)
