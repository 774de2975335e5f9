"""Compares the Envoys and `mesh explain` with the model, and minimizes a disagreement."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import yaml

from kvstore.client import mesh
from tests.support.policies.generator import Generator
from tests.support.policies.layout import DETECTING, GATEWAY_IDENTITY, UNREACHABLE
from tests.support.policies.model import (
    Decision,
    Listener,
    Mesh,
    Outcome,
    Request,
    Resource,
    Route,
    has_dot_segments,
)
from tests.support.policies.testbed import CLOSED, Observation, RejectedError, Testbed
from tests.support.policies.tokens import on_the_wire

__all__ = ("compare_seeds", "disagreement")

_TEST = "tests/compat/mesh/test_generated_policies.py"
_SHRINK_ATTEMPTS_MAX = 150
_GATEWAY_IP = "127.0.0.1"
_VERDICTS = {
    Outcome.ALLOWED: ("allowed", 0),
    Outcome.CLOSED: ("closed", 0),
    Outcome.UNAUTHENTICATED: ("invalid_token", 401),
    Outcome.WRONG_AUDIENCE: ("invalid_token", 403),
    Outcome.DENIED: ("denied", 403),
    Outcome.NOT_ALLOWED: ("not_allowed", 403),
}
_RESPONSES = {
    Outcome.CLOSED: CLOSED,
    Outcome.UNAUTHENTICATED: "401",
    Outcome.WRONG_AUDIENCE: "403 Audiences in Jwt are not allowed",
    Outcome.DENIED: "403 RBAC: access denied",
    Outcome.NOT_ALLOWED: "403 RBAC: access denied",
}


class _Hop(NamedTuple):
    at: Listener
    request: Request
    decision: Decision


class _Prediction(NamedTuple):
    outcome: Outcome
    observation: Observation
    hops: list[_Hop]
    """One proxy, or a gateway and the sidecar behind it."""
    route: Route | None


def _predict(bed: Testbed, model: Mesh, name: str, request: Request) -> _Prediction:
    at = bed.layout.listeners[name]
    if (name == DETECTING or not at.is_http) and model.mtls_mode(at) == "DISABLE":
        # The sidecar would pass a TLS handshake to the application like any other bytes.
        request = replace(request, identity="", sni="")
    decision = model.decide(at, request)
    hops = [_Hop(at, request, decision)]
    path, route = decision.request.path, None

    def result(outcome: Outcome, response: str, *delivered: tuple[str, str]) -> _Prediction:
        consulted = (it for hop in hops for it in hop.decision.consulted if it != UNREACHABLE)
        return _Prediction(outcome, Observation(response, tuple(consulted), delivered), hops, route)

    if name == "gateway" and decision.outcome is Outcome.ALLOWED:
        route = model.route(decision)
        if response := _ambiguity(model, decision):
            return result(Outcome.AMBIGUOUS, response)
        if route is None:
            return result(Outcome.NO_ROUTE, "404")
        if not route.destination:
            return result(Outcome.ALLOWED, f"200 {route.name}")
        path = route.path
        if route.destination in bed.layout.listeners:
            at = bed.layout.listeners[route.destination]
            forwarded = _forwarded(model, at, replace(decision.request, path=path))
            decision = model.decide(at, forwarded)
            hops.append(_Hop(at, forwarded, decision))
            path = decision.request.path
    outcome = decision.outcome
    if not at.is_http:
        is_open = outcome is Outcome.ALLOWED
        return result(outcome, "echo", ("", "")) if is_open else result(outcome, CLOSED)
    if outcome is Outcome.ALLOWED:
        return result(outcome, "200 application", (path, route.name if route else ""))
    if outcome is Outcome.CUSTOM_DENIED:
        return result(outcome, f"403 denied by {decision.consulted[-1]}")
    if outcome is Outcome.CUSTOM_FAILED:
        return result(
            outcome, model.authorizer(decision.consulted[-1], at).get("statusOnError", "403")
        )
    return result(outcome, _RESPONSES[outcome])


def _ambiguity(model: Mesh, decision: Decision) -> str:
    """Returns the response if the gateway's routes reject an allowed request for its path."""
    if model.is_ambiguous_for_routes(decision.request):
        return "403"
    route = model.route(decision)
    if route and has_dot_segments(route.path) and not has_dot_segments(decision.request.path):
        return _RESPONSES[Outcome.DENIED] if route.uses_regex else "403"
    return ""


