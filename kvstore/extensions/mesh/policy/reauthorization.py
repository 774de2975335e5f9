"""Re-checks long-lived connections and streams against a proxy's current authorization policies.
Performs no I/O.

Envoy authorizes a request or connection only when it starts, but a stream can stay open for days.
Envoy therefore reports open streams to its agent periodically, and the agent uses this module to
check whether they are still allowed. The rules are read from Envoy itself, so they are the ones
that apply to new streams.

A rule may depend on attributes that are not reported, such as other headers or token claims.
`rule_changes` handles the streams that such a rule leaves undecided.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from ipaddress import ip_address, ip_network
from typing import Any, Final, NamedTuple

from kvstore.extensions.mesh.limits import REPORT_HOST_CHARS_MAX, REPORT_PATH_CHARS_MAX
from kvstore.extensions.mesh.resources.common_types import Truth, all_true, any_true

REGEX_CACHE_SIZE: Final = 4_096
"""Number of regular expression results to cache."""

type Rules = Mapping[str, Any]
"""An Envoy `RBAC` message in JSON form: a set of rules with one action."""

LOCATION_FIELD: Final = "lasting"
"""The report field that names the route configuration or listener. The other fields are those of
`OpenStream`."""
_HTTP_FILTER: Final = "envoy.filters.network.http_connection_manager"
_DENY_ALL: Final[Rules] = {"action": "ALLOW"}


class OpenStream(NamedTuple):
    """An open connection or in-flight request."""

    location: str
    near: str
    """The proxy's local address, such as `10.0.0.5:8080`."""
    far: str
    """The peer's address."""
    caller: str = ""
    """The caller's identity (`spiffe://…`), or empty if it presented none."""
    certificate: str = ""
    """The fingerprint of the caller's certificate, which need not contain an identity."""
    client: str = ""
    """The original client address, if there is another proxy in between."""
    method: str = ""
    """Empty for TCP connections."""
    host: str = ""
    path: str = ""


def parse_stream_report(line: str) -> OpenStream | None:
    """Parses a report from a line of Envoy's log. Returns None for other lines."""
    if not line.startswith("{"):
        return None
    try:
        report = json.loads(line)
        location = report.pop(LOCATION_FIELD)
        fields = {name: str(value) for name, value in report.items() if value is not None}
        return OpenStream(location, **fields)
    except ValueError, TypeError, AttributeError, KeyError:
        return None


# ---- Envoy's active configuration ---------------------------------------------------------------


class ActiveRules(NamedTuple):
    """The active RBAC rules of one Envoy."""

    requests: Mapping[str, Sequence[Rules]]
    """The rules by route configuration name."""
    connections: Mapping[str, Mapping[str, Sequence[Rules]]]
    """The rules by listener name and filter chain name."""
    updated: Mapping[str, float] = {}
    """The Unix time at which each route configuration last changed."""

    @classmethod
    def of(cls, tables: Mapping[str, Any], listeners: Mapping[str, Any]) -> ActiveRules:
        """Extracts the rules from the route and listener dumps of Envoy's admin API."""
        requests = {
            each["route_config"]["name"]: [*_of_table(each["route_config"])]
            for each in tables.get("configs", ())
        }
        active = [
            each["active_state"]["listener"]
            for each in listeners.get("configs", ())
            if "active_state" in each
        ]
        return cls(requests, {each["name"]: dict(_of_listener(each)) for each in active})

    def denies(self, stream: OpenStream) -> bool:
        """Returns whether an open stream would now certainly be denied."""
        if stream.method:
            return is_denied(stream, self.requests.get(stream.location, ()))
        chains = self.connections.get(stream.location, {})
        if "" in chains or not chains:  # a gateway applies the same rules to all connections
            return is_denied(stream, chains.get("", ()))
        chain = "mutual-tls" if stream.caller else "plain"
        # Without a plaintext chain, callers need a certificate.
        return is_denied(stream, chains[chain]) if chain in chains else not stream.caller


def _of_table(table: Mapping[str, Any]) -> Iterator[Rules]:
    for each in table.get("typed_per_filter_config", {}).values():
        if "rules" in each.get("rbac", {}):
            yield each["rbac"]["rules"]


def _of_listener(listener: Mapping[str, Any]) -> Iterator[tuple[str, Sequence[Rules]]]:
    chains = (*listener.get("filter_chains", ()), listener.get("default_filter_chain"))
    for chain in filter(None, chains):
        configs = (each.get("typed_config", {}) for each in chain["filters"])
        name = chain.get("name", "")
        if name and chain["filters"][-1].get("name") == _HTTP_FILTER:
            # A policy has closed the TCP fallback of a port with protocol detection.
            yield name, [_DENY_ALL]
        else:
            yield name, [each["rules"] for each in configs if "rules" in each]


# ---- evaluation ---------------------------------------------------------------------------------


