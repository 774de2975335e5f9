"""Fuzz targets for the files of `kvstore config`."""

from __future__ import annotations

from functools import partial

from kvstore.base.parsing.strict_yaml import DocumentError
from kvstore.extensions.config.files import formats
from tests.fuzz.registry import Target, stateless

__all__ = ("TARGETS",)

_CONSUL = b'[{"key": "shop/a", "flags": 0, "value": "dg=="}]'
_SEEDS = {
    "yaml": [b"a: &a {b: 1.10}\nc:\n  <<: *a\n  d: [1, {e: no}]\nf: !!binary /w==\n", _CONSUL],
    "json": [b'{"a": {"b": 1.10, "c": [1, {"d": null}]}, "e": {"$base64": "/w=="}}', _CONSUL],
    "env": [b"# c\nexport A=1\nB='x\ny'\nC=\"\\n\"\nD%20:base64=/w==\n"],
}
_WORDS = (b"<<", b"*a", b"!!binary ", b"!!map ", b"? ", b"\\ud83d", b"\\udcff", b"---\n", b"[]")


def _parse(file_format: str, data: bytes) -> None:
    """What a file holds must be fit for a request."""
    for name, value in formats.parse(data, "f", file_format, "/shop/").items():
        name.encode(errors="surrogateescape")
        assert isinstance(value, bytes)


TARGETS = tuple(
    Target(
        f"config {name} file",
        stateless(partial(_parse, name)),
        (DocumentError,),
        seeds.copy,
        _WORDS,
    )
    for name, seeds in _SEEDS.items()
)