def _forwarded(model: Mesh, to: Listener, request: Request) -> Request:
    """Returns the request as the gateway sends it to a sidecar, with automatic mutual TLS."""
    earlier = request.headers.get("x-forwarded-for")
    chain = f"{earlier},{request.source_ip}" if earlier else request.source_ip
    is_mutual = model.mtls_mode(to) != "DISABLE"
    return replace(
        request,
        identity=GATEWAY_IDENTITY if is_mutual else "",
        source_ip=_GATEWAY_IP,
        sni=f"outbound_.{to.port}_._.{to.service}.{to.namespace}.svc.cluster.local" * is_mutual,
        headers={**request.headers, "x-forwarded-for": chain},
    )


def _envoy_disagrees(predicted: _Prediction, seen: Observation) -> str:
    expected = predicted.observation
    if seen == expected:
        return ""
    if expected.response == CLOSED and seen == Observation(CLOSED) and len(predicted.hops) == 1:
        return ""  # a TCP client that is certainly denied fails before any provider is consulted
    if predicted.hops[0].request.is_disguised:
        # It may be rejected in any way, and get through only if HTTP would have.
        is_permitted = expected.delivered and seen.consulted == expected.consulted
        if is_permitted or not seen.delivered:
            return ""
    is_bypass = predicted.outcome is not Outcome.ALLOWED and seen.delivered
    title = "ENVOY ALLOWS WHAT THE MODEL REJECTS" if is_bypass else "Envoy differs from the model"
    return f"{title}\n  model ({predicted.outcome}): {expected}\n  Envoy: {seen}"


def _explain_disagrees(bed: Testbed, model: Mesh, hop: _Hop) -> str:
    """`mesh explain` assumes that providers allow the request and that signatures are valid."""
    at, request, _ = hop
    token = request.token
    if token and token.defect == "forged":
        token = token._replace(defect="")
    decision = model.decide(at, replace(request, providers={}, token=token))
    outcome, status = _VERDICTS[decision.outcome]
    is_routed = at == bed.layout.listeners["gateway"] and decision.outcome is Outcome.ALLOWED
    if is_routed and _ambiguity(model, decision):
        outcome, status = _VERDICTS[Outcome.DENIED]
    expected = [(outcome, status if at.is_http else 0, decision.consulted)]
    path, headers = on_the_wire(request)
    # For the second hop, `mesh explain` works out by itself whether the gateway uses mutual TLS.
    is_forwarded = request.source_ip == _GATEWAY_IP
    concrete = mesh.Request(
        *(request.method, path, request.host, headers),
        principal=None if is_forwarded else request.identity,
        source_ip=request.source_ip,
        sni=request.sni,
    )
    service, caller = f"{at.service}.{at.namespace}:{at.port}", "gateway.edge" * is_forwarded
    verdicts = bed.client.call(mesh.explain(service, caller, request=concrete)).verdicts
    if [(each.outcome, each.status, tuple(each.providers)) for each in verdicts] == expected:
        return ""
    return f"mesh explain differs from the model\n  model: {expected}\n  {service}: {verdicts}"


def disagreement(bed: Testbed, model: Mesh, name: str, request: Request) -> str:
    """Sends one request, and describes how anything differs from the model. Empty if nothing does.
    The first line names the kind of disagreement."""
    return _disagreement(bed, model, _predict(bed, model, name, request))


def _disagreement(bed: Testbed, model: Mesh, predicted: _Prediction) -> str:
    at, sent, _ = predicted.hops[0]
    problems = (
        _envoy_disagrees(predicted, bed.send(at, sent)),
        *(_explain_disagrees(bed, model, hop) for hop in predicted.hops),
    )
    return next(filter(None, problems), "")


