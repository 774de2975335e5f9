"""Tests the mapping of Consul and Eureka names to registry names."""

from __future__ import annotations

import pytest

from kvstore.model.foreign_names import id_of, label_of
from kvstore.model.names import check_instance_id, check_label


@pytest.mark.parametrize(
    ("written", "label"),
    [
        ("payment", "payment"),
        ("PAYMENT", "payment"),
        ("Web_App v2!", "web-app-v2"),
        ("a.b/c", "a-b-c"),
        ("-x-", "x"),
        ("a" * 63, "a" * 63),
        ("Grüße", "gr--e"),
    ],
)
def test_label_resembles_the_name(written, label):
    assert label_of(written) == label


def test_unrepresentable_names_get_distinct_hashes():
    odd = ["支付", "订单", "_", "!", "a" * 64, "a" * 65, "\ud800"]
    labels = [label_of(each) for each in odd]
    assert len(set(labels)) == len(odd)
    for label in labels:
        check_label(label, "service")


def test_ids_are_preserved_or_stay_distinct():
    assert id_of("10.0.0.1:web-1") == "10.0.0.1:web-1"
    assert id_of("web/1").startswith("web-1-")
    odd = ["web/1", "web 1", "web!1", "web-1", "é", "", "x" * 129, "x" * 130]
    ids = [id_of(each) for each in odd]
    assert len(set(ids)) == len(odd)
    for each in ids:
        check_instance_id(each)


@pytest.mark.parametrize("padding", ["", "_", "_" * 200])
@pytest.mark.parametrize("length", [61, 62, 200])
def test_padding_does_not_count_toward_a_label(padding: str, length: int) -> None:
    label = label_of(f"{padding}a{'_' * length}b{padding}")
    assert label == f"a{'-' * 61}b" if length == 61 else len(label) == len("a-12345678")
