"""Every key prefix that the source defines has a row in `OwnedKeys`, and in the documentation."""

from __future__ import annotations

import ast
import importlib
import re
from collections.abc import Iterator

from kvstore.cli import owned_keys
from kvstore.cli.owned_keys import OwnedKeys
from kvstore.server import registry_flags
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
    groups = (each for name, each in vars(registry_flags).items() if name.endswith("FLAGS"))
    flags = {flag.name: flag.default_value for group in groups for flag in group}
    assert {name: flags[name] for name in flags if name.endswith("-prefix")} == owned_keys._FLAGS


def test_no_row_hides_another() -> None:
    assert all(OWNED.row(row.prefix) is row for row in OWNED.rows)


def test_every_row_is_documented() -> None:
    page = (ROOT / "docs/how-to/point-in-time-restore.md").read_text()
    names = (each.decode().removeprefix("/kvstore/") for each in PREFIXES)
    assert [name for name in names if f"`{name}`" not in page] == []
