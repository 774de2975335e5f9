"""Explains which JWT issuers the instances accept, and whose keys are missing."""

from __future__ import annotations

from collections.abc import Container, Iterator

from kvstore.extensions.mesh.envoy.backends import Backend
from kvstore.extensions.mesh.envoy.push_context import TranslationContext, is_in_mesh
from kvstore.extensions.mesh.explain.findings import ExplainFinding, by_instance
from kvstore.extensions.mesh.issuers import parse_key_status
from kvstore.extensions.mesh.precedence import request_authentications_of
from kvstore.extensions.mesh.workloads import labels_of
from kvstore.model.instances import ISSUERS, Instance, results_of

__all__ = ("tokens",)


def tokens(
    context: TranslationContext, backend: Backend, sidecars: Container[str]
) -> Iterator[ExplainFinding]:
    """Describes the RequestAuthentications that apply and any missing keys. `sidecars` are the
    instances that have a sidecar."""
    documents = {}
    discovered: dict[str, list[Instance]] = {}
    """The instances whose agents discover each issuer's keys."""
    for instance in backend.instances:
        for each in request_authentications_of(
            context.push.policies, instance.namespace, labels_of(instance)
        ):
            documents[each.key] = each
            for rule in each.spec.jwt_rules:
                if rule.is_discovered and (is_in_mesh(instance) or str(instance.name) in sidecars):
                    discovered.setdefault(rule.issuer, []).append(instance)
    for document in documents.values():
        context.depend_on(document)
        issuers = ", ".join(rule.issuer or rule.jwks_uri for rule in document.spec.jwt_rules)
        yield ExplainFinding("tokens", True, f"{document} verifies tokens from {issuers}")
    for issuer, instances in discovered.items():
        problems = ((each.id, _problem(issuer, each)) for each in instances)
        yield from by_instance(
            "tokens", ((id_, not problem, _describe(issuer, problem)) for id_, problem in problems)
        )


def _describe(issuer: str, problem: str) -> str:
    if not problem:
        return f"the keys of {issuer} are loaded"
    return f"tokens from {issuer} get a 401 because its keys are not loaded: {problem}"


def _problem(issuer: str, instance: Instance) -> str:
    """Returns why an instance lacks the issuer's keys, or an empty string."""
    for result in results_of(instance.check):
        if result.name == ISSUERS:
            by_issuer = parse_key_status(result.output)
            if issuer in by_issuer:
                return by_issuer[issuer]
    return "the agent has not fetched them yet; proxyless gRPC servers and older agents never do"