def compare_seeds(bed: Testbed, seeds: Iterable[int], requests: int) -> Counter[str]:
    """Sends `requests` requests per seed and returns the count of each outcome."""
    counts: Counter[str] = Counter()
    for seed in seeds:
        generator = Generator(seed, bed.layout)
        model = _configure(bed, generator.resources)
        counts["configurations"] += 1
        for _ in range(requests):
            name, request = generator.request()
            predicted = _predict(bed, model, name, request)
            if problem := _disagreement(bed, model, predicted):
                raise AssertionError(
                    _report(bed, seed, generator.resources, name, request, problem)
                )
            counts.update(("requests", *_labels(predicted)))
    return counts


def _configure(bed: Testbed, resources: Sequence[Resource]) -> Mesh:
    bed.configure(resources)
    return Mesh([*resources, *bed.layout.fixed_resources()])


def _labels(predicted: _Prediction) -> Iterator[str]:
    first, last = predicted.hops[0], predicted.hops[-1]
    proxy = "gateway" if last.at.is_gateway else "sidecar"
    if first.request.is_disguised:
        yield "disguised as TCP"
        return
    yield str(predicted.outcome)
    yield f"{proxy} {'HTTP' if last.at.is_http else 'TCP'}: {predicted.outcome}"
    if predicted.route and predicted.route.uses_claims:
        yield "routed by a claim"
    if last is not first:
        yield "through gateway and sidecar"
    if any(len(hop.decision.consulted) > 1 for hop in predicted.hops):
        yield "several providers consulted"
    if predicted.outcome is Outcome.ALLOWED:
        if last.decision.claims:
            yield "allowed with a valid token"
        if first.request.path != first.decision.request.path:
            yield "allowed with a normalized path"


# ---- minimizing ---------------------------------------------------------------------------------

_REQUIRED = frozenset(
    (
        *("apiVersion", "kind", "metadata", "spec", "name", "namespace", "meshConfig"),
        *("extensionProviders", "jwks", "issuer", "hosts", "gateways", "route", "directResponse"),
    )
)
"""The model needs these fields. The minimizer may shorten their values, but keeps them."""
_WHOLE = frozenset(("route", "headers", "directResponse", "fromHeaders", "targetRefs", "gateways"))


def _smaller(value: Any) -> Iterator[Any]:
    """Yields copies of a JSON value that lack one part each, larger parts first."""
    if isinstance(value, list):
        yield from (value[:at] + value[at + 1 :] for at in range(len(value)) if len(value) > 1)
        for at, item in enumerate(value):
            yield from ([*value[:at], each, *value[at + 1 :]] for each in _smaller(item))
    elif isinstance(value, dict):
        for key in (each for each in value if each not in _REQUIRED and len(value) > 1):
            yield {name: item for name, item in value.items() if name != key}
        for key in (each for each in value if each not in _WHOLE):
            yield from ({**value, key: each} for each in _smaller(value[key]))


def _report(
    bed: Testbed, seed: int, resources: list[Resource], name: str, request: Request, problem: str
) -> str:
    """Removes parts of the configuration for as long as the same kind of disagreement remains."""
    position = 0
    for _ in range(_SHRINK_ATTEMPTS_MAX):
        # The mesh configuration stays last: the policies usually explain a disagreement.
        ordered = sorted(resources, key=lambda each: each["kind"] == "IstioOperator")
        candidates = [each for each in _smaller(ordered) if each[-1]["kind"] == "IstioOperator"]
        if position >= len(candidates):
            break
        try:
            found = disagreement(bed, _configure(bed, candidates[position]), name, request)
        except RejectedError:
            found = ""
        if found.partition("\n")[0] == problem.partition("\n")[0]:
            resources, problem = candidates[position], found
        else:
            position += 1
    manifests = yaml.safe_dump_all(resources, sort_keys=False, default_flow_style=None, width=100)
    return (
        f"seed {seed}: {problem}\n\n{bed.layout.listeners[name]}\n{request}\n\n{manifests}\n"
        f"Repeat it with KVSTORE_POLICY_SEED={seed} pytest {_TEST} -k few"
    )
