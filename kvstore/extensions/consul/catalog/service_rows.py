"""Renders the instances of one service, for `health/service` and `catalog/service`.

These are the most frequent lookups. Each instance's JSON is cached, so after a change only the
changed instances are rendered again, and queries that select differently share the work.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvstore.extensions.consul import limits
from kvstore.extensions.consul.acl.access import is_instance_visible
from kvstore.extensions.consul.catalog.nodes import ConsulNode
from kvstore.extensions.consul.catalog.rows import health_row, service_row
from kvstore.extensions.consul.catalog.view import ConsulView
from kvstore.extensions.consul.http.response import json_body
from kvstore.extensions.consul.model.instance_data import node_of
from kvstore.extensions.consul.model.services import service_id_of, tags_of
from kvstore.model.fields import ServiceName
from kvstore.model.instances import Instance
from kvstore.model.routability import standby_rule
from kvstore.registry.catalog_entries import CatalogEntry
from kvstore.registry.response_cache import CacheSection
from kvstore.store.statemachine.auth.acl import RuleSet

if TYPE_CHECKING:
    from kvstore.api.registry import RegistryApi

_ROW_BUILDERS: Final[Mapping[str, Callable[[CatalogEntry, ConsulNode, str], dict[str, Any]]]] = {
    "health": health_row,
    "catalog": service_row,
}


class ServiceQuery(NamedTuple):
    """The parameters that determine the body of a service lookup."""

    endpoint: str
    """Either "health" or "catalog"."""
    service: ServiceName
    tags: frozenset[str]
    """Required tags, in lowercase."""
    node_meta: tuple[tuple[str, str], ...]
    filter: str
    passing: bool
    near: str
    pretty: bool
    rules: RuleSet | None = None
    """The rules of the client's ACL token."""


class _RenderedRow(NamedTuple):
    """An instance's JSON, which is current as long as `revision` and `node` are."""

    order: tuple[str, str, str]
    revision: int
    node: ConsulNode
    passing: bool
    text: bytes


Match = tuple[_RenderedRow, Instance]


class ServiceRenderer:
    """Builds the bodies of service lookups: `body(query, matches(query))`."""

    def __init__(self, registry: RegistryApi, view: ConsulView, datacenter: str) -> None:
        self._registry = registry
        self._view = view
        self._datacenter = datacenter
        self._rows: CacheSection[dict[str, _RenderedRow]] = registry.responses.section(
            "consul_rows"
        )
        """Each service's rows by instance ID. They have no dependencies, because each is validated
        when it is used."""

    def matches(self, query: ServiceQuery) -> Iterator[Match | None]:
        """Yields a match or None for each instance. The caller may yield to the event loop between
        them."""
        service = self._registry.service(query.service)
        if service is None:
            return
        key = query.endpoint, query.service, query.pretty
        cached = self._rows.get(key) or {}
        rows: dict[str, _RenderedRow] = {}
        rendered = False
        build_row = _ROW_BUILDERS[query.endpoint]
        for id_, entry in list(service.entries.items()):
            instance = entry.instance
            if instance is None:
                continue
            row = cached.get(id_)
            if row is not None and row.revision != entry.revision:
                row = None
            node = self._view.node_or_default(row.node.name if row else node_of(instance))
            if row is not None and (row.node is node or row.node == node):
                rows[id_] = row
            if not (
                has_tags(instance, query.tags)
                and has_meta(node, query.node_meta)
                and is_instance_visible(query.rules, instance)
            ):
                yield None
                continue
            row = rows.get(id_)
            if row is None:
                fields = build_row(entry, node, self._datacenter)
                row = rows[id_] = _render(entry, node, fields, pretty=query.pretty)
                rendered = True
            yield row, instance
        # After a reload, the same revision may stand for different content.
        if rendered and self._registry.service(query.service) is service:
            size = sum([len(row.text) + limits.CACHED_ROW_BYTES for row in rows.values()])
            self._rows.put(key, rows, size, ())

    @staticmethod
    def body(query: ServiceQuery, matches: Iterable[Match | None]) -> bytes:
        """Orders and joins the rows."""
        found = sorted(filter(None, matches), key=lambda match: match[0].order)
        found = near_first(query.near, found, _node_name)
        if query.passing:
            found = near_first(query.near, _routable(found), _node_name)
        return json_list([row.text for row, _ in found], pretty=query.pretty)


def _render(
    entry: CatalogEntry, node: ConsulNode, fields: dict[str, Any], *, pretty: bool
) -> _RenderedRow:
    passing = all(check["Status"] == "passing" for check in fields.get("Checks", ()))
    order = order_of(entry.valid_instance, node)
    return _RenderedRow(order, entry.revision, node, passing, json_item(fields, pretty=pretty))


def _node_name(match: Match) -> str:
    return match[0].node.name


def _routable(matches: list[Match]) -> list[Match]:
    """Omits instances that are not passing or are on standby. Consumes `matches`.

    As in Consul, the last row takes the position of each one that is not passing.
    """
    healthy = []
    for position, candidate in enumerate(matches):
        chosen = candidate
        while not chosen[0].passing and len(matches) > position + 1:
            chosen = matches.pop()
        if chosen[0].passing:
            healthy.append(chosen)
    rule = standby_rule([instance for _, instance in healthy])
    return [match for match in healthy if not rule.excludes(match[1])] if any(rule) else healthy


# ---- selection and formatting, shared with the other lookups -------------------------------------


def order_of(instance: Instance, node: ConsulNode) -> tuple[str, str, str]:
    """Returns the sort key for Consul's order: by node and then by ID, ignoring case."""
    return node.name.lower(), service_id_of(instance).lower(), instance.id


def has_tags(instance: Instance, tags: frozenset[str]) -> bool:
    """Returns whether an instance has all of the lowercase `tags`, ignoring the case of its own."""
    return not tags or tags <= {tag.lower() for tag in tags_of(instance)}


def has_meta(node: ConsulNode, required: Sequence[tuple[str, str]]) -> bool:
    """Returns whether a node's metadata has all of these keys and values."""
    return not required or all((node.meta or {}).get(key) == value for key, value in required)


def near_first[T](near: str, items: list[T], node: Callable[[T], str]) -> list[T]:
    """Moves the items on the node `near` to the front."""
    return sorted(items, key=lambda each: node(each) != near) if near else items


def json_item(value: Any, *, pretty: bool) -> bytes:
    """Serializes one item for `json_list`."""
    text = json_body(value, pretty=pretty)
    # Safe because JSON strings never contain a literal newline.
    return text[:-1].replace(b"\n", b"\n    ") if pretty else text


def json_list(items: Sequence[bytes], *, pretty: bool) -> bytes:
    """Joins serialized items into a complete response body."""
    if not items:
        return b"[]\n" if pretty else b"[]"
    parts = list(items)  # so that the body is copied only once
    parts[0] = (b"[\n    " if pretty else b"[") + parts[0]
    parts[-1] += b"\n]\n" if pretty else b"]"
    return json_items(parts, pretty=pretty)


def json_items(items: Sequence[bytes], *, pretty: bool) -> bytes:
    """Joins serialized items into one, for `json_list`."""
    return (b",\n    " if pretty else b",").join(items)
