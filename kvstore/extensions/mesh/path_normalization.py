"""Decides where request paths are normalized, and which paths are denied as ambiguous.

Some applications read `//admin` and `/open/..%2Fadmin` as `/admin`, so a check that depends on the
path must not let them pass as something else. Other applications need `%2F` unchanged. By default,
a proxy therefore decodes and merges slashes only for the hosts that have such a check. MeshConfig's
`pathNormalization` selects one behavior for all hosts instead.

In every mode, a path is denied if it is still ambiguous when it is checked. That also covers
connections that were opened with other settings.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import replace
from enum import StrEnum
from typing import Final

from kvstore.extensions.mesh.access import Action, AuthorizationPolicy, AuthorizationRule, Operation
from kvstore.extensions.mesh.common_types import Match, StringMatch

PATH_PREFIXES_CHARS_MAX: Final = 2_000
"""Limit on the path prefixes in the regular expression for ambiguous paths, so that Envoy accepts
it. Beyond that, all unnormalized paths are ambiguous."""

_ESCAPED_SLASH: Final = "%2f|%5c"
_EVASIVE: Final = (
    rf"(/|{_ESCAPED_SLASH})\.\.?(/|{_ESCAPED_SLASH}|;|$)"
    r"|\\|%(2[de]|3[0-9]|[46][1-9a-f]|[57][0-9a]|5f|7e)"
)
"""Dot segments, backslashes and escaped unreserved characters. After Envoy's basic normalization,
only dot segments next to an escaped slash remain."""
_LITERAL: Final = (Match.EXACT, Match.PREFIX, Match.PATH, Match.PRESENT)
UNNORMALIZED: Final = f"(?i).*(//|{_ESCAPED_SLASH}|{_EVASIVE}).*"
"""Matches every path that the strictest normalization changes."""


class PathNormalization(StrEnum):
    """Istio's normalization types. From `NONE` on, each includes the previous one."""

    DEFAULT = "DEFAULT"
    """`DECODE_AND_MERGE_SLASHES` where a check depends on the path, and otherwise `BASE`."""
    NONE = "NONE"
    BASE = "BASE"
    """Resolves dot segments, and converts backslashes and escaped unreserved characters."""
    MERGE_SLASHES = "MERGE_SLASHES"
    DECODE_AND_MERGE_SLASHES = "DECODE_AND_MERGE_SLASHES"

    @property
    def decodes(self) -> bool:
        """Whether checks see paths with decoded and merged slashes."""
        return self in (self.DEFAULT, self.DECODE_AND_MERGE_SLASHES)


def ambiguous_paths(patterns: Sequence[StringMatch]) -> str:
    """Returns a regular expression for the paths whose normalization could change which of these
    patterns they match.

    An escaped or repeated slash is harmless after the literal part of a pattern, and after a
    segment that differs from it: `/files/*` matches `/files/a%2Fb` either way.
    """
    parents: set[str] = set()
    for how, text in patterns:
        if (
            how not in _LITERAL
            or "%" in text
            or "//" in text
            or len(text) > PATH_PREFIXES_CHARS_MAX
        ):
            return UNNORMALIZED
        path = f"{text}/" if how is Match.PATH else text
        parents.update(path[: slash.start()] for slash in re.finditer("/", path))
        if sum(map(len, parents)) > PATH_PREFIXES_CHARS_MAX:
            return UNNORMALIZED
    early = f"|({'|'.join(map(re.escape, sorted(parents)))})(//|/?({_ESCAPED_SLASH}))"
    return f"(?i)(.*({_EVASIVE}){early if parents else ''}).*"


def path_scopes(
    policies: Iterable[AuthorizationPolicy], ports: Container[int]
) -> dict[AuthorizationRule, list[StringMatch]]:
    """Returns the path patterns of the rules for a listener with these port numbers.

    Each key is a rule with one operation, reduced to its conditions on the `Host` header. The path
    of a request that matches no key cannot affect any policy.
    """
    found: dict[AuthorizationRule, list[StringMatch]] = defaultdict(list)
    for rule in (rule for policy in policies for rule in policy.rules):
        conditions = tuple(
            it
            for it in rule.conditions
            if (it.key, it.names) == ("request.headers", (":authority",))
        )
        for each in rule.operations:
            is_here = not each.ports or any(port in ports for port in each.ports)
            if is_here and (each.paths or each.not_paths):
                hosts = Operation(hosts=each.hosts, not_hosts=each.not_hosts)
                found[AuthorizationRule((), (hosts,), conditions)] += each.paths + each.not_paths
    return found


def ambiguous_requests(
    policies: Iterable[AuthorizationPolicy], ports: Container[int], mode: PathNormalization
) -> Iterator[AuthorizationRule]:
    """Yields rules for the requests that a listener must deny because of their paths."""
    enforced = (it for it in policies if not it.dry_run and it.action is not Action.AUDIT)
    for scope, patterns in path_scopes(enforced, ports).items():
        paths = StringMatch(
            Match.REGEX, UNNORMALIZED if mode.decodes else ambiguous_paths(patterns)
        )
        yield replace(scope, operations=(replace(scope.operations[0], paths=(paths,)),))
