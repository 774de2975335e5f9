"""Warnings about authorization rules whose host or method values miss valid requests.

As in Istio, hosts and methods are compared as sent. A DENY rule for `shop.example.com` therefore
does not match `shop.example.com:8080`, and one for `delete` matches no request.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

from kvstore.extensions.mesh.access import Action, AuthorizationPolicy, AuthorizationRule
from kvstore.extensions.mesh.common_types import Match, StringMatch
from kvstore.extensions.mesh.lint.warning import LintWarning, format_list
from kvstore.extensions.mesh.model import Document

__all__ = ("check_requests",)

_PORT: Final = re.compile(r":[0-9]*$")


def check_requests(document: Document[AuthorizationPolicy]) -> Iterator[LintWarning]:
    """Yields the warnings about one policy."""
    for at, rule in enumerate(document.spec.rules):
        for field, patterns in _hosts(rule, document.spec.action):
            if bypassable := _without_port(patterns):
                yield LintWarning(
                    document, f"spec.rules[{at}].{field}", _describe_bypass(bypassable)
                )
        for field, patterns in _methods(rule):
            lowercase = [each.text for each in patterns if each.text != each.text.upper()]
            if lowercase:
                uppercase = format_list(text.upper() for text in lowercase)
                text = (
                    f"method {format_list(lowercase)} never matches because methods are "
                    f"case-sensitive; use {uppercase}"
                )
                yield LintWarning(document, f"spec.rules[{at}].{field}", text)


def _hosts(rule: AuthorizationRule, action: Action) -> Iterator[tuple[str, Sequence[StringMatch]]]:
    """Yields the hosts that a rule blocks, with their field paths. Hosts that a rule allows are
    skipped, because a missed match there only denies more."""
    denies = action in (Action.DENY, Action.CUSTOM)
    if action is Action.AUDIT:
        return
    for at, operation in enumerate(rule.operations):
        name, found = ("hosts", operation.hosts) if denies else ("notHosts", operation.not_hosts)
        yield f"to[{at}].operation.{name}", found
    for at, each in enumerate(rule.conditions):
        if (each.key, each.names) == ("request.headers", ("host",)):
            name, found = ("values", each.values) if denies else ("notValues", each.not_values)
            yield f"when[{at}].{name}", found


def _methods(rule: AuthorizationRule) -> Iterator[tuple[str, Sequence[StringMatch]]]:
    for at, operation in enumerate(rule.operations):
        yield f"to[{at}].operation.methods", operation.methods
        yield f"to[{at}].operation.notMethods", operation.not_methods


def _without_port(hosts: Sequence[StringMatch]) -> list[StringMatch]:
    """Returns the host patterns that do not match when a port is appended."""
    starts = [each.text.lower() for each in hosts if each.how in (Match.PREFIX, Match.PRESENT)]
    return [
        each
        for each in hosts
        if each.how in (Match.EXACT, Match.SUFFIX)
        and not _PORT.search(each.text)
        and not any(f"{each.text.lower()}:".startswith(start) for start in starts)
    ]


def _describe_bypass(hosts: Sequence[StringMatch]) -> str:
    """Describes how clients can bypass a rule for these hosts, and the fix."""
    exact = [each.text for each in hosts if each.how is Match.EXACT]
    text = "clients can bypass this rule by adding a port to the Host header"
    if exact:
        return f"{text} ({exact[0]}:8080); add {format_list(f'{each}:*' for each in exact)}"
    return f"{text} (a{hosts[0].text}:8080); list each host, both with and without :*"
