"""Every key prefix that the source defines has a row in `OwnedKeys`, and in the documentation."""

from __future__ import annotations

import ast
import importlib
import re
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from kvstore.base.extension import prefix_flags
from kvstore.cli import owned_keys
from kvstore.cli.owned_keys import OwnedKeys
from kvstore.cli.prefix_restore import PrefixOptions, Selection, compare
from kvstore.model.key_copies import AS_IS, Copy, PendingWrites, Row
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.server.flags import FLAGS
from kvstore.store.statemachine.znodes.paths import Keys
from tests.support.builds import ROOT

OWNED = OwnedKeys()
PREFIXES = {row.prefix for row in OWNED.rows} - {b"", b"/kvstore/"}


def defined_prefixes() -> Iterator[tuple[str, bytes]]:
    """Yields the literals under /kvstore/, and the constants that are derived from others."""
    for path in (ROOT / "kvstore").rglob("*.py"):
        text, name = path.read_text(), str(path.relative_to(ROOT))
        for literal in re.findall(r"""["'](/kvstore/[a-z0-9_/-]*)""", text):
            yield name, literal.encode()
        if re.search(r"(?m)^\w+(: Final)? = [\w.]+ \+ b[\"']", text):
            module = importlib.import_module(name.removesuffix(".py").replace("/", "."))
            for value in vars(module).values():
                if isinstance(value, bytes) and value.startswith(b"/kvstore/"):
                    yield name, value


def has_row(prefix: bytes) -> bool:
    """A prefix that only groups others, such as /kvstore/consul/, needs no row."""
    return any(each.startswith(prefix) or prefix.startswith(each) for each in PREFIXES)


@pytest.mark.integration
def test_every_internal_prefix_has_a_row() -> None:
    defined = {each for each in defined_prefixes() if not each[1].endswith(b"0")}  # range ends
    assert {b"/kvstore/consul/catalog/ttl/", b"/kvstore/secrets/"} <= {key for _, key in defined}
    assert {each for each in defined if not has_row(each[1])} == set()
    assert not has_row(b"/kvstore/consul/new/")


def test_every_zookeeper_prefix_has_a_row() -> None:
    tree = ast.parse((ROOT / "kvstore/store/statemachine/znodes/paths.py").read_text())
    (keys,) = (each for each in tree.body if getattr(each, "name", "") == Keys.__name__)
    literals = {each.value for each in ast.walk(keys) if isinstance(each, ast.Constant)}
    names = {
        each.strip(b"/") for each in literals if isinstance(each, bytes) and each[:1].isalpha()
    }
    expected = {each for each in PREFIXES if each.startswith(b"/zookeeper/")}
    assert {b"/zookeeper/%s/" % name for name in names} == expected


def test_every_flag_that_moves_keys_is_known() -> None:
    """A command also recognizes by this suffix the flags of extensions that it lacks."""
    assert {it.name: it.default for it in FLAGS if it.name.endswith("-prefix")} == prefix_flags()


def test_keys_of_a_missing_extension_are_never_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(owned_keys, "installed", tuple)
    monkeypatch.setattr(owned_keys, "prefix_flags", dict)
    cluster = Mock(**{"call.return_value.flags": {**prefix_flags(), "name": "app/"}})
    owned = OwnedKeys.of(cluster, {})
    pending = PendingWrites(lambda _keys, _prefix: (), ())

    def is_written(key: bytes) -> set[bool]:
        row, original = owned.row(key), KeyValue(key=key, value=b"1")
        copies = (Copy(key, original, it, key, it, pending.get) for it in (row.restore, row.mirror))
        return {not copy.rule.skip_reason(pending, copy) for copy in copies}

    prefixes = [row.prefix for owner in OWNED.owners for row in owner.rows()]
    assert {b"/consul/kv/", b"/zookeeper/nodes/", b"/kvstore/gateway/clients/"} < set(prefixes)
    assert [each for each in prefixes if is_written(each + b"a") != {False}] == []
    assert is_written(b"app/a") == is_written(b"/kvstore/namespaces/a") == {True}


@pytest.mark.parametrize(
    ("key", "prefix", "reason"),
    [
        (b"/new/a", b"/new/", ""),
        (b"/missing/a", b"/missing/", "belongs to an extension that is not installed"),
        (b"/kvstore/new/a", b"/kvstore/", ""),
        (
            b"/kvstore/new/a",
            b"/",
            "internal key; restore it with a prefix that starts with /kvstore/",
        ),
    ],
)
def test_only_internal_keys_need_an_internal_prefix(key: bytes, prefix: bytes, reason: str) -> None:
    owned = OwnedKeys({"missing-prefix": "/missing/"})
    owned.rows[:0] = Row.of(b"/new/", AS_IS), Row.of(b"/kvstore/new/", AS_IS)
    saved = {key: KeyValue(key=key, value=b"1")}
    empty = Mock(**{"range.return_value": Mock(kvs=(), more=False)})
    (found,) = compare(empty, Selection(prefix, owned), saved, PrefixOptions())
    assert found.reason == reason


def test_user_key_under_the_internal_prefix_is_copied() -> None:
    key, pending = b"/kvstore/app/a", PendingWrites(lambda _keys, _prefix: (), ())
    for rule in (OWNED.row(key).restore, OWNED.row(key).mirror):
        copy = Copy(key, KeyValue(key=key, value=b"1"), rule, key, rule, pending.get)
        assert rule.skip_reason(pending, copy) == ""


def test_no_row_hides_another() -> None:
    assert all(OWNED.row(row.prefix) is row for row in OWNED.rows)


def test_every_row_is_documented() -> None:
    page = (ROOT / "docs/reference/restored-keys.md").read_text()
    names = (each.decode().removeprefix("/kvstore/") for each in PREFIXES)
    assert [name for name in names if f"`{name}`" not in page] == []
