"""Consul prepared queries: named, stored service lookups. Performs no I/O.

The Consul API stores and executes them, and DNS executes them for names such as
`NAME.query.consul`. Each is a key under `QUERIES`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final

from kvstore.base.parsing.go_values import BadValueError, parse_duration, repetition_error
from kvstore.model.names import ValidationError

QUERIES: Final = b"/kvstore/consul/queries/"
QUERIES_END: Final = b"/kvstore/consul/queries0"
CLIENT_NODE_ALIASES: Final = ("_agent", "_ip")
"""Special node names that refer to the client's node."""

type Query = dict[str, Any]
"""A prepared query in the Consul API's format."""


class MalformedQueryError(ValidationError):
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
_STRING_LISTS: Final = ("Datacenters", "IgnoreCheckIDs", "Tags")
"""Fields that are lists of strings."""
_READ_ONLY_FIELDS: Final = frozenset(("id", "createindex", "modifyindex"))
_PREFIX_MATCH: Final = "name_prefix_match"


def read_query(raw: Mapping[str, Any]) -> Query:
    """Parses a query definition and fills in defaults.

    Raises `MalformedQueryError`, or another `ValidationError` for an unsupported query.
    """
    query = _read(_FIELDS, raw, "the body")
    if not query["Service"]["Service"]:
        raise ValidationError("Must provide a Service name to query")
    if query["Token"]:
        raise ValidationError(
            "storing a token in a query is not supported: send it when you execute the query"
        )
    template = query["Template"]
    if template["Type"] not in ("", _PREFIX_MATCH):
        raise ValidationError(f"Bad Template.Type '{template['Type']:.100}'")
    if not template["Type"] and not query["Name"] and not query["Session"]:
        raise ValidationError("Must be bound to a session, or have a name")
    render_template(query, query["Name"])
    return query


def stored_query(value: bytes) -> Query | None:
    """Parses a stored query. Returns None if the value is invalid."""
    try:
        raw = json.loads(value)
        return {"ID": str(raw["ID"]), **read_query(raw)}
    except ValueError, RecursionError, LookupError, TypeError:
        return None


@lru_cache(maxsize=10_000)
def lookup_name(value: bytes) -> str | None:
    """Returns the name that selects a query. An empty one selects a template for all names."""
    query = stored_query(value)
    return query["Name"].lower() if query and (query["Name"] or query["Template"]["Type"]) else None


def _read(fields: Mapping[str, Any], raw: Any, where: str) -> dict[str, Any]:
    """Parses an object with case-insensitive field names and fills in defaults."""
    if not isinstance(raw, dict):
        raise MalformedQueryError(f"{where} must be an object")
    provided = {name.lower(): value for name, value in raw.items() if value is not None}
    found: dict[str, Any] = {}
    for name, default in fields.items():
        value = provided.pop(name.lower(), None)
        if isinstance(default, dict) and default:
            found[name] = _read(default, {} if value is None else value, name)
        elif value is None:
            found[name] = default or (None if isinstance(default, (list, dict)) else default)
        elif type(value) is not type(default) or (
            name in _STRING_LISTS and any(type(each) is not str for each in value)
        ):
            raise MalformedQueryError(f"invalid {name}: {value!r:.100}")
        else:
            found[name] = value
    unknown = provided.keys() - _READ_ONLY_FIELDS
    if unknown:
        raise MalformedQueryError(f'json: unknown field "{min(unknown):.100}"')
    return found


def find_query(queries: Iterable[Query], name_or_id: str) -> Query | None:
    """Returns the query with this ID or name, or otherwise renders the template with the longest
    matching prefix.

    Names are case-insensitive. An exact match takes precedence, because earlier versions stored
    names that differ only in case. A template is not found by its ID, or by a name that
    makes it too large.
    """
    lowered = name_or_id.lower()
    case_insensitive_match: Query | None = None
    best: Query | None = None
    for query in queries:
        name = query["Name"]
        if query["Template"]["Type"]:
            if lowered.startswith(name.lower()) and (best is None or len(name) > len(best["Name"])):
                best = query
        elif query["ID"] in (name_or_id, lowered) or name == name_or_id:
            return query
        elif name.lower() == lowered:
            case_insensitive_match = case_insensitive_match or query
    if case_insensitive_match is not None or best is None:
        return case_insensitive_match
    try:
        return render_template(best, name_or_id)
    except ValidationError:
        return None


