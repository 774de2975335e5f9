"""Every export of `kvstore config` reads back as the values that were exported."""

from __future__ import annotations

import json
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.extensions.config.files import directory, formats
from tests.props.example_counts import examples

_TOKENS = (
    *("a", "b", "/", "/", "0", "010", "1e3", "no", "null", "~", "<<", "$base64", ":base64", "."),
    *("..", ".git", "%", "%_", "%41", "export", " ", "\t", "\n", "\r", "\\", "'", '"', "#", "$"),
    *("=", ":", "-", "---", "[", "{", "\x85", "\u2028", "\ufeff", "\xa0", "\0", "é", "😀"),
)
_TEXTS = st.lists(st.sampled_from(_TOKENS), max_size=5).map("".join) | st.text(max_size=8)
_JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | _TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(_TEXTS, inner, max_size=3),
    max_leaves=6,
)
_LISTS = st.lists(_JSON, max_size=3).map(
    lambda items: json.dumps(items, ensure_ascii=False, separators=(",", ":"))
)
_BYTES = _TEXTS.map(str.encode) | st.binary(max_size=8)
CONFIGURATIONS = st.dictionaries(
    _BYTES.map(lambda name: name.decode(errors="surrogateescape")),
    _BYTES | _LISTS.map(str.encode),
    max_size=8,
)


def round_trip(values, file_format):
    if file_format != "dir":
        return formats.parse(formats.render(values, file_format), "f", file_format, "/")
    with TemporaryDirectory() as scratch:
        directory.write_directory(values, Path(scratch))
        return directory.read_directory(Path(scratch))


FORMATS = ("yaml", "json", "env", "dir")


@pytest.mark.parametrize("file_format", FORMATS)
@examples(60)
@given(values=CONFIGURATIONS)
def test_export_reads_back(file_format, values):
    assert round_trip(values, file_format) == values


@pytest.mark.parametrize("file_format", FORMATS)
def test_every_pair_of_tokens_reads_back(file_format):
    texts = [*_TOKENS, *(one + other for one in _TOKENS for other in _TOKENS), "a/" * 200]
    values = {text: text.encode() for text in texts}
    values |= {
        f"list/{text}": f"[{json.dumps(text, ensure_ascii=False)}]".encode() for text in _TOKENS
    }
    assert round_trip(values, file_format) == values
