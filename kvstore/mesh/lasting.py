"""Re-checks long-lived connections and streams against a proxy's current authorization policies.
Performs no I/O.

Envoy authorizes a request or connection only when it starts, but a stream can stay open for days.
Envoy therefore reports open streams to its agent periodically, and the agent uses this module to
check whether they are still allowed. The rules are read from Envoy itself, so they are the ones
that apply to new streams.

A rule may depend on attributes that are not reported, such as other headers or token claims. A
stream is closed only if it is certainly denied.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from ipaddress import ip_address, ip_network
from typing import Any, Final, NamedTuple, TypeAlias

from kvstore.mesh.limits import LASTING_HOST_CHARS, LASTING_PATH_CHARS, PATTERNS_KEPT

__all__ = (
    "PLACE",
    "InForce",
    "Lasting",
    "Rules",
    "is_refused",
    "read_lasting",
)

Rules: TypeAlias = Mapping[str, Any]
"""An Envoy `RBAC` message in JSON form: a set of rules with one action."""
Known: TypeAlias = bool | None
"""A match result, or None if it is unknown."""

PLACE: Final = "lasting"
"""The report field that names the route configuration or listener. The other fields are those of
`Lasting`."""
_HTTP_FILTER: Final = "envoy.filters.network.http_connection_manager"
_DENY_ALL: Final[Rules] = {"action": "ALLOW"}


class Lasting(NamedTuple):
    """An open connection or in-flight request."""

    place: str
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


def read_lasting(line: str) -> Lasting | None:
    """Parses a report from a line of Envoy's log. Returns None for other lines."""
    if not line.startswith("{"):
        return None
    try:
        found = json.loads(line)
        place = found.pop(PLACE)
        told = {name: str(value) for name, value in found.items() if value is not None}
        return Lasting(place, **told)
    except (ValueError, TypeError, AttributeError, KeyError):
        return None


# ---- Envoy's active configuration ---------------------------------------------------------------


class InForce(NamedTuple):
    """The active RBAC rules of one Envoy."""

    requests: Mapping[str, Sequence[Rules]]
    """The rules by route configuration name."""
    connections: Mapping[str, Mapping[str, Sequence[Rules]]]
    """The rules by listener name and filter chain name."""

    @classmethod
    def of(cls, tables: Mapping[str, Any], listeners: Mapping[str, Any]) -> InForce:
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

    def refuse(self, found: Lasting) -> bool:
        """Returns whether an open stream would now certainly be denied."""
        if found.method:
            return is_refused(found, self.requests.get(found.place, ()))
        chains = self.connections.get(found.place, {})
        if "" in chains or not chains:  # a gateway applies the same rules to all connections
            return is_refused(found, chains.get("", ()))
        chain = "mutual-tls" if found.caller else "plain"
        # Without a plaintext chain, callers need a certificate.
        return is_refused(found, chains[chain]) if chain in chains else not found.caller


def _of_table(table: Mapping[str, Any]) -> Iterator[Rules]:
    for each in table.get("typed_per_filter_config", {}).values():
        if "rules" in each.get("rbac", {}):
            yield each["rbac"]["rules"]


def _of_listener(listener: Mapping[str, Any]) -> Iterator[tuple[str, Sequence[Rules]]]:
    chains = [*listener.get("filter_chains", ())]
    if "default_filter_chain" in listener:
        chains.append(listener["default_filter_chain"])
    for chain in chains:
        configs = (each.get("typed_config", {}) for each in chain["filters"])
        name = chain.get("name", "")
        if name and chain["filters"][-1].get("name") == _HTTP_FILTER:
            # A policy has closed the TCP fallback of a port with protocol detection.
            yield name, [_DENY_ALL]
        else:
            yield name, [each["rules"] for each in configs if "rules" in each]


# ---- evaluation ---------------------------------------------------------------------------------


def is_refused(found: Lasting, rules: Iterable[Rules]) -> bool:
    """Returns whether any of these rules certainly denies the stream."""
    for each in rules:
        action = each.get("action", "ALLOW")
        policies = each.get("policies", {}).values()
        fits = _any(_policy(policy, found) for policy in policies)
        if (action, fits) in (("DENY", True), ("ALLOW", False)):
            return True
    return False


def _policy(policy: Mapping[str, Any], found: Lasting) -> Known:
    return _all(
        (
            _any(_permission(each, found) for each in policy["permissions"]),
            _any(_principal(each, found) for each in policy["principals"]),
        )
    )


def _permission(wanted: Mapping[str, Any], found: Lasting) -> Known:
    ((kind, value),) = wanted.items()
    match kind:
        case "any":
            return True
        case "and_rules":
            return _all(_permission(each, found) for each in value["rules"])
        case "or_rules":
            return _any(_permission(each, found) for each in value["rules"])
        case "not_rule":
            return _not(_permission(value, found))
        case "url_path":
            # Very long paths and hosts are truncated in reports.
            is_whole = found.path and len(found.path) < LASTING_PATH_CHARS
            return _text(value["path"], found.path) if is_whole else None
        case "header":
            return _header(value, found)
        case "destination_ip":
            return _among(found.near, value)
        case _:
            return None


def _header(wanted: Mapping[str, Any], found: Lasting) -> Known:
    value = {":method": found.method, ":authority": found.host}.get(wanted["name"])
    if not value or len(value) >= LASTING_HOST_CHARS or "string_match" not in wanted:
        return None
    fits = _text(wanted["string_match"], value)
    return _not(fits) if wanted.get("invert_match") else fits


def _principal(wanted: Mapping[str, Any], found: Lasting) -> Known:
    ((kind, value),) = wanted.items()
    match kind:
        case "any":
            return True
        case "and_ids":
            return _all(_principal(each, found) for each in value["ids"])
        case "or_ids":
            return _any(_principal(each, found) for each in value["ids"])
        case "not_id":
            return _not(_principal(value, found))
        case "authenticated":
            if found.caller:
                return _text(value["principal_name"], found.caller)
            return None if found.certificate else False
        case "header" if value["name"] == "x-forwarded-client-cert":
            return bool(found.certificate)
        case "direct_remote_ip":
            return _among(found.far, value)
        case "remote_ip":
            return _among(found.client, value)
        case _:
            return None


def _among(address: str, network: Mapping[str, Any]) -> Known:
    host = address if address.count(":") != 1 else address.partition(":")[0]
    host = host.partition("]")[0].removeprefix("[")
    try:
        wanted = ip_network(f"{network['address_prefix']}/{network.get('prefix_len', 0)}")
        return ip_address(host) in wanted
    except ValueError:
        return None


def _text(wanted: Mapping[str, Any], text: str) -> Known:
    if "safe_regex" in wanted:
        return _fits(wanted["safe_regex"]["regex"], text)
    (how,) = (each for each in wanted if each != "ignore_case")
    value = wanted[how]
    if wanted.get("ignore_case"):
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


@lru_cache(maxsize=PATTERNS_KEPT)
def _fits(regex: str, text: str) -> bool:
    import re2  # imported lazily: most rules have no regular expression

    return re2.fullmatch(regex, text) is not None


# ---- three-valued logic -------------------------------------------------------------------------


def _not(value: Known) -> Known:
    return None if value is None else not value


def _all(values: Iterable[Known]) -> Known:
    found = [*values]
    return False if False in found else None if None in found else True


def _any(values: Iterable[Known]) -> Known:
    return _not(_all(_not(each) for each in values))