# ---- execution -----------------------------------------------------------------------------------


class QuerySelector:
    """A query's conditions on an instance, all of which must hold."""

    __slots__ = ("_rejected_states", "_with", "_without", "ignored", "meta", "node_meta")

    def __init__(self, service: Mapping[str, Any]) -> None:
        """`service` is the query's `Service` object."""
        self._rejected_states = ("critical", "warning") if service["OnlyPassing"] else ("critical",)
        self.ignored = frozenset(service["IgnoreCheckIDs"] or ())
        """IDs of the checks to ignore."""
        tags = {tag.lower() for tag in service["Tags"] or ()}
        self._without = {tag[1:] for tag in tags if tag.startswith("!")}
        self._with = {tag for tag in tags if not tag.startswith("!")}
        self.meta: Mapping[str, str] = service["ServiceMeta"] or {}
        self.node_meta: Mapping[str, str] = service["NodeMeta"] or {}

    def accepts_state(self, state: str, check_id: str = "") -> bool:
        """Returns whether the state of a check, or of the whole instance, is acceptable."""
        return state not in self._rejected_states or check_id in self.ignored

    def accepts_tags(self, tags: Iterable[str]) -> bool:
        """Returns whether `tags` has all required tags and no excluded ones."""
        if not self._with and not self._without:
            return True
        found = {tag.lower() for tag in tags}
        return self._with <= found and self._without.isdisjoint(found)

    def accepts_meta(self, meta: Mapping[str, str] | None) -> bool:
        """Returns whether `meta` includes the required service metadata."""
        return self.meta.items() <= (meta or {}).items()

    def accepts_node_meta(self, meta: Mapping[str, str] | None) -> bool:
        """Returns whether `meta` includes the required node metadata."""
        return self.node_meta.items() <= (meta or {}).items()


def failover_order[T](
    service: Mapping[str, Any], remotes: Mapping[str, T], nearest: Callable[[], Sequence[T]]
) -> list[T]:
    """Returns the datacenters to fail over to, in order, when no local instance matches.

    `remotes` maps names to remote datacenters. `nearest` sorts them by distance and is called only
    if the query needs it. Unknown datacenters are skipped.
    """
    failover = service["Failover"]
    count = max(failover["NearestN"], 0)
    first = nearest()[:count] if count else ()
    targets = [each.get("Datacenter") for each in failover["Targets"] or () if type(each) is dict]
    names = list(remotes)
    named = [
        remotes[each] for each in (*(failover["Datacenters"] or ()), *targets) if each in names
    ]
    return list(dict.fromkeys((*first, *named)))


def ttl_s_of(query: Query) -> int | None:
    """Returns the query's DNS TTL, or None if it is unset or invalid."""
    text = query["DNS"]["TTL"]
    try:
        ttl_s = int(parse_duration(text)) if text else -1
    except BadValueError:
        return None
    return ttl_s if 0 <= ttl_s < 2**31 else None


# ---- query templates ----------------------------------------------------------------------------
# Renders Consul prepared query templates.
#
# Strings in a template's `Service` may contain `${name.full}`, `${name.prefix}`, `${name.suffix}`,
# `${agent.segment}` and `${match(N)}`, which is a capture group of `Template.Regexp`.


_VARIABLE: Final = re.compile(r"\$\{([^{}]*)\}")
_MATCH: Final = re.compile(r"match\s*\(\s*(-?[0-9]{1,9})\s*\)")
_ANYTHING: Final = ("(.*)$", "(.+)$", "(.*?)$", "(.+?)$")
_PATTERN_CHARS_MAX: Final = 256
_PROGRAM_SIZE_MAX: Final = 2_000
_NAME_CHARS_MAX: Final = 255
"""A longer name, which DNS cannot carry, matches no expression. With the limit on the program's
size, this bounds a search to a few milliseconds."""
_MEMORY_BYTES: Final = 256 * 1024
_INSERTED_CHARS_MAX: Final = 64 * 1024
"""Maximum total length of the values that replace a template's variables."""
_DEPTH_MAX: Final = 16


