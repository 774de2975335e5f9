"""The summary parsed from the end of an instance's value agrees with a full parse."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import strategies as st

from kvstore.extensions.ui.service_list import summarize
from kvstore.model.instances import Instance, Status, encode
from kvstore.registry.catalog import CatalogEntry
from tests.support.sizes import for_examples

CHARS = st.sampled_from('ab"\\]}[{:,ü \n')
STRINGS = st.text(CHARS | st.characters(exclude_categories=["Cs"]), max_size=8)
NAMES = st.sampled_from(("a", "stale", "status", "zone", "zz", "~"))
STATUSES = st.sampled_from(list(Status))
PLAIN = Instance("default", "s", "i", "h", {"main": 1})
FIELDS = st.fixed_dictionaries(
    {
        "zone": STRINGS,
        "version": STRINGS,
        "tags": st.lists(STRINGS, max_size=3).map(tuple),
        "metadata": st.dictionaries(NAMES, STRINGS, max_size=3),
        "reported": STATUSES,
        "override": st.none() | STATUSES,
        "silent": st.booleans(),
        "stale": st.booleans(),
        "ttl_s": st.integers(1, 99),
        "lease": st.integers(0, 9),
        "extra": st.dictionaries(st.sampled_from(("aa", "zz", "~")), STRINGS, max_size=1),
    }
)


@pytest.mark.integration
@for_examples(40, 400, FIELDS)
def test_partial_parse_agrees_with_full_parse(fields: dict[str, Any]) -> None:
    instance = PLAIN._replace(**fields)
    value = encode(instance)
    unread, read = (CatalogEntry(instance.name, value, 1, 0) for _ in range(2))
    assert read.valid_instance.status is instance.status
    assert summarize(unread) == summarize(read)


def test_typical_instance_needs_no_full_parse() -> None:
    instance = Instance(
        "default", "s", "i", "h", {"main": 1}, zone="ü", tags=("a", "b"), version="1"
    )
    entry = CatalogEntry(instance.name, encode(instance), 1, 0)
    found = summarize(entry)
    assert found is not None
    assert (found.zone, found.tags, found.version) == ("ü", ("a", "b"), "1")
    assert not entry.is_parsed
    assert summarize(CatalogEntry(instance.name, b"no JSON", 1, 0)) is None
