"""Judges connections and streams that last, by the access rules that a proxy has by now. Pure.

Envoy applies access rules when a request or a connection begins. A stream may go on for days after
that. So Envoy reports those that last to its agent again and again, and the agent asks here whether
the rules still let them in. They are read from Envoy itself, so they are those that count for new
ones.

A rule may depend on something that is not reported: other headers, or the contents of a token.
Nobody is refused because of a mere possibility, so a stream that may fit such a rule goes on.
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
"""Some access rules with one action: a message `RBAC` of Envoy, in JSON's types."""
Known: TypeAlias = bool | None
"""Whether something fits; None: that is not known."""

PLACE: Final = "lasting"
"""A report has this field, with the name of the route table or the listener that counts for it. The
others are those of `Lasting`."""
_HTTP_FILTER: Final = "envoy.filters.network.http_connection_manager"
_DENY_ALL: Final[Rules] = {"action": "ALLOW"}


class Lasting(NamedTuple):
    """A connection, or a request that is still being answered."""

    place: str
    near: str
    """The proxy's end of the connection, as `10.0.0.5:8080`."""
    far: str
    """The other end."""
    caller: str = ""
    """The caller's identity (`spiffe://…`); empty: it has shown none."""
    certificate: str = ""
    """The fingerprint of the caller's certificate, which may have no identity in it."""
    client: str = ""
    """The address from which the caller comes, if there is another proxy in between."""
    method: str = ""
    """Empty for connections whose contents Envoy does not look at."""
    host: str = ""
    path: str = ""


def read_lasting(line: str) -> Lasting | None:
    """Reads a report. Returns None if a line of Envoy's log is something else."""
    if not line.startswith("{"):
        return None
    try:
        found = json.loads(line)
        place = found.pop(PLACE)
        told = {name: str(value) for name, value in found.items() if value is not None}
        return Lasting(place, **told)
    except (ValueError, TypeError, AttributeError, KeyError):
        return None


# ---- what Envoy has -----------------------------------------------------------------------------


class InForce(NamedTuple):
    """The access rules that one Envoy has."""

    requests: Mapping[str, Sequence[Rules]]
    """The rules by the names of route tables."""
    connections: Mapping[str, Mapping[str, Sequence[Rules]]]
    """The rules by the names of listeners, and of the filter chains there."""

    @classmethod
    def of(cls, tables: Mapping[str, Any], listeners: Mapping[str, Any]) -> InForce:
        """Reads what Envoy's administration says about its route tables and listeners."""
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
        """Whether something that lasts would certainly not be let in any more."""
        if found.method:
            return is_refused(found, self.requests.get(found.place, ()))
        chains = self.connections.get(found.place, {})
        if "" in chains or not chains:  # a gateway applies the same rules to all connections
            return is_refused(found, chains.get("", ()))
        chain = "mutual-tls" if found.caller else "plain"
        # Where plain connections have no chain, callers need a certificate.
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


# ---- the judgement ------------------------------------------------------------------------------


def is_refused(found: Lasting, rules: Iterable[Rules]) -> bool:
    """Whether one of these rules certainly refuses it."""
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
            # The end of a very long path is not reported, nor that of a host.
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
    import re2  # imported here, since most rules need no RE2

    return re2.fullmatch(regex, text) is not None


# ---- what is not known --------------------------------------------------------------------------


def _not(value: Known) -> Known:
    return None if value is None else not value


def _all(values: Iterable[Known]) -> Known:
    found = [*values]
    return False if False in found else None if None in found else True


def _any(values: Iterable[Known]) -> Known:
    return _not(_all(_not(each) for each in values))