def render_template(query: dict[str, Any], name: str) -> dict[str, Any]:
    """Renders a template for a name that has the template's prefix. Returns other queries
    unchanged. Raises `ValidationError` for an invalid template, whatever the name, or if the name
    makes the result too large."""
    template = query["Template"]
    if not template["Type"]:
        return query
    prefix = query["Name"]
    groups = _groups(template["Regexp"], prefix, name)
    values: dict[str, str] = {
        "name.full": name,
        "name.prefix": prefix,
        "name.suffix": name[len(prefix) :],
        "agent.segment": "",
    }

    def value_of(variable: re.Match[str]) -> str:
        expression = variable[1].strip()
        if call := _MATCH.fullmatch(expression):
            number = int(call[1])
            return groups[number] if 0 <= number < len(groups) else ""
        if expression not in values:
            raise ValidationError(
                f"unknown variable {variable[0]:.100}; expected {', '.join(values)} or match(N)"
            )
        return values[expression]

    inserted = 0

    def insert(variable: re.Match[str]) -> str:
        nonlocal inserted
        value = value_of(variable)
        inserted += len(value)
        if inserted > _INSERTED_CHARS_MAX:
            raise ValidationError(
                f"the template's variables expand to over {_INSERTED_CHARS_MAX} characters; use "
                "fewer variables or a shorter name"
            )
        return value

    service = _replaced(query["Service"], lambda text: _VARIABLE.sub(insert, text))
    if template["RemoveEmptyTags"]:
        service["Tags"] = [tag for tag in service["Tags"] or () if tag]
    return {**query, "Service": service}


def _groups(regexp: str, prefix: str, name: str) -> Sequence[str]:
    """Returns the match and its capture groups, or nothing if `name` does not match."""
    if not regexp:
        return ()
    if any(
        regexp == f"^{head}{tail}" for head in (prefix, re.escape(prefix)) for tail in _ANYTHING
    ):
        # Stored templates of this form rely on the prefix being literal and case-insensitive.
        return name, name[len(prefix) :]
    pattern = _compile(regexp)
    found = pattern.search(name.encode(errors="replace")) if len(name) <= _NAME_CHARS_MAX else None
    if found is None:
        return ()
    return [(each or b"").decode(errors="replace") for each in (found[0], *found.groups())]


@lru_cache(maxsize=128)
def _compile(regexp: str) -> Any:
    import re2  # imported lazily: most queries have no regular expression

    if len(regexp) > _PATTERN_CHARS_MAX:
        raise ValidationError(
            f"Bad Regexp: {len(regexp)} characters exceed the limit of {_PATTERN_CHARS_MAX}"
        )
    if problem := repetition_error(regexp):
        raise ValidationError(f"Bad Regexp: {problem}")
    options = re2.Options()
    options.log_errors = False
    options.max_mem = _MEMORY_BYTES
    try:
        pattern = re2.compile(regexp.encode(errors="replace"), options)
    except re2.error as error:
        raise ValidationError(f"Bad Regexp: {error.args[0].decode(errors='replace')}") from None
    if pattern.programsize > _PROGRAM_SIZE_MAX:
        raise ValidationError("Bad Regexp: pattern too large; use smaller repetition counts")
    return pattern


def _replaced(value: Any, change: Callable[[str], str], depth: int = 0) -> Any:
    """Applies `change` to every string in a nested value."""
    if depth > _DEPTH_MAX:
        raise ValidationError(f"the template's Service is nested over {_DEPTH_MAX} levels deep")
    if isinstance(value, str):
        return change(value)
    if isinstance(value, dict):
        return {name: _replaced(each, change, depth + 1) for name, each in value.items()}
    if isinstance(value, list):
        return [_replaced(each, change, depth + 1) for each in value]
    return value
