"""Consul prepared queries: named, stored service lookups. Performs no I/O.

The Consul API stores and executes them, and DNS executes them for names such as
`NAME.query.consul`. Each is a key under `QUERIES`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, TypeAlias, TypeVar

from kvstore.base.values import BadValueError, parse_duration
from kvstore.model.names import Invalid

__all__ = (
    "QUERIES",
    "QUERIES_END",
    "THE_CLIENT",
    "Malformed",
    "Query",
    "Wanted",
    "chosen",
    "filled",
    "read_query",
    "stored_query",
    "successors",
    "ttl_s_of",
)

T = TypeVar("T")

QUERIES: Final = b"/kvstore/consul/queries/"
QUERIES_END: Final = b"/kvstore/consul/queries0"
THE_CLIENT: Final = ("_agent", "_ip")
"""Special node names that refer to the client's node."""

Query: TypeAlias = dict[str, Any]
"""A prepared query in the Consul API's format."""


class Malformed(Invalid):
    """A definition has an unknown field or a field of the wrong type."""


_FIELDS: Final[Query] = {
    "Name": "",
    "Session": "",
    "Token": "",
    "Template": {"Type": "", "Regexp": "", "RemoveEmptyTags": False},
    "Service": {
        "Service": "",
        "Failover": {"NearestN": 0, "Datacenters": [], "Targets": []},
        "OnlyPassing": False,
        "IgnoreCheckIDs": [],
        "Near": "",
        "Tags": [],
        "NodeMeta": {},
        "ServiceMeta": {},
        "Connect": False,
    },
    "DNS": {"TTL": ""},
}
"""All fields with their defaults."""
_OF_TEXTS: Final = ("Datacenters", "IgnoreCheckIDs", "Tags")
"""Fields that are lists of strings."""
_SENT_BACK: Final = frozenset(("id", "createindex", "modifyindex"))
_PREFIX_MATCH: Final = "name_prefix_match"
_PLACE: Final = re.compile(r"\$\{([^{}]*)\}")
_ANYTHING: Final = ("(.*)$", "(.+)$", "(.*?)$", "(.+?)$")


def read_query(told: Mapping[str, Any]) -> Query:
    """Parses a query definition and fills in defaults.

    Raises `Malformed`, or another `Invalid` for an unsupported query.
    """
    query = _read(_FIELDS, told, "the body")
    if not query["Service"]["Service"]:
        raise Invalid("Must provide a Service name to query")
    if query["Token"]:
        raise Invalid(
            "storing a token in a query is not supported: send it when you execute the query"
        )
    template = query["Template"]
    if template["Type"] not in ("", _PREFIX_MATCH):
        raise Invalid(f"Bad Template.Type '{template['Type']:.100}'")
    if not template["Type"] and not query["Name"] and not query["Session"]:
        raise Invalid("Must be bound to a session, or have a name")
    if template["Regexp"] and not _takes_the_rest(query):
        raise Invalid(
            "Template.Regexp can only capture the suffix after the query name: omit it and use "
            "${name.suffix}, or use ^NAME(.*)$ with ${match(1)}"
        )
    filled(query, query["Name"])
    return query


def stored_query(value: bytes) -> Query | None:
    """Parses a stored query. Returns None if the value is invalid."""
    try:
        told = json.loads(value)
        return {"ID": str(told["ID"]), **read_query(told)}
    except (ValueError, RecursionError, LookupError, TypeError):
        return None


def _read(fields: Mapping[str, Any], told: Any, where: str) -> dict[str, Any]:
    """Parses an object with case-insensitive field names and fills in defaults."""
    if not isinstance(told, dict):
        raise Malformed(f"{where} must be an object")
    given = {name.lower(): value for name, value in told.items() if value is not None}
    found: dict[str, Any] = {}
    for name, usual in fields.items():
        value = given.pop(name.lower(), None)
        if isinstance(usual, dict) and usual:
            found[name] = _read(usual, value or {}, name)
        elif value is None:
            found[name] = usual or (None if isinstance(usual, (list, dict)) else usual)
        elif type(value) is not type(usual) or (name in _OF_TEXTS and not _are_texts(value)):
            raise Malformed(f"invalid {name}: {value!r:.100}")
        else:
            found[name] = value
    unknown = given.keys() - _SENT_BACK
    if unknown:
        raise Malformed(f'json: unknown field "{min(unknown):.100}"')
    return found


def _are_texts(values: Iterable[Any]) -> bool:
    return all(type(each) is str for each in values)


