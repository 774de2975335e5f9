"""Tests for the strict YAML and JSON reader: encodings, duplicate keys, merges and locations."""

from __future__ import annotations

import codecs

import pytest

from kvstore.base.parsing.strict_yaml import (
    DocumentError,
    SourceNode,
    node_from_json,
    parse_json,
    parse_yaml,
    parse_yaml_stream,
)

TEXT = "name: Zoë\nport: 80\n"


def document(text: str) -> SourceNode:
    found = parse_yaml(text.encode(), "x.yaml")
    assert found is not None
    return found


@pytest.mark.parametrize("content", [TEXT.encode(), codecs.BOM_UTF8 + TEXT.encode()])
def test_byte_order_mark_is_optional(content: bytes) -> None:
    place = parse_yaml(content, "x.yaml")
    assert place is not None
    assert place.pairs()["name"].text() == "Zoë"


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (TEXT.encode("latin-1"), "x.yaml: line 1 is not valid UTF-8"),
        (codecs.BOM_UTF8 + b"a: 1\n\x80: 2\n", "x.yaml: line 2 is not valid UTF-8"),
        ("a:\xa01\nb: 2".encode(), "not allowed here; there is a no-break space"),
        (TEXT.encode("utf-16"), "x.yaml: UTF-16 is not supported; save the file as UTF-8"),
        ("a: 1".encode("utf-16-le"), "x.yaml: line 1 has a NUL byte"),
    ],
)
def test_invalid_encoding_is_rejected(content: bytes, said: str) -> None:
    with pytest.raises(DocumentError) as caught:
        parse_yaml(content, "x.yaml")
    assert said in str(caught.value)


def test_merge_keys_supply_missing_fields() -> None:
    text = "a: &a {x: 1, y: 1}\nb: &b {<<: *a, y: 2, z: 2}\nc: {z: 3, <<: [*b, *a]}\n"
    found = document(text).pairs()["c"].pairs()
    assert {name: place.text() for name, place in found.items()} == {"x": "1", "y": "2", "z": "3"}


def test_nested_merge_keys_do_not_expand_exponentially() -> None:
    lines = ["a0: &a0 {x: 1}"]
    lines += [f"a{i}: &a{i} {{<<: [{', '.join([f'*a{i - 1}'] * 9)}]}}" for i in range(1, 60)]
    assert document("\n".join(lines)).pairs()["a59"].pairs()["x"].number() == 1
    assert document("a: &a {<<: *a, x: 1}").pairs()["a"].pairs()["x"].number() == 1


def test_duplicate_json_keys_are_rejected() -> None:
    assert parse_json('{"a": {"b": 1}}') == {"a": {"b": 1}}
    with pytest.raises(ValueError, match="duplicate key 'b'"):
        parse_json('{"a": {"b": 1, "b": 2}}')
    with pytest.raises(ValueError, match="nested too deeply"):
        parse_json("[" * 200_000)


def test_stream_yields_each_non_empty_document() -> None:
    text = b"# nothing\n---\na: 1\n---\n~\n---\nb:\n  c: 2\n"
    first, second = parse_yaml_stream(text, "x.yaml")
    assert (str(first), first.pairs()["a"].number()) == ("x.yaml:3", 1)
    inner = second.pairs()["b"]
    assert (inner.line, str(inner.pairs()["c"]), inner.as_root().pairs()["c"].field) == (
        7,
        "x.yaml:8: b.c",
        "c",
    )


def test_json_with_tabs_and_surrogate_pairs_is_parsed() -> None:
    (found,) = parse_yaml_stream(b'{\n\t"a": "\\ud83d\\ude00",\n\t"b": "\\ud83d"\n}', "x.json")
    assert found.pairs()["a"].text() == "\N{GRINNING FACE}"
    with pytest.raises(DocumentError, match=r"b: .* unpaired surrogate"):
        found.pairs()["b"].text()


def test_parsed_json_can_be_read_like_a_file() -> None:
    found = node_from_json({"a": [1, 2.5, True, None, "x"]}, "/key").pairs()["a"]
    number, decimal, flag, empty, text = found.items()
    assert (number.number(), decimal.decimal(), flag.flag(), empty.is_empty) == (1, 2.5, True, True)
    assert (number.decimal(), text.text(), str(text)) == (1.0, "x", "/key: a[4]")
    with pytest.raises(DocumentError) as caught:
        text.decimal()
    assert (caught.value.source_node, caught.value.problem) == (text, "expected an integer")
