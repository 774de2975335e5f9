"""Makes warnings and explanations true for a user who may read only a part of the mesh.

Each result is computed twice: from the actual state, and from the part that the user may read. What
both results contain is true and reveals nothing. What only the second contains is false, and is
dropped. What only the first contains is reported without its content. No check therefore needs to
know about permissions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from kvstore.extensions.mesh.explain import ExplainFinding, Explanation
from kvstore.extensions.mesh.lint import LintWarning
from kvstore.extensions.mesh.lint.warning import format_list
from kvstore.extensions.mesh.manifests.apply_plan import ParsedResource, problems_of, warnings
from kvstore.extensions.mesh.manifests.parser import Problem
from kvstore.extensions.mesh.policy.policies import Hidden
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.extensions.mesh.services.permissions import MeshState, UserView

_UNREADABLE: Final = "resources or services that you may not read"
_WARNING: Final = (
    f"there is a problem that involves {_UNREADABLE}; an administrator can see it with "
    "`kvstore mesh lint`"
)


def warnings_for(
    view: UserView, check: Callable[[MeshState], list[LintWarning]]
) -> list[LintWarning]:
    """Returns the actual warnings of a check. The caller selects those of readable resources."""
    actual = check(view.actual)
    if view.readable is view.actual:
        return actual
    known = set(map(_identity, check(view.readable)))
    redacted = (
        each
        if _identity(each) in known
        else each._replace(text=each.redacted or _WARNING, is_error=False)
        for each in actual
    )
    return list({_identity(each): each for each in redacted}.values())


def manifest_warnings(view: UserView, applied: Sequence[ParsedResource]) -> list[Problem]:
    """Returns the warnings that resources would have once they are applied, in file order."""
    found = warnings_for(
        view, lambda it: warnings(applied, it.resources, it.views(), it.domain, it.may_read)
    )
    return problems_of(applied, found)


def _identity(warning: LintWarning) -> tuple[bytes, str, str]:
    return warning.resource.key, warning.field, warning.text


def explanation_for(view: UserView, explain: Callable[[MeshState], Explanation]) -> Explanation:
    """Returns the actual explanation, without the content of anything unreadable."""
    actual = explain(view.actual)
    if view.readable is view.actual:
        return actual
    known = explain(view.readable)
    keys = {each.key for each in view.readable.resources}

    def is_readable(resource: AnyResource) -> bool:
        return all(each.key in keys for each in resource.parts or (resource,))

    reasons = {(each.resource.key, each.why) for each in known.hidden}
    hidden = (
        each
        if (each.resource.key, each.why) in reasons
        else Hidden(each.resource, "is hidden by a resource that you may not read")
        for each in actual.hidden
        if is_readable(each.resource)
    )
    verdicts = (
        each
        if each in known.verdicts
        else each._replace(reason=f"decided by {_UNREADABLE}", providers=(), instances=())
        for each in actual.verdicts
    )
    unreadable = [each for each in actual.resources if not is_readable(each)]
    has_same_routes = actual.route_summaries == known.route_summaries
    return actual._replace(
        host=known.host,
        port=actual.port if actual.port == known.port else 0,
        findings=tuple(dict.fromkeys(_findings(actual, known, unreadable))),
        route_summaries=actual.route_summaries if has_same_routes else (),
        resources=tuple(filter(is_readable, actual.resources)),
        hidden=tuple(hidden),
        verdicts=tuple(dict.fromkeys(verdicts)),
    )


def _findings(
    actual: Explanation, known: Explanation, unreadable: list[AnyResource]
) -> Iterator[ExplainFinding]:
    for each in actual.findings:
        if each in known.findings:
            yield each
        else:
            effect = "decided by" if each.passes else "requests fail because of"
            yield each._replace(text=each.redacted or f"{effect} {_UNREADABLE}")
    if actual.route_summaries != known.route_summaries:
        yield ExplainFinding(
            "permissions", True, f"the routes are not shown, because they depend on {_UNREADABLE}"
        )
    if unreadable:
        kinds = dict.fromkeys(f"{each.kind} in {each.name.namespace}" for each in unreadable)
        yield ExplainFinding(
            "permissions", True, f"unreadable, but in effect: {format_list(kinds)}"
        )