def chosen(queries: Iterable[Query], asked: str) -> Query | None:
    """Returns the query with this ID or name, or otherwise renders the template with the longest
    matching prefix.

    Names are case-insensitive, as DNS requires, but an exact match takes precedence.
    """
    wanted = asked.lower()
    alike: Query | None = None
    best: Query | None = None
    for query in queries:
        name = query["Name"]
        is_template = bool(query["Template"]["Type"])
        if query["ID"] == asked or (name == asked and not is_template):
            return query
        if not is_template:
            if name.lower() == wanted:
                alike = alike or query
        elif wanted.startswith(name.lower()) and (best is None or len(name) > len(best["Name"])):
            best = query
    return alike or (filled(best, asked) if best is not None else None)


def _takes_the_rest(query: Query) -> bool:
    """Returns whether a template's regular expression captures exactly the suffix after the query's
    name."""
    starts = (f"^{query['Name']}", f"^{re.escape(query['Name'])}")
    regexp = query["Template"]["Regexp"]
    return any(regexp == start + rest for start in starts for rest in _ANYTHING)


def filled(query: Query, name: str) -> Query:
    """Renders a template for a name that has the template's prefix. Returns other queries
    unchanged."""
    template = query["Template"]
    if not template["Type"]:
        return query
    suffix = name[len(query["Name"]) :]
    values = {"name.full": name, "name.prefix": query["Name"], "name.suffix": suffix}
    if template["Regexp"]:
        values |= {"match(0)": name, "match(1)": suffix}

    def value_of(place: re.Match[str]) -> str:
        value: str | None = values.get(place[1].strip())
        if value is None:
            raise Invalid(f"unknown variable {place[0]:.100}; expected one of {', '.join(values)}")
        return value

    service = _replaced(query["Service"], lambda text: _PLACE.sub(value_of, text))
    if template["RemoveEmptyTags"]:
        service["Tags"] = [tag for tag in service["Tags"] or () if tag]
    return {**query, "Service": service}


def _replaced(value: Any, change: Callable[[str], str]) -> Any:
    """Applies `change` to every string in a nested value."""
    if isinstance(value, str):
        return change(value)
    if isinstance(value, dict):
        return {name: _replaced(each, change) for name, each in value.items()}
    return [_replaced(each, change) for each in value] if isinstance(value, list) else value


# ---- execution -----------------------------------------------------------------------------------


class Wanted:
    """A query's conditions on an instance, all of which must hold."""

    __slots__ = ("_refused", "_with", "_without", "ignored", "meta", "node_meta")

    def __init__(self, service: Mapping[str, Any]) -> None:
        """`service` is the query's `Service` object."""
        self._refused = ("critical", "warning") if service["OnlyPassing"] else ("critical",)
        self.ignored = frozenset(service["IgnoreCheckIDs"] or ())
        """IDs of the checks to ignore."""
        tags = {tag.lower() for tag in service["Tags"] or ()}
        self._without = {tag[1:] for tag in tags if tag.startswith("!")}
        self._with = {tag for tag in tags if not tag.startswith("!")}
        self.meta: Mapping[str, str] = service["ServiceMeta"] or {}
        self.node_meta: Mapping[str, str] = service["NodeMeta"] or {}

    def takes_state(self, state: str, check_id: str = "") -> bool:
        """Returns whether the state of a check, or of the whole instance, is acceptable."""
        return state not in self._refused or check_id in self.ignored

    def takes_tags(self, tags: Iterable[str]) -> bool:
        """Returns whether `tags` has all required tags and no excluded ones."""
        if not self._with and not self._without:
            return True
        found = {tag.lower() for tag in tags}
        return self._with <= found and self._without.isdisjoint(found)

    def takes_meta(self, meta: Mapping[str, str] | None) -> bool:
        """Returns whether `meta` includes the required service metadata."""
        return self.meta.items() <= (meta or {}).items()

    def takes_node_meta(self, meta: Mapping[str, str] | None) -> bool:
        """Returns whether `meta` includes the required node metadata."""
        return self.node_meta.items() <= (meta or {}).items()


def successors(
    wanted: Mapping[str, Any], known: Mapping[str, T], nearest: Callable[[], Sequence[T]]
) -> list[T]:
    """Returns the datacenters to fail over to, in order, when no local instance matches.

    `known` maps names to remote datacenters. `nearest` sorts them by distance and is called only if
    the query needs it. Unknown datacenters are skipped.
    """
    failover = wanted["Failover"]
    count = max(failover["NearestN"], 0)
    first = nearest()[:count] if count else ()
    targets = [each.get("Datacenter") for each in failover["Targets"] or () if type(each) is dict]
    there = list(known)
    named = [known[each] for each in (*(failover["Datacenters"] or ()), *targets) if each in there]
    return list(dict.fromkeys((*first, *named)))


def ttl_s_of(query: Query) -> int | None:
    """Returns the query's DNS TTL, or None if it is unset or invalid."""
    text = query["DNS"]["TTL"]
    try:
        ttl_s = int(parse_duration(text)) if text else -1
    except BadValueError:
        return None
    return ttl_s if 0 <= ttl_s < 2**31 else None
