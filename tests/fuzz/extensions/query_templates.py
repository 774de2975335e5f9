"""Fuzz target for rendering prepared query templates with the names that clients look up."""

from __future__ import annotations

from kvstore.extensions.consul.model.prepared_queries import QuerySelector, find_query, read_query
from kvstore.model.foreign_names import label_of
from kvstore.model.names import ValidationError
from tests.fuzz.registry import Target, stateless

__all__ = ("TARGETS",)

_SEEDS = (
    b"geo-\n^geo-(.*?)-([^\\-]+?)$\n${match(1)}\n${match(2)}\ndb-primary",
    b"\n^(?P<service>\\pL+)(\\.(a|b))?\n${ match( 1 ) }\n!${match(3)}\ncaf\xc3\xa9.a",
    b"db\n^db(.*)$\n${name.prefix}${name.suffix}\n${agent.segment}\n-1",
    b"a\n\n${name.full}\nv1\nb",
)


def _render(data: bytes) -> None:
    """Checks that looking up an accepted template never raises. The input's lines are the prefix,
    the expression, the service, a tag and the suffix of the name."""
    lines = data.decode(errors="surrogateescape").split("\n", 4)
    prefix, regexp, service, tag, suffix = lines + [""] * (5 - len(lines))
    definition = {
        "Name": prefix,
        "Template": {"Type": "name_prefix_match", "Regexp": regexp, "RemoveEmptyTags": True},
        "Service": {"Service": service, "Tags": [tag], "NodeMeta": {"key": tag}},
    }
    template = {"ID": "1", **read_query(definition)}
    try:
        query = find_query([template], prefix + suffix)
        if query is not None:
            assert "" not in query["Service"]["Tags"]
            QuerySelector(query["Service"])
            label_of(query["Service"]["Service"] or "empty")
    except ValidationError as error:
        raise AssertionError(f"the lookup failed: {error}") from error


TARGETS = (
    Target(
        name="Consul query template",
        open=stateless(_render),
        declared=(ValidationError,),
        seeds=lambda: _SEEDS,
        words=(
            *(b"${name.full}" * 100, b"${match(0)}", b"${match(-1)}", b"${", b"}"),
            *(b"(a*)*", b"{1000}", b"\\C", b"(?i)", b"(?P<x>", b"\\pL", b"\xff", b"\xc4\xb0"),
        ),
    ),
)
