"""The functions with which templates read keys: `key`, `keys` and `tree`.

Names and values are text. Bytes that are not UTF-8 become surrogates, which the output restores.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any, Final

from jinja2 import Undefined

from kvstore.agent.on_change.key_names import is_directory_marker
from kvstore.agent.on_change.key_snapshot import BadKeyError, KeySnapshot
from kvstore.model.user_keys import as_directory, quoted

_REQUIRED: Final = object()

type _Node = dict[str, _Node] | list[Any] | str


class KeyFunctions:
    """The functions for one rendering of one template."""

    def __init__(self, snapshot: KeySnapshot) -> None:
        self._snapshot = snapshot
        self.were_called = False

    def key(self, name: object, default: object = _REQUIRED) -> object:
        """Returns a key's value, or `default` if the key does not exist."""
        self.were_called = True
        key = _argument(name, "key")
        if (value := self._snapshot.get(key)) is not None:
            return _text(value)
        if default is _REQUIRED:
            raise BadKeyError(
                f"key {quoted(key)} does not exist at revision {self._snapshot.revision}; create "
                "it, or pass a default as the second argument"
            )
        return default

    def keys(self, prefix: object) -> dict[str, str]:
        """Returns the values of all keys under a prefix, by their names relative to it."""
        _, listing = self._list(prefix)
        return {_text(name): _text(value) for name, value in listing.items()}

    def tree(self, prefix: object) -> Any:
        """Returns the keys under a prefix as nested mappings and lists."""
        directory, listing = self._list(prefix)
        root: dict[str, _Node] = {}
        # The listing is sorted, so a key always precedes the keys below it.
        for name, value in listing.items():
            if is_directory_marker(name, value):
                continue
            *parents, last = _text(name).split("/")
            node = root
            for depth, parent in enumerate(parents, 1):
                child = node.setdefault(parent, {})
                if not isinstance(child, dict):
                    above = directory + b"/".join(name.split(b"/")[:depth])
                    raise BadKeyError(
                        f"cannot build a tree: {quoted(above)} has both a value and the key "
                        f"{quoted(directory + name)} below it; delete one of them, or use keys()"
                    )
                node = child
            node[last] = _text_or_list(_text(value))
        return root

    def _list(self, prefix: object) -> tuple[bytes, dict[bytes, bytes]]:
        self.were_called = True
        directory = as_directory(_argument(prefix, "prefix"))
        return directory, self._snapshot.listing(directory)


def _text_or_list(text: str) -> list[Any] | str:
    """Returns a JSON array, as which `kvstore config` stores a list, with its scalars as typed."""
    if text.startswith("["):
        with suppress(ValueError, RecursionError):
            items = json.loads(text, parse_int=str, parse_float=str, parse_constant=str)
            return [_as_typed(each) for each in items]
    return text


def _as_typed(item: Any) -> Any:
    if isinstance(item, list):
        return [_as_typed(each) for each in item]
    if isinstance(item, dict):
        return {name: _as_typed(each) for name, each in item.items()}
    return item if isinstance(item, str) else json.dumps(item)


def _argument(value: object, subject: str) -> bytes:
    if isinstance(value, Undefined):
        value = str(value)  # This raises the error that names the undefined variable.
    if not isinstance(value, str) or not value:
        raise BadKeyError(f"invalid {subject}: {value!r:.100}; pass a string that is not empty")
    return value.encode(errors="surrogateescape")


def _text(data: bytes) -> str:
    return data.decode(errors="surrogateescape")