def is_denied(stream: OpenStream, rules: Iterable[Rules]) -> bool:
    """Returns whether any of these rules certainly denies the stream."""
    for each in rules:
        action = each.get("action", "ALLOW")
        policies = each.get("policies", {}).values()
        is_match = any_true(_policy(policy, stream) for policy in policies)
        if (action, is_match) in (("DENY", True), ("ALLOW", False)):
            return True
    return False


def may_be_newly_denied(stream: OpenStream, before: Sequence[Rules], now: Sequence[Rules]) -> bool:
    """Returns whether rules may deny a stream that the earlier rules allowed."""
    if before == now:
        return False
    denied = _policies(before, "DENY") or []
    added = (each for each in _policies(now, "DENY") or () if each not in denied)
    if any(_policy(each, stream) is not False for each in added):
        return True
    allowing, allowed = _policies(now, "ALLOW"), _policies(before, "ALLOW")
    if allowing is None or any_true(_policy(each, stream) for each in allowing):
        return False
    if allowed is None:
        return True
    return any(_policy(each, stream) is not False for each in allowed if each not in allowing)


def _policies(rules: Iterable[Rules], action: str) -> list[Mapping[str, Any]] | None:
    """Returns the policies with an action, or None if there is no such set of rules."""
    found = [each for each in rules if each.get("action", "ALLOW") == action]
    return [it for each in found for it in each.get("policies", {}).values()] if found else None


def _policy(policy: Mapping[str, Any], stream: OpenStream) -> Truth:
    return all_true(
        (
            any_true(_permission(each, stream) for each in policy["permissions"]),
            any_true(_principal(each, stream) for each in policy["principals"]),
        )
    )


def _permission(matcher: Mapping[str, Any], stream: OpenStream) -> Truth:
    ((kind, value),) = matcher.items()
    match kind:
        case "any":
            return True
        case "and_rules":
            return all_true(_permission(each, stream) for each in value["rules"])
        case "or_rules":
            return any_true(_permission(each, stream) for each in value["rules"])
        case "not_rule":
            return _not(_permission(value, stream))
        case "url_path":
            # Very long paths and hosts are truncated in reports.
            is_complete = stream.path and len(stream.path) < REPORT_PATH_CHARS_MAX
            return _matches_string(value["path"], stream.path) if is_complete else None
        case "header":
            return _header(value, stream)
        case "destination_ip":
            return _in_network(stream.near, value)
        case _:
            return None


def _header(matcher: Mapping[str, Any], stream: OpenStream) -> Truth:
    value = {":method": stream.method, ":authority": stream.host}.get(matcher["name"])
    if not value or len(value) >= REPORT_HOST_CHARS_MAX or "string_match" not in matcher:
        return None
    is_match = _matches_string(matcher["string_match"], value)
    return _not(is_match) if matcher.get("invert_match") else is_match


def _principal(matcher: Mapping[str, Any], stream: OpenStream) -> Truth:
    ((kind, value),) = matcher.items()
    match kind:
        case "any":
            return True
        case "and_ids":
            return all_true(_principal(each, stream) for each in value["ids"])
        case "or_ids":
            return any_true(_principal(each, stream) for each in value["ids"])
        case "not_id":
            return _not(_principal(value, stream))
        case "authenticated":
            if stream.caller:
                return _matches_string(value["principal_name"], stream.caller)
            return None if stream.certificate else False
        case "header" if value["name"] == "x-forwarded-client-cert":
            return bool(stream.certificate)
        case "direct_remote_ip":
            return _in_network(stream.far, value)
        case "remote_ip":
            return _in_network(stream.client, value)
        case _:
            return None


def _in_network(address: str, network: Mapping[str, Any]) -> Truth:
    host = address if address.count(":") != 1 else address.partition(":")[0]
    host = host.partition("]")[0].removeprefix("[")
    try:
        cidr = ip_network(f"{network['address_prefix']}/{network.get('prefix_len', 0)}")
        return ip_address(host) in cidr
    except ValueError:
        return None


def _matches_string(matcher: Mapping[str, Any], text: str) -> Truth:
    if "safe_regex" in matcher:
        return _matches_regex(matcher["safe_regex"]["regex"], text)
    (how,) = (each for each in matcher if each != "ignore_case")
    value = matcher[how]
    if matcher.get("ignore_case"):
        value, text = value.lower(), text.lower()
    match how:
        case "exact":
            return bool(text == value)
        case "prefix":
            return text.startswith(value)
        case "suffix":
            return text.endswith(value)
        case "contains":
            return value in text
        case _:
            return None


@lru_cache(maxsize=REGEX_CACHE_SIZE)
def _matches_regex(regex: str, text: str) -> bool:
    """Returns whether a text matches. Cached, because every open stream is checked repeatedly."""
    import re2  # imported lazily: most rules have no regular expression

    return re2.fullmatch(regex, text) is not None


def _not(value: Truth) -> Truth:
    return None if value is None else not value
